//! [`Redact`]: removes from a message the fields that the options of `proto/viewer.proto` hide from viewers.
//!
//! The generated code finds the marked fields. The server decides who is a viewer, and implements the [`Rules`]. The
//! macro `with_responses!` passes the full name and the type of every response to a macro of the caller.

use std::collections::BTreeMap;

/// A response, or a message that contains a marked field at any depth.
pub trait Redact {
    /// Whether [`Redact::redact`] can change a message of this type.
    const HAS_MARKS: bool;

    /// Hides the marked fields, at any depth.
    fn redact<R: Rules>(&mut self);
}

macro_rules! rules {
    ($($function:ident $message:ty;)*) => {
        /// The ways to hide something other than by clearing it. Each message with the option `has_rule` has a
        /// function, which is named after its type.
        pub trait Rules {
            /// Hides a text with the mark `HIDDEN_ADDRESS_SELECTOR`.
            fn address_selector(text: &mut String);

            /// Hides the address in a map with the mark `HIDDEN_ADDRESS_FACT`.
            fn address_fact(facts: &mut BTreeMap<String, String>);

            $(fn $function(message: &mut $message);)*
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/redaction.rs"));
