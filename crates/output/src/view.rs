//! The [`view!`] macro, for output whose JSON differs from the wire message that it comes from.
//!
//! Older commands need it to keep their JSON stable. New commands print wire messages directly: see `wire`.

/// Declares a struct together with its `From` conversion, so that each field is listed once.
///
/// `struct JobView from job: DispatchInfo { .. }` copies each field from the field of the same name in `job`, unless
/// the field has an initialiser: `ended_at: Moment = Moment(job.ended_at_ms)`.
#[macro_export]
macro_rules! view {
    (
        $(#[$meta:meta])*
        $vis:vis struct $name:ident from $source:ident: $message:ty {
            $($(#[$field_meta:meta])* $field_vis:vis $field:ident: $type:ty $(= $value:expr)?,)*
        }
    ) => {
        $(#[$meta])*
        $vis struct $name {
            $($(#[$field_meta])* $field_vis $field: $type,)*
        }

        impl From<$message> for $name {
            fn from($source: $message) -> $name {
                $name { $($field: $crate::view!(@value $source.$field $(, $value)?),)* }
            }
        }
    };
    (@value $copied:expr) => { $copied };
    (@value $copied:expr, $value:expr) => { $value };
}
