//! The `palyrad` binary, which runs one replica of a Palyra cluster. The implementation is in the library.

use std::process::ExitCode;

/// The global allocator, which RocksDB also uses. See docs/design/decisions/allocator.md.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    palyra_server::main()
}
