//! Compiles a component to a `.cwasm` file, and recognises such files.
//!
//! A `.cwasm` file is wasmtime's compiled form, followed by a [`trailer`]. The trailer lets [`check`] reject a file
//! without loading it, which matters because the worker calls `check` outside the sandbox.
//!
//! Invariants: the output depends only on the input, this program and the processor's architecture; it is replaced
//! atomically, and only by a command whose imports the runner provides.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use wasmtime::component::Component;
use wasmtime::error::Context;
use wasmtime::{Engine, Precompiled, Result, bail, ensure, format_err};
use wasmtime_wasi::p2::bindings::sync::CommandPre;

use crate::{WIT_ABI, host};

/// The first bytes of a core module. A component has another version.
const CORE_MODULE: &[u8] = b"\0asm\x01\0\0\0";

/// It names wasmtime's patch release, because a fix in the compiler takes effect only in code that is compiled again.
/// Raise the format number when a change to [`host::engine`] makes older files unloadable.
fn trailer() -> String {
    let (version, target) = (wasmtime_environ::VERSION, host::target());
    format!("\npalyra-wasm format 1, wasmtime {version}, {target}\n")
}

pub(crate) fn compile(input: &Path, output: &Path) -> Result<()> {
    let source = fs::read(input).with_context(|| format!("cannot read {}", input.display()))?;
    let real = |path| fs::canonicalize(path).ok();
    let cannot_write = || format!("cannot write {}", output.display());
    // Fail before compiling, which can take minutes.
    let mut file = tempfile::NamedTempFile::new_in(std::path::absolute(output)?.with_file_name(""))
        .with_context(cannot_write)?;
    ensure!(
        real(input) != real(output),
        "the output would replace {}: name another one with -o",
        input.display()
    );
    let compiled = native_code(&source).with_context(|| format!("cannot compile {}", input.display()))?;
    file.write_all(&[compiled.as_slice(), trailer().as_bytes()].concat())
        .and_then(|()| file.as_file().set_permissions(Permissions::from_mode(0o644)))
        .and_then(|()| file.as_file().sync_all())
        .and_then(|()| file.persist(output).map(drop).map_err(|failed| failed.error))
        .with_context(cannot_write)
}

fn native_code(source: &[u8]) -> Result<Vec<u8>> {
    ensure!(
        Engine::detect_precompiled(source).is_none(),
        "it is already compiled"
    );
    let binary = wat::parse_bytes(source.strip_prefix("\u{feff}".as_bytes()).unwrap_or(source))
        .map_err(|error| format_err!("it is neither WebAssembly nor its text format: {error}"))?;
    ensure!(
        !binary.starts_with(CORE_MODULE),
        "it is a core module, not a component: build it for WASI 0.2, such as the target wasm32-wasip2"
    );
    let engine = host::engine()?;
    let component = Component::new(&engine, &binary)
        .with_context(|| format!("it is not a valid component for WASI {WIT_ABI}"))?;
    let world = component.component_type();
    let imports = world.imports(&engine).map(|(name, _)| name);
    let mut names = imports.chain(world.exports(&engine).map(|(name, _)| name));
    if let Some(name) = names.find(|name| is_newer(name)) {
        bail!(
            "it uses {name}, but this runner implements WASI {WIT_ABI}: build it for that version or an older 0.2"
        );
    }
    let linked = host::linker(&engine)?.instantiate_pre(&component);
    let linked = linked.context("a tool can import only the interfaces of wasi:cli and wasi:http")?;
    CommandPre::new(linked).context("it is not a command: build it for the world wasi:cli/command")?;
    component.serialize()
}

/// Whether an interface such as `wasi:cli/run@0.2.6` belongs to a WASI release after [`WIT_ABI`].
fn is_newer(interface: &str) -> bool {
    let numbers = |version: &str| -> Vec<u64> {
        let parts = version.split(['.', '-', '+']).take(3);
        parts.map_while(|part| part.parse().ok()).collect()
    };
    let version = interface
        .strip_prefix("wasi:")
        .and_then(|rest| rest.split_once('@'));
    version.is_some_and(|(_, version)| numbers(version) > numbers(WIT_ABI))
}

/// Checks that this version of the program compiled `path`. This detects mistakes, not forgeries.
pub(crate) fn check(path: &Path) -> Result<()> {
    let cannot_read = || format!("cannot read {}", path.display());
    let file = File::open(path).with_context(cannot_read)?;
    let expected = trailer();
    let mut end = vec![0; expected.len()];
    if let Some(start) = file.metadata()?.len().checked_sub(end.len() as u64) {
        file.read_exact_at(&mut end, start).with_context(cannot_read)?;
    }
    if end == expected.as_bytes() {
        return Ok(());
    }
    Err(match Engine::detect_precompiled_file(path) {
        Ok(Some(Precompiled::Component)) => {
            recompile(path, "was compiled by another version or for another processor")
        }
        _ => recompile(path, "is not a compiled component"),
    })
}

/// Builds an error that ends with the command that compiles `path`.
pub(crate) fn recompile(path: &Path, why: &str) -> wasmtime::Error {
    let output = path.with_extension("cwasm");
    let source = match path.with_extension("wat") {
        _ if path != output => path.to_owned(),
        text if text.exists() => text,
        _ => path.with_extension("wasm"),
    };
    let (source, output) = (quoted(&source), quoted(&output));
    format_err!(
        "{} {why}; run: palyra-wasm compile {source} -o {output}",
        path.display()
    )
}

/// Quotes a path for the shell, if it needs that.
fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    if text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) {
        return text;
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}
