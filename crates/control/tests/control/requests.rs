//! The `request!` macro and constants that keep operator requests short in tests.

use bytes::Bytes;
use palyra_control::{Caller, Origin};
use palyra_pki::PeerIdentity;
use palyra_proto::common::v1::{Consistency, ReadOptions};
use palyra_state::access::Role;
use palyra_state::{Fingerprint, Id};

/// A placeholder caller, for read calls whose response does not depend on who asks.
pub(crate) static VIEWER: Caller = Caller::Operator {
    name: String::new(),
    role: Role::Viewer,
    fingerprint: Fingerprint::ZERO,
    sees_results: false,
};

/// Options for a local read, which does not contact the leader.
pub(crate) const LOCAL: ReadOptions = ReadOptions {
    consistency: Consistency::Local as i32,
    min_index: 0,
};

/// Builds a message with these fields, and defaults for the others.
macro_rules! request {
    ($message:ty $(, $field:ident = $value:expr)* $(,)?) => {{
        #[allow(unused_mut, reason = "a request may name no field")]
        let mut message = <$message>::default();
        $(message.$field = $crate::requests::Field::field($value);)*
        message
    }};
}
pub(crate) use request;

/// Converts a value to a field's type `T`. Used instead of `Into`, which breaks type inference for number literals.
pub(crate) trait Field<T> {
    fn field(self) -> T;
}

impl<T> Field<T> for T {
    fn field(self) -> T {
        self
    }
}

impl<T> Field<Option<T>> for T {
    fn field(self) -> Option<T> {
        Some(self)
    }
}

impl<S: AsRef<str> + ?Sized> Field<String> for &S {
    fn field(self) -> String {
        self.as_ref().to_owned()
    }
}

impl<B: AsRef<[u8]> + ?Sized> Field<Bytes> for &B {
    fn field(self) -> Bytes {
        Bytes::copy_from_slice(self.as_ref())
    }
}

pub(crate) fn id_of(text: &str) -> Id {
    Id::parse(text).unwrap()
}

pub(crate) fn origin(peer: &PeerIdentity) -> Origin {
    Origin {
        peer: peer.clone(),
        connection: 0,
    }
}
