//! `palyra node check`: validates capability files without starting an agent. The only programs that it starts are
//! MCP servers, to list their tools.
//!
//! The rules are in `palyra_node`.

use std::path::{Path, PathBuf};

use clap::Args;
use palyra_node::bundles::{BundleError, Keys};
use palyra_node::capability::{Action, Reviewed, review};
use palyra_node::data_dir::NodeConfig;
use palyra_node::mcp::{Inspected, ServerStatus, inspect};
use palyra_output::failure::{Failure, PROBLEMS, Result};
use palyra_output::table::{Field, column, or_dash, text, wide, yes_no};
use palyra_output::time::span;
use palyra_output::{Out, Record, Source, note};
use serde::Serialize;
use serde_json::Value;

/// The example capability file shown in `--help`.
const EXAMPLE: &str = r#"[[capability]]
name = "disk.used"
description = "how full the disk is, in percent"
program = "./disk-used"        # absolute, relative to this file, or in PATH
effect = "idempotent"          # or "once": must not happen twice
timeout = "30s"
env = ["PATH"]                 # no other variable is passed on

[[capability]]
name = "disk.table"
program = "df"
args = ["-h"]
effect = "idempotent"
"#;
/// The `disk-used` program of [`EXAMPLE`].
const PROGRAM: &str = "#!/bin/sh
df --output=pcent / | tail -n 1 | tr -dc 0-9
";
/// The example of an MCP server shown in `--help`.
const SERVER: &str = r#"[[mcp]]
name = "files"
command = "mcp-server-filesystem"
args = ["/srv/docs"]
env = ["PATH"]
tools = ["read_text_file", "list_*"]
"#;

/// The text that `--help` prints after the options.
pub(crate) fn help() -> String {
    let shown = |text: &str| text.lines().map(|line| format!("  {line}\n")).collect::<String>();
    format!(
        "Example:\n  palyra node check capabilities.toml\n  palyra node restart --capabilities capabilities.toml\n  \
         palyra node invoke web-1 disk.used\n\nA capability file:\n{}\n\
         Programs get JSON on standard input and print JSON or text. This one, `disk-used`, prints a number:\n{}\n\
         An [[mcp]] entry offers tools of an MCP server. This command starts the server to list them:\n{}\n\
         Exit code 14: a capability cannot be run, a selected tool is missing, or an agent would refuse the file.",
        shown(EXAMPLE),
        shown(PROGRAM),
        shown(SERVER)
    )
}

/// The options of `palyra node check`.
#[derive(Debug, Args)]
pub struct Check {
    /// The capability files. Several files are checked together, as if one node loaded them all
    #[arg(value_name = "FILE", required_unless_present = "trusted_keys")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    keys: crate::options::Keys,
}

/// An entry of a capability file, in the form that the CLI prints.
#[derive(Debug, Clone, Serialize)]
struct CheckedView {
    /// The capability's name, or empty if the whole file is unreadable.
    name: String,
    file: PathBuf,
    ok: bool,
    problem: String,
    description: String,
    effect: String,
    timeout_ms: u64,
    program: PathBuf,
    args: Vec<String>,
    /// For a tool of an MCP server, the server's name for it.
    #[serde(skip_serializing_if = "String::is_empty")]
    tool: String,
    /// For a check with `http` or `tcp`, its URL without the query, or its address.
    #[serde(skip_serializing_if = "String::is_empty")]
    probe: String,
    /// For an MCP server, its tools that are not offered.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    not_offered: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

impl From<Reviewed> for CheckedView {
    fn from(reviewed: Reviewed) -> CheckedView {
        let mut view = CheckedView {
            name: reviewed.name,
            file: reviewed.file,
            ok: reviewed.problem.is_empty(),
            problem: reviewed.problem,
            description: String::new(),
            effect: String::new(),
            timeout_ms: 0,
            program: PathBuf::new(),
            args: Vec::new(),
            tool: String::new(),
            probe: String::new(),
            not_offered: Vec::new(),
            warnings: reviewed.warnings,
        };
        if let Some(capability) = reviewed.capability {
            let mistakes = schema_mistakes(&capability.input_schema).into_iter();
            let mistakes = mistakes.map(|it| format!("{}: in its input schema, {it}", view.name));
            view.warnings.extend(mistakes);
            view.description = capability.description;
            view.effect = capability.effect.as_str().to_owned();
            view.timeout_ms = u64::try_from(capability.timeout.as_millis()).unwrap_or(u64::MAX);
            match capability.action {
                Action::Program(program)
                    if palyra_node::capability::standard_call(&program.args).is_some() => {}
                Action::Program(program) => (view.program, view.args) = (program.path, program.args),
                Action::McpServer(server) => {
                    view.description = "MCP server".to_owned();
                    (view.program, view.args) = (server.command.path, server.command.args);
                }
                Action::McpTool { tool, .. } => view.tool = tool,
                Action::Probe(probe) => view.probe = probe.to_string(),
                Action::Port(_) => (view.effect, view.timeout_ms) = (String::new(), 0),
                Action::Builtin(_) | Action::OpenUrl | Action::Copy { .. } => {}
            }
        }
        view
    }
}

/// Finds the usual mistakes in a handwritten schema, with which forms and models silently lose parameters.
fn schema_mistakes(text: &str) -> Vec<String> {
    const KEYWORDS: [&str; 8] = [
        "type",
        "properties",
        "description",
        "enum",
        "$ref",
        "anyOf",
        "oneOf",
        "allOf",
    ];
    let schema: Value = serde_json::from_str(text).unwrap_or_default();
    let mut found = Vec::new();
    let has_keys = schema.as_object().is_some_and(|keys| !keys.is_empty());
    if has_keys && KEYWORDS.iter().all(|key| schema.get(key).is_none()) {
        found.push(
            r#"parameters belong under `properties`, as in properties.NAME.type = "string""#.to_owned(),
        );
    }
    if schema.get("required").is_some_and(|names| !names.is_array()) {
        found.push(r#"`required` must be a list, as in required = ["NAME"]"#.to_owned());
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        if !property.is_object() && !property.is_boolean() {
            found.push(format!(
                r#"the property {name:?} must be a table, such as {{ type = "string" }}"#
            ));
        } else if property["required"] == true {
            found.push(format!(
                "`required = true` has no effect; write required = [{name:?}] beside `properties`"
            ));
        }
    }
    found
}

impl Record for CheckedView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("CAPABILITY").cell(|row, _| row.name.clone()),
        column("STARTS").cell(|row, _| yes_no(row.ok)),
        column("EFFECT").cell(|row, _| row.effect.clone()),
        column("TIMEOUT").cell(|row, _| or_dash((row.timeout_ms > 0).then(|| span(row.timeout_ms)))),
        text("PROGRAM").cell(|row, _| {
            if !row.probe.is_empty() {
                return format!("probe {}", row.probe);
            }
            if !row.tool.is_empty() {
                return format!("tool {}", row.tool);
            }
            [&[row.program.display().to_string()], &row.args[..]]
                .concat()
                .join(" ")
        }),
        wide("DESCRIPTION").cell(|row, _| row.description.clone()),
        column("PROBLEM").cell(|row, _| row.problem.clone()),
    ];

    fn key(&self) -> String {
        if self.name.is_empty() {
            return self.file.display().to_string();
        }
        self.name.clone()
    }
}

/// The row of an entry. An MCP server is followed by the rows of its offered tools.
fn rows(entry: Reviewed, server: Inspected) -> Vec<CheckedView> {
    let mut first = CheckedView::from(entry.clone());
    if !server.problems.is_empty() {
        first.ok = false;
        first.problem = format!(
            "{}:{}: {}",
            entry.file.display(),
            entry.line,
            server.problems.join("; ")
        );
    }
    first.not_offered = server.not_offered;
    first.warnings.extend(server.warnings);
    let tools = server.offered.into_iter().map(|tool| Reviewed {
        name: tool.name.clone(),
        capability: Some(tool),
        ..entry.clone()
    });
    std::iter::once(first)
        .chain(tools.map(CheckedView::from))
        .collect()
}

/// The row of a list of trusted keys. The agent may run as another user, so missing protection is only a warning.
fn keys_row(keys: Keys) -> CheckedView {
    let (exposed, file) = (keys.read().err(), keys.path().to_owned());
    let invalid = keys.unguarded().read().err();
    let explain = |error: Option<BundleError>| error.map(|it| format!("{}; {}", it.message, it.next));
    let warning = explain(exposed.filter(|_| invalid.is_none()));
    CheckedView {
        program: file.clone(),
        description: "the list of trusted keys".to_owned(),
        warnings: Vec::from_iter(
            warning.map(|it| format!("an agent that runs as you would refuse the list: {it}")),
        ),
        ..CheckedView::from(Reviewed {
            file,
            line: 0,
            name: "bundle.*".to_owned(),
            capability: None,
            problem: explain(invalid).unwrap_or_default(),
            warnings: Vec::new(),
        })
    }
}

/// Describes a running agent's MCP servers for `palyra node status`.
pub(crate) fn servers(servers: &[ServerStatus]) -> String {
    let mut lines = Vec::new();
    for server in servers {
        let (name, state) = (&server.name, &server.state);
        lines.push(format!(
            "{name}: {state}, tools: {}, failures: {}",
            server.tools, server.failures
        ));
        lines.extend((server.failures > 0).then(|| format!("  last failure: {}", server.last_failure)));
        lines.extend(server.warnings.iter().map(|warning| format!("  {warning}")));
    }
    lines.join("\n")
}

/// Prints how an agent would read the files. Exits with code 14 if they have a problem.
pub(crate) async fn run(out: Out, check: &Check) -> Result {
    let entries = review(&check.files);
    let capabilities: Vec<_> = entries.iter().map(|entry| entry.capability.as_ref()).collect();
    let servers = inspect(&capabilities).await;
    let pairs = entries.into_iter().zip(servers);
    let mut items: Vec<CheckedView> = pairs.flat_map(|(entry, server)| rows(entry, server)).collect();
    let options = check.keys.options();
    let keys = Keys::of(Path::new(""), &NodeConfig::default(), &options);
    if options.trusted_keys.is_some() {
        items.push(keys_row(keys));
    } else if keys.is_configured() && out.format.is_table() {
        note(&format!("trusted keys: {}", keys.unguarded().describe()));
    }
    out.list(&items, Source::default())?;
    for item in items.iter().filter(|_| out.format.is_table()) {
        if !item.not_offered.is_empty() {
            note(&format!(
                "{}: not offered: {}",
                item.name,
                item.not_offered.join(", ")
            ));
        }
        for warning in &item.warnings {
            note(&format!("warning: {warning}"));
        }
    }
    if items.is_empty() && out.format.is_table() {
        note("the files declare no capability; for an example: palyra node check --help");
    }
    if items.iter().all(|item| item.ok) {
        Ok(())
    } else {
        Err(Failure::Silent(PROBLEMS))
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn usual_mistakes_in_a_schema_are_found() {
        for (schema, words) in [
            (r#"{"name": "string"}"#, "under `properties`"),
            (r#"{"type": "object", "required": "a"}"#, "must be a list"),
            (r#"{"properties": {"a": "string"}}"#, "must be a table"),
            (
                r#"{"properties": {"a": {"required": true}}}"#,
                r#"required = ["a"]"#,
            ),
        ] {
            let found = schema_mistakes(schema);
            assert!(found.len() == 1 && found[0].contains(words), "{found:?}");
        }
        for schema in [
            "",
            "{}",
            r#"{"required": ["a"], "properties": {"a": {"required": ["b"]}, "c": true}}"#,
        ] {
            assert!(schema_mistakes(schema).is_empty(), "{schema}");
        }
    }

    #[test]
    fn example_capability_file_in_the_help_is_valid_and_runs() {
        let dir = std::env::temp_dir().join(format!("palyra-check-{}", palyra_client::new_ulid()));
        std::fs::create_dir(&dir).unwrap();
        let (file, program) = (dir.join("capabilities.toml"), dir.join("disk-used"));
        std::fs::write(&file, EXAMPLE).unwrap();
        std::fs::write(&program, PROGRAM).unwrap();
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
        let all = review(std::slice::from_ref(&file));
        assert!(
            all.len() == 2 && all.iter().all(|one| one.problem.is_empty()),
            "{all:?}"
        );
        // Run it through `sh`: a process that another test forks may still hold the file open for writing (ETXTBSY).
        let answer = std::process::Command::new("sh")
            .arg(&program)
            .output()
            .unwrap()
            .stdout;
        assert!(serde_json::from_slice::<u8>(&answer).unwrap() <= 100);
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
