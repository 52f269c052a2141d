//! Tests the program `palyra-wasm` with components in the text format. `tests/suites/wasm` tests it inside a worker.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::process::Command;

const ECHO: &str = include_str!("../guests/echo.wat");
const FILES: &str = include_str!("../guests/files.wat");
const ALLOCATE: &str = include_str!("../guests/allocate.wat");

struct Dir(tempfile::TempDir);

impl Dir {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn compiled(source: &str) -> Self {
        let dir = Self::new();
        dir.write("t.wat", source);
        dir.expect("palyra-wasm compile t.wat", 0, "");
        dir
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.0.path().join(name), content).unwrap();
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.0.path().join(name)).unwrap()
    }

    /// Runs a shell command, checks its exit code and that its output contains `text`, and returns the output.
    #[track_caller]
    fn expect(&self, script: &str, code: i32, text: &str) -> String {
        let bin = env!("CARGO_BIN_EXE_palyra-wasm").trim_end_matches("palyra-wasm");
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().env("PATH", format!("{bin}:/usr/bin:/bin"));
        let output = shell.args(["-c", script]).current_dir(&self.0).output().unwrap();
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(
            output.status.code() == Some(code) && said.contains(text),
            "{script}: {}: {said}",
            output.status
        );
        said
    }
}

/// A command whose `run` has this body, and can call `$exit` with a code.
fn command(body: &str) -> String {
    format!(
        r#"(component
             (import "wasi:cli/exit@0.2.12" (instance $cli (export "exit-with-code" (func (param "status-code" u8)))))
             (core func $exit (canon lower (func $cli "exit-with-code")))
             (core module $main
               (import "" "exit" (func $exit (param i32)))
               (memory 1 2) (table 0 funcref)
               (func $run (export "run") (result i32) {body}))
             (core instance $main (instantiate $main (with "" (instance (export "exit" (func $exit))))))
             (func $run (result (result)) (canon lift (core func $main "run")))
             (instance $command (export "run" (func $run)))
             (export "wasi:cli/run@0.2.0" (instance $command)))"#
    )
}

#[test]
fn component_reads_standard_input_and_writes_standard_output() {
    let dir = Dir::compiled(ECHO);
    dir.expect("seq 30000 >in && palyra-wasm run t.cwasm <in >out", 0, "");
    assert!(dir.read("in") == dir.read("out"));
}

#[test]
fn output_depends_only_on_the_component() {
    let saved_on_windows = format!("\u{feff}{}", ECHO.replace('\n', "\r\n"));
    let dir = Dir::compiled(&saved_on_windows);
    dir.write("other.wasm", wat::parse_str(ECHO).unwrap());
    dir.expect(
        "RAYON_NUM_THREADS=1 palyra-wasm compile -o copy other.wasm",
        0,
        "",
    );
    assert!(dir.read("t.cwasm") == dir.read("copy"));
}

#[test]
fn unusable_source_is_refused_with_the_cause_and_the_old_output_stays() {
    let dir = Dir::compiled(ECHO);
    let before = dir.read("t.cwasm");
    for (source, cause) in [
        ("(module)".into(), "core module"),
        ("(component)".into(), "wasi:cli/command"),
        ("#!/bin/sh".into(), "neither WebAssembly"),
        (b"\0asm\x0d\0\x01\0\x01\x7f".to_vec(), "not a valid component"),
        (
            ECHO.replace("wasi:cli/stdin", "acme:db/query").into(),
            "acme:db/query",
        ),
        (ECHO.replace("0.2.0", "0.2.13").into(), "implements WASI 0.2.12"),
        (
            ECHO.replace("run@0.2.0", "run@0.3.0").into(),
            "uses wasi:cli/run@0.3.0",
        ),
        (before.clone(), "already compiled"),
    ] {
        dir.write("t.wat", source);
        dir.expect("palyra-wasm compile t.wat", 1, cause);
    }
    dir.expect("palyra-wasm compile t.wat -o t.wat", 1, "would replace");
    dir.expect("palyra-wasm compile t.wat -o no/t", 1, "cannot write no/t");
    dir.expect("palyra-wasm compile", 2, "Usage");
    assert_eq!(dir.expect("ls -A", 0, ""), "t.cwasm\nt.wat\n");
    assert!(dir.read("t.cwasm") == before);
}

#[test]
fn source_and_file_of_another_version_are_refused_with_a_command_that_works() {
    let dir = Dir::compiled(ECHO);
    let mut older = dir.read("t.cwasm");
    let version = older
        .windows(11)
        .rposition(|text| text == b"wasmtime 48")
        .unwrap();
    older[version + 10] = b'7';
    dir.write("t.cwasm", older);
    dir.write("it's.wat", ECHO);
    for (file, cause) in [("t.cwasm", "another version"), ("it\\'s.wat", "not a compiled")] {
        dir.expect(&format!("palyra-wasm run {file}"), 1, cause);
        let said = dir.expect(&format!("palyra-wasm check {file}"), 1, cause);
        dir.expect(said.split_once("; run: ").unwrap().1, 0, "");
    }
    dir.expect(
        "palyra-wasm check t.cwasm && palyra-wasm check it\\'s.cwasm",
        0,
        "",
    );
}

#[test]
fn exit_codes_and_traps_are_reported() {
    for (body, code, text) in [
        ("i32.const 1", 1, ""),
        ("(call $exit (i32.const 75)) unreachable", 75, ""),
        (
            "unreachable",
            134,
            "palyra-wasm: the component trapped: wasm `unreachable`",
        ),
        ("call $run", 134, "call stack exhausted"),
        ("(i32.load (i32.const 65536))", 134, "out of bounds"),
        // Growth beyond the module's own maximum only returns -1.
        ("(i32.add (memory.grow (i32.const 60000)) (i32.const 1))", 0, ""),
        (
            "(table.grow (ref.null func) (i32.const 100000000))",
            137,
            "448 MiB",
        ),
    ] {
        Dir::compiled(&command(body)).expect("palyra-wasm run t.cwasm", code, text);
    }
}

#[test]
fn memory_limit_is_reached_before_the_rlimit_of_a_sandbox_without_cgroups() {
    let script = "ulimit -d 65536 && PALYRA_MEMORY_BYTES=67108864 palyra-wasm run t.cwasm";
    Dir::compiled(ALLOCATE).expect(script, 137, "more than its 32 MiB of memory");
}

#[test]
fn component_reaches_only_its_work_directory_and_is_never_loaded_from_there() {
    let dir = Dir::compiled(FILES);
    dir.expect("mkdir -p in out w/in w/out && echo secret >in/data", 0, "");
    dir.expect("palyra-wasm run t.cwasm", 1, "");
    let run = "PALYRA_WORK=w palyra-wasm run";
    dir.expect(&format!("ln -s ../../in/data w/in && {run} t.cwasm"), 1, "");
    dir.expect(
        &format!("rm w/in/data && echo hello >w/in/data && {run} t.cwasm"),
        0,
        "",
    );
    assert_eq!(dir.read("w/out/data"), b"hello\n");
    let planted = format!("cp t.cwasm w/in && ln -s w/in/t.cwasm link && {run} link");
    dir.expect(&planted, 1, "inside PALYRA_WORK");
}

#[test]
fn version_names_the_wit_abi_that_wasmtime_implements() {
    let dir = Dir::new();
    let said = dir.expect("palyra-wasm version", 0, "\nwasmtime 48.");
    let abi = said.lines().find_map(|line| line.strip_prefix("wit-abi "));
    // This error comes from wasmtime, and names the version of its own bindings.
    dir.write("t.wat", "(component)");
    dir.expect(
        "palyra-wasm compile t.wat",
        1,
        &format!("`wasi:cli/run@{}`", abi.unwrap()),
    );
}
