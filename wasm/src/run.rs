//! Runs a compiled component as a command, and reports how it ended.
//!
//! There is no time limit here: the worker's warden kills the process.
//!
//! Invariants: the component gets no sockets; its file is outside every directory that it can write.

use std::collections::BTreeMap;
use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use wasmtime::component::{Component, ResourceTable};
use wasmtime::error::Context;
use wasmtime::{Engine, Result, Store, WasmBacktrace, ensure};
use wasmtime_wasi::p2::bindings::sync::Command;
use wasmtime_wasi::{FsPerms, I32Exit, WasiCtx};
use wasmtime_wasi_http::WasiHttpCtx;

use crate::host::{self, Host, Memory};
use crate::http::Proxy;
use crate::{compile, say};

/// The exit codes that a shell reports for a native program that aborts, or that the kernel kills for lack of memory.
const TRAPPED: u8 = 134;
const OUT_OF_MEMORY: u8 = 137;

/// Returns the exit code.
pub(crate) fn run(path: &Path, arguments: &[&str]) -> Result<u8> {
    compile::check(path)?;
    let lease_bytes = match env::var("PALYRA_MEMORY_BYTES") {
        Ok(text) => text
            .parse::<usize>()
            .context("PALYRA_MEMORY_BYTES is not a number")?,
        Err(_) => 512 << 20,
    };
    let host = Host {
        wasi: context(path, arguments)?,
        http: WasiHttpCtx::new(),
        proxy: Proxy::new(env::var("PALYRA_EGRESS_PROXY").ok()),
        table: ResourceTable::new(),
        memory: Memory::within(lease_bytes),
    };
    // wasmtime's own runtime would start a thread for each core, and threads count against the lease's process limit.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let entered = runtime.enter();
    let engine = host::engine()?;
    let (component, linker) = (load(&engine, path)?, host::linker(&engine)?);
    let mut store = Store::new(&engine, host);
    store.limiter(|host| &mut host.memory);
    let ended = Command::instantiate(&mut store, &component, &linker)
        .and_then(|command| command.wasi_cli_run().call_run(&mut store));
    drop(entered);
    runtime.shutdown_background();
    Ok(ended.map_or_else(|error| report(&error), |result| result.is_err().into()))
}

#[expect(unsafe_code)]
fn load(engine: &Engine, path: &Path) -> Result<Component> {
    // SAFETY: the file is native code, so it must be the output of `compile`, and must not change while it is mapped.
    // The worker's owner compiles it, the worker attests its digest, and the lease gets a verified, read-only copy.
    // The path comes from the worker and never from a run, and `context` has checked that the component cannot write
    // to it. A person who starts this program by hand chooses the file as they would choose any executable.
    unsafe { Component::deserialize_file(engine, path) }
        .map_err(|error| compile::recompile(path, &format!("cannot be loaded ({error:#})")))
}

/// Builds the component's arguments, environment and directories.
fn context(path: &Path, arguments: &[&str]) -> Result<WasiCtx> {
    let text = |text: &std::ffi::OsStr| text.to_string_lossy().into_owned();
    let mut variables: BTreeMap<String, String> = env::vars_os()
        .map(|(name, value)| (text(&name), text(&value)))
        .collect();
    let name = variables.get("PALYRA_TOOL").cloned();
    let mut wasi = WasiCtx::builder();
    wasi.arg(name.unwrap_or_else(|| text(path.file_stem().unwrap_or_default())))
        .args(arguments)
        .inherit_stdio()
        .allow_blocking_current_thread(true)
        .allow_tcp(false)
        .allow_udp(false)
        .allow_ip_name_lookup(false);
    if env::var_os("PALYRA_WORK").is_some() {
        let component = fs::canonicalize(path)?;
        // C libraries for WASI resolve relative paths in the directory named ".".
        for (variable, inside) in [
            ("PALYRA_WORK", "."),
            ("PALYRA_WORK", "/work"),
            ("PALYRA_WORKSPACE", "/workspace"),
            ("TMPDIR", "/tmp"),
        ] {
            let Some(dir) = env::var_os(variable).map(PathBuf::from) else {
                continue;
            };
            let cannot_open = || format!("cannot open {variable}={}", dir.display());
            ensure!(
                !component.starts_with(fs::canonicalize(&dir).with_context(cannot_open)?),
                "{} is inside {variable}, where a run could replace it: move it elsewhere",
                path.display()
            );
            wasi.preopened_dir(&dir, inside, FsPerms::ReadWrite)
                .with_context(cannot_open)?;
            variables.insert(variable.to_owned(), inside.to_owned());
        }
        wasi.initial_cwd("/work").preopened_dir(
            component.with_file_name(""),
            "/palyra/tool",
            FsPerms::ReadOnly,
        )?;
    }
    Ok(wasi.envs(&Vec::from_iter(variables)).build())
}

/// Explains why the component did not return, and chooses the exit code.
fn report(error: &wasmtime::Error) -> u8 {
    if let Some(I32Exit(code)) = error.downcast_ref() {
        return u8::try_from(*code).unwrap_or(1);
    }
    if let Some(limit) = error.downcast_ref::<Memory>() {
        say(&limit.to_string());
        return OUT_OF_MEMORY;
    }
    if let Some(backtrace) = error.downcast_ref::<WasmBacktrace>() {
        eprintln!("{backtrace}");
    }
    let cause = error.root_cause().to_string();
    say(&format!(
        "the component trapped: {}",
        cause.trim_start_matches("wasm trap: ")
    ));
    TRAPPED
}
