//! Checks the imports between the modules of `control`, `server`, `node` and `state`, by reading their source text.
//!
//! The layers of the first three import only downwards, the core of `control` and `state` does not use the
//! extras, and new extras in `control` use `Handle` instead of `Control`. The lists of exceptions may only shrink.

use std::collections::{BTreeMap, BTreeSet};

/// The layers of `control`, lowest first.
const CONTROL_LAYERS: &[&str] = &[
    "base",
    "components",
    "control",
    "domains",
    "extras",
    "loops",
    "calls",
];

/// The layers of `server`, lowest first.
const SERVER_LAYERS: &[&str] = &[
    "base",
    "net",
    "data_dir",
    "services",
    "telemetry",
    "handlers",
    "app",
];

/// The layers of `node`, lowest first.
const NODE_LAYERS: &[&str] = &[
    "base",
    "data_dir",
    "config",
    "network",
    "identity",
    "survey",
    "mcp",
    "runner_client",
    "facts",
    "checks",
    "bundles",
    "roles",
    "upgrade",
    "jobs",
    "agent",
    "process",
];

/// Files that list every domain, and so may name any extra.
const REGISTRIES: &[&str] = &[
    "control/src/lib.rs",
    "state/src/machine/commands.rs",
    "state/src/machine/tables.rs",
    "state/src/lib.rs",
];

/// Core files that use an extra, with the module or method that they use.
const CORE_USES_EXTRAS: &[&str] = &[
    "control/src/domains/cluster/status.rs: schedule_warnings",
    "control/src/domains/identity/devices.rs: schedules_that_need",
    "control/src/domains/nodes/drain.rs: model_calls",
    "control/src/domains/work/policy/enforce.rs: schedules",
    "control/src/domains/work/policy/enforce.rs: tasks",
    "control/src/domains/work/report.rs: checker",
    "control/src/domains/work/report.rs: schedules",
    "state/src/domains/approvals.rs: schedules",
    "state/src/domains/approvals/decide.rs: schedules",
    "state/src/domains/approvals/schedules.rs: schedules",
    "state/src/domains/backup/restore.rs: schedules",
    "state/src/domains/dispatch/rules.rs: schedules",
    "state/src/domains/rights/kinds.rs: schedules",
    "state/src/domains/rights/kinds.rs: tasks",
    "state/src/domains/runs/ends.rs: schedules",
    "state/src/domains/shares.rs: schedules",
    "state/src/domains/shares.rs: tasks",
];

/// Files in `control/src/extras` that use `Control`.
const EXTRAS_USE_CONTROL: &[&str] = &[
    "models.rs",
    "models/providers.rs",
    "models/relay.rs",
    "models/upstream.rs",
    "schedules.rs",
    "schedules/health.rs",
    "schedules/info.rs",
    "schedules/scheduler.rs",
    "tasks.rs",
    "tasks/driver.rs",
    "tasks/supervisor.rs",
];

/// Returns the code of each file in a crate's `src`, without comment lines, by its path below `crates/`.
fn sources(name: &str) -> BTreeMap<String, String> {
    let files = walkdir::WalkDir::new(format!("../../crates/{name}/src")).into_iter();
    let read = |entry: Result<walkdir::DirEntry, walkdir::Error>| {
        let path = entry.unwrap().into_path();
        let text = std::fs::read_to_string(&path).ok()?;
        let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        let path = path.strip_prefix("../../crates").unwrap().to_str()?;
        Some((path.to_owned(), code.collect::<Vec<_>>().join("\n")))
    };
    files.filter_map(read).collect()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

/// Returns the first word after each occurrence of `prefix`.
fn words_after<'a>(code: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    code.split(prefix).skip(1).filter_map(|rest| words(rest).next())
}

/// Returns the names that `code` uses as modules: every word before `::`, and every word of a `use` declaration.
fn modules_used(code: &str) -> BTreeSet<&str> {
    let qualifiers = code
        .rsplit("::")
        .skip(1)
        .filter_map(|before| words(before).last());
    let declarations = code
        .split("use ")
        .skip(1)
        .filter_map(|rest| rest.split(';').next());
    let imports = declarations.filter(|text| text.split([' ', '\n']).next().unwrap().contains("::"));
    qualifiers.chain(imports.flat_map(words)).collect()
}

fn assert_frozen(found: &BTreeSet<String>, frozen: &[&str], rule: &str) {
    let frozen: BTreeSet<String> = frozen.iter().map(ToString::to_string).collect();
    let added: Vec<_> = found.difference(&frozen).collect();
    assert!(added.is_empty(), "{rule}: {added:#?}");
    let unused: Vec<_> = frozen.difference(found).collect();
    assert!(
        unused.is_empty(),
        "remove these exceptions from the list: {unused:#?}"
    );
}

/// Follows the path or `{…}` group at the start of `text` from a module `depth` levels below the crate's root, and
/// returns the names that it takes from the root. A glob or an alias of the root returns `*`.
fn names_from_root(text: &str, depth: usize) -> Vec<&str> {
    let text = text.trim_start();
    if text.starts_with('{') {
        let (mut names, mut open) = (Vec::new(), 0);
        for (at, mark) in text.match_indices(['{', ',', '}']) {
            open += i32::from(mark == "{") - i32::from(mark == "}");
            match (open, mark) {
                (0, _) => break,
                (1, "{" | ",") => names.extend(names_from_root(&text[at + 1..], depth)),
                _ => {}
            }
        }
        return names;
    }
    let word = words(text).next().unwrap();
    let depth = match word {
        "crate" => 0,
        "super" => depth.saturating_sub(1),
        "self" => depth,
        _ if depth > 0 || text.starts_with('}') => return Vec::new(),
        "" => return vec!["*"],
        name => return vec![name],
    };
    let rest = &text[word.len()..];
    match rest.strip_prefix("::") {
        Some(rest) => names_from_root(rest, depth),
        None if depth == 0 && rest.starts_with(" as ") => vec!["*"],
        None => Vec::new(),
    }
}

/// Returns the names that the file at `path` takes from its crate's root, through `crate` or `super`.
fn root_imports<'a>(path: &str, code: &'a str) -> BTreeSet<&'a str> {
    let (_, module) = path.trim_end_matches("/mod.rs").split_once("/src/").unwrap();
    let (mut found, mut start) = (BTreeSet::new(), 0);
    // The closing line of each open inline module. rustfmt indents it like the opening line.
    let mut inline = Vec::new();
    for line in code.split('\n') {
        if line.ends_with(" {") && words(line).any(|word| word == "mod") {
            inline.push(format!("{}}}", " ".repeat(line.len() - line.trim_start().len())));
        }
        inline.pop_if(|end| end == line);
        let depth = module.split('/').count() + inline.len();
        for (at, _) in line.match_indices("crate").chain(line.match_indices("super")) {
            if words(&line[..at]).last() == Some("") {
                found.extend(names_from_root(&code[start + at..], depth));
            }
        }
        start += line.len() + 1;
    }
    found
}

/// Returns each import of a crate that names neither its own layer nor a lower one, as (file, imported name).
fn upward_imports(name: &str, layers: &[&str]) -> Vec<(String, String)> {
    let layer = |name: &str| layers.iter().position(|layer| *layer == name);
    let (mut upward, mut seen) = (Vec::new(), BTreeSet::new());
    for (path, code) in sources(name)
        .into_iter()
        .filter(|(path, _)| path.ends_with(".rs"))
    {
        let top = words_after(&path, "src/").next().unwrap();
        let Some(own) = layer(top) else {
            assert!(matches!(top, "lib" | "main"), "{path} is in no layer");
            continue;
        };
        seen.insert(own);
        for used in root_imports(&path, &code) {
            if layer(used).is_none_or(|it| it > own) {
                upward.push((path.clone(), used.to_owned()));
            }
        }
    }
    assert_eq!(seen.len(), layers.len(), "a layer of {name} has no file");
    upward
}

#[test]
fn control_layers_import_only_downwards() {
    let mut upward = upward_imports("control", CONTROL_LAYERS);
    // `core_does_not_use_extras` checks the imports from `domains` to `extras`, against its list of exceptions.
    upward.retain(|(path, used)| !(path.starts_with("control/src/domains") && used == "extras"));
    assert_eq!(upward, [], "move the item to a lower layer");
}

#[test]
fn server_layers_import_only_downwards() {
    let upward = upward_imports("server", SERVER_LAYERS);
    assert_eq!(upward, [], "move the item to a lower layer");
}

#[test]
fn node_layers_import_only_downwards() {
    let upward = upward_imports("node", NODE_LAYERS);
    assert_eq!(upward, [], "move the item to a lower layer");
}

#[test]
fn root_imports_are_found_in_groups_and_through_super() {
    let cases: [(&str, &str, &[&str]); 10] = [
        ("a/b.rs", "let x = crate::c::d();", &["c"]),
        ("a/b.rs", "use crate::{\n    c::{d, e},\n    f,\n};", &["c", "f"]),
        ("a/b.rs", "use super::super::c;", &["c"]),
        ("a/b.rs", "use self::super::{d, super::{c, e}};", &["c", "e"]),
        ("a/b/mod.rs", "use super::super::c;", &["c"]),
        ("a/b/c.rs", "use super::super::d;\npub(crate) fn e() {}", &[]),
        ("a.rs", "mod tests {\n    use super::b;\n}\nuse super::c;", &["c"]),
        ("a.rs", "use super::*;", &["*"]),
        ("a.rs", "use crate as root;", &["*"]),
        ("a.rs", "use other_crate::b;", &[]),
    ];
    for (file, code, expected) in cases {
        let found = root_imports(&format!("x/src/{file}"), code);
        assert_eq!(Vec::from_iter(found), expected, "{file}: {code}");
    }
}

#[test]
fn core_does_not_use_extras() {
    let files = sources("control").into_iter().chain(sources("state"));
    let (extras, core): (Vec<_>, Vec<_>) = files.partition(|(path, _)| path.contains("/src/extras"));
    let modules: BTreeSet<_> = extras
        .iter()
        .flat_map(|(path, _)| words_after(path, "/src/extras/"))
        .collect();
    // A method that an extra adds to `Control` can be called without an import.
    let blocks = extras
        .iter()
        .flat_map(|(_, code)| code.split("\nimpl Control {").skip(1));
    let methods: BTreeSet<_> = blocks
        .flat_map(|block| words_after(block.split("\n}").next().unwrap(), " fn "))
        .collect();
    let mut found = BTreeSet::new();
    for (path, code) in core
        .iter()
        .filter(|(path, _)| !REGISTRIES.contains(&path.as_str()))
    {
        let mut used = &modules_used(code) & &modules;
        if path.starts_with("control/") {
            let dense: String = code.split_whitespace().collect();
            let is_called = |method: &&str| {
                ["self", "control"]
                    .iter()
                    .any(|on| dense.contains(&format!("{on}.{method}(")))
                    && !code.contains(&format!("fn {method}("))
            };
            used.extend(methods.iter().copied().filter(is_called));
        }
        found.extend(used.iter().map(|name| format!("{path}: {name}")));
    }
    assert_frozen(&found, CORE_USES_EXTRAS, "the core must not use an extra");
}

#[test]
fn new_extras_use_handle_instead_of_control() {
    let uses_control = |(path, code): (String, String)| {
        let path = path.strip_prefix("control/src/extras/")?;
        words(&code)
            .any(|word| word.ends_with("Control"))
            .then(|| path.to_owned())
    };
    let found = sources("control").into_iter().filter_map(uses_control).collect();
    assert_frozen(&found, EXTRAS_USE_CONTROL, "take a `Handle` instead of `Control`");
}

#[test]
fn modules_are_found_in_groups_and_paths() {
    let code = "use crate::{\n    ca, models,\n};\nlet schedules = tasks::open(); // because search";
    assert_eq!(
        &modules_used(code) & &["models", "schedules", "search", "tasks"].into(),
        ["models", "tasks"].into()
    );
}
