//! Tests of the bundle format.
