//! [`Isolation`]: how strongly a worker confines a tool.

use crate::named;

/// How a tool is confined. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Isolation {
    /// Nothing is claimed or required.
    #[strum(serialize = "")]
    None = 0,
    /// The tool cannot start without the whole process sandbox.
    Process = 1,
    /// The tool is a Wasm component inside the process sandbox.
    Wasm = 2,
}

named!(Isolation);

impl Isolation {
    /// The level that a statement claims with this number; `None` if this version does not know the number.
    #[must_use]
    pub fn of_claim(number: u32) -> Option<Isolation> {
        Isolation::try_from(i32::try_from(number).ok()?).ok()
    }
}
