//! The [`commands!`] macro, which lets each top-level command be declared in one place.

/// Turns groups of `Variant(Arguments) => handler` rows into three items:
///
/// - `Command`: the clap enum. A row's attributes and doc comment go to its variant.
/// - `GROUPS`: the headings of `palyra commands`, each with its variants.
/// - `run`: calls the handler, an `async fn(&Global, Arguments) -> Result`.
macro_rules! commands {
    ($($group:literal { $($(#[$meta:meta])* $variant:ident($arguments:ty) => $handler:path,)* })*) => {
        #[derive(Debug, clap::Subcommand)]
        pub(crate) enum Command {
            $($($(#[$meta])* $variant($arguments),)*)*
        }

        pub(crate) const GROUPS: &[(&str, &[&str])] = &[$(($group, &[$(stringify!($variant)),*])),*];

        pub(crate) async fn run(
            global: &$crate::shared::global::Global,
            command: Command,
        ) -> $crate::shared::failure::Result {
            match command {
                $($(Command::$variant(arguments) => $handler(global, arguments).await,)*)*
            }
        }
    };
}
pub(crate) use commands;
