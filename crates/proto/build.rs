//! Compiles the repository's `proto` directory with protox, so that the build needs no `protoc`, and generates the
//! package modules and the table of calls.

#[path = "build/calls.rs"]
mod calls;

use std::collections::BTreeSet;
use std::path::PathBuf;

use tonic_prost_build::Builder;

/// Messages that were released with `Eq` and `Hash`, and their fields' types. prost does not derive these traits for a
/// message that contains a list of messages.
const HASHABLE: [&str; 7] = [
    "palyra.dispatch.v1.InvokeRequest",
    "palyra.files.v1.DeclaredFiles",
    "palyra.files.v1.JobFiles",
    "palyra.node.v1.Assignment",
    "palyra.node.v1.Capability",
    "palyra.node.v1.ReportRequest",
    "palyra.node.v1.Result",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../proto");
    // Cargo watches a directory recursively.
    println!("cargo:rerun-if-changed={}", root.display());
    println!("cargo:rerun-if-changed=calls.txt");
    let mut files: Vec<PathBuf> = std::fs::read_dir(&root)?
        .filter_map(|entry| entry.ok().map(|e| e.path()))
        .filter(|path| path.extension().is_some_and(|e| e == "proto"))
        .collect();
    files.sort();
    let mut compiler = protox::Compiler::new([&root])?;
    compiler
        .include_imports(true)
        .include_source_info(true)
        .open_files(&files)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    // Let protox encode the descriptors, because `prost_types` would drop our custom options.
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    let derive = |builder: Builder, name| builder.message_attribute(name, "#[derive(Eq, Hash)]");
    HASHABLE
        .into_iter()
        .fold(tonic_prost_build::configure(), derive)
        .btree_map(".")
        .bytes(".")
        .codec_path("crate::codec::SmallBuffers")
        .compile_fds(compiler.file_descriptor_set())?;

    let pool = compiler.descriptor_pool();
    // One module for each package that has messages.
    let packages: BTreeSet<String> = pool
        .all_messages()
        .filter_map(|message| module_of(message.package_name()).map(str::to_owned))
        .map(|name| format!("package!({name}, \"palyra.{name}.v1\");\n"))
        .collect();
    std::fs::write(out.join("packages.rs"), String::from_iter(packages))?;
    let table = std::fs::read_to_string("calls.txt")?;
    std::fs::write(out.join("calls.rs"), calls::generate(&table, &pool)?)?;
    Ok(())
}

/// Returns `NAME` for the package `palyra.NAME.v1`.
fn module_of(package: &str) -> Option<&str> {
    package.strip_prefix("palyra.")?.strip_suffix(".v1")
}
