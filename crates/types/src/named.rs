//! The `named!` macro, which gives an enum its stable text form.

/// Adds `ALL`, `as_str` and `parse` to an enum that derives `strum::IntoStaticStr` and `strum::VariantArray`.
///
/// The names appear in journal rows and in the API, so a renamed variant needs `#[strum(serialize = "old_name")]`.
#[macro_export]
macro_rules! named {
    ($enum:ident) => {
        impl $enum {
            /// Every value, in the order of declaration.
            pub const ALL: [$enum; <$enum as strum::VariantArray>::VARIANTS.len()] =
                *<$enum as strum::VariantArray>::VARIANTS
                    .first_chunk()
                    .expect("the lengths are equal");

            /// The stable text form.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                self.into()
            }

            /// The value whose text form is exactly `text`.
            #[must_use]
            pub fn parse(text: &str) -> Option<$enum> {
                $enum::ALL.into_iter().find(|value| value.as_str() == text)
            }
        }
    };
}
