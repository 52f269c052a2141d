//! Compiles the repository's `proto` directory with protox, so that the build needs no `protoc`, and generates the
//! package modules, the table of calls, and the redaction of responses.

#[path = "build/calls.rs"]
mod calls;
#[path = "build/redaction.rs"]
mod redaction;

use std::collections::BTreeSet;
use std::path::PathBuf;

use prost_build::{Service, ServiceGenerator};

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

/// The services whose generated servers Palyra or its tests use. The table of calls routes all others, so their servers
/// would only take time to compile.
const SERVERS: [&str; 8] = [
    "AccessService",
    "EnrolService",
    "JoinService",
    "JournalService",
    "LoginService",
    "NodeService",
    "Peer",
    "PipelineService",
];

/// This workspace's `.cargo/config.toml` sets it. Other programs that depend on this crate get every server.
const USED_SERVERS_ONLY: &str = "PALYRA_USED_SERVERS_ONLY";

/// Generates a client for every service, and a server for all or for those in [`SERVERS`].
struct Services {
    wants_all_servers: bool,
    with_server: Box<dyn ServiceGenerator>,
    without_server: Box<dyn ServiceGenerator>,
}

impl Services {
    fn new() -> Services {
        let tonic = tonic_prost_build::configure().codec_path("crate::codec::SmallBuffers");
        println!("cargo:rerun-if-env-changed={USED_SERVERS_ONLY}");
        Services {
            wants_all_servers: std::env::var_os(USED_SERVERS_ONLY).is_none(),
            with_server: tonic.clone().service_generator(),
            without_server: tonic.build_server(false).service_generator(),
        }
    }
}

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, code: &mut String) {
        if self.wants_all_servers || SERVERS.contains(&service.name.as_str()) {
            self.with_server.generate(service, code);
        } else {
            self.without_server.generate(service, code);
        }
    }

    fn finalize(&mut self, code: &mut String) {
        self.with_server.finalize(code);
        self.without_server.finalize(code);
    }
}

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
    let mut config = prost_build::Config::new();
    for name in HASHABLE {
        config.message_attribute(name, "#[derive(Eq, Hash)]");
    }
    config
        .btree_map(["."])
        .bytes(["."])
        .service_generator(Box::new(Services::new()))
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
    std::fs::write(out.join("redaction.rs"), redaction::generate(&pool)?)?;

    compiler.include_source_info(false);
    std::fs::write(out.join("schema.bin"), compiler.encode_file_descriptor_set())?;
    Ok(())
}

/// Returns `NAME` for the package `palyra.NAME.v1`.
fn module_of(package: &str) -> Option<&str> {
    package.strip_prefix("palyra.")?.strip_suffix(".v1")
}
