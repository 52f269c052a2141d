//! Runs the scripts in `tests/scripts`, which list commands with their expected replies and journal rows.
//! `UPDATE_EXPECT=1 cargo test` rewrites the expected output.
//!
//! `actor command key=value ..` applies a command, and the indented lines below it are its output. `+90s` advances the
//! clock, `given ..` sets up state for lease scripts, and `# ..` is a comment. Names stand for ids, and appear as
//! `$name` in the output.

use std::fmt::Write as _;
use std::path::Path;

use crate::kit::{self, World, fingerprint};
use crate::script::{self, duration, runs_script};
use crate::times::relative_times;
use palyra_state::Envelope;

#[test]
fn state_machine_scripts_produce_their_expected_output() {
    let folder = Path::new(".").join("tests/scripts");
    let mut paths: Vec<_> = std::fs::read_dir(&folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty());
    let mut failed = Vec::new();
    for path in paths {
        let expected = std::fs::read_to_string(&path).unwrap();
        let found = play(&mut World::new(), &expected);
        if found == expected {
            continue;
        }
        if std::env::var("UPDATE_EXPECT").is_ok() {
            std::fs::write(&path, found).unwrap();
            continue;
        }
        let differs = found
            .lines()
            .zip(expected.lines())
            .find(|(one, other)| one != other);
        let (found, expected) = differs.unwrap_or(("(more or fewer lines)", ""));
        failed.push(format!(
            "{}:\n  expected {expected}\n  found    {found}",
            path.display()
        ));
    }
    assert!(
        failed.is_empty(),
        "{}\nUPDATE_EXPECT=1 rewrites them",
        failed.join("\n")
    );
}

/// Runs a script, and returns its text with the actual output under each command.
pub(crate) fn play(world: &mut World, script: &str) -> String {
    let mut out = String::new();
    for line in script.lines() {
        let line = line.trim_end();
        if line.starts_with("  ") {
            continue; // expected output
        }
        writeln!(out, "{line}").unwrap();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if let Some(step) = line.strip_prefix('+') {
            world.advance(duration(step));
            continue;
        }
        if let Some(made) = line.strip_prefix("given ") {
            runs_script::given(world, made);
            continue;
        }
        let outcome = run(world, line);
        runs_script::name_all(world);
        for line in outcome.lines() {
            writeln!(out, "  {}", named(world, line)).unwrap();
        }
    }
    out
}

fn run(world: &mut World, line: &str) -> String {
    let (actor, command, request) = script::parse(world, line);
    let applied = match request {
        Some(name) => {
            let request_id = world.id(&name);
            world.apply(&Envelope::new(request_id, actor, command))
        }
        None => world.run(actor, command),
    };
    let mut out = String::new();
    let again = if applied.duplicate { "again " } else { "" };
    match &applied.reply {
        Ok(reply) => writeln!(out, "{again}ok {reply:?}").unwrap(),
        Err(reject) => {
            writeln!(
                out,
                "{again}refused {} {}: {}",
                reject.code(),
                reject.class().as_str(),
                reject.message()
            )
            .unwrap();
        }
    }
    for row in &applied.rows {
        write!(
            out,
            "{}.{} {} {} {}",
            row.index, row.ordinal, row.actor, row.action, row.subject
        )
        .unwrap();
        for (key, value) in &row.detail {
            write!(out, " {key}={value}").unwrap();
        }
        out.push('\n');
    }
    out
}

/// Replaces known ids with `$name`, fingerprints with `#name`, and timestamps with relative times.
fn named(world: &World, line: &str) -> String {
    let mut line = line.to_owned();
    for (name, id) in &world.names {
        line = line.replace(&id.to_string(), &format!("${name}"));
        line = line.replace(&fingerprint(name).to_string(), &format!("#{name}"));
        line = line.replace(&kit::key(name).to_string(), &format!("#key-of-{name}"));
    }
    for name in ["root", "alice", "bob", "r1", "r2", "r3", "alice2", "root2", "n1b"] {
        line = line.replace(&fingerprint(name).to_string(), &format!("#{name}"));
    }
    relative_times(&line)
}
