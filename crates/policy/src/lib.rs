//! Cedar behind a small API without generics.
