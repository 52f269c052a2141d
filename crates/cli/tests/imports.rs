//! Checks the imports between this crate's modules: layers import only downwards, and there is no cycle.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The layers of the crate (directories of `src`), from lowest to highest.
const LAYERS: [&str; 4] = ["shared", "nouns", "extras", "app"];

/// A layer's index, and the name of a module in that layer.
type Module = (usize, String);

/// The code of a module and its submodules, without comment lines.
fn code(path: &Path) -> String {
    if path.is_dir() {
        return path
            .read_dir()
            .unwrap()
            .map(|entry| code(&entry.unwrap().path()))
            .collect();
    }
    let text = std::fs::read_to_string(path).unwrap();
    text.split_inclusive('\n')
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect()
}

/// The modules that `code` names by `crate::` paths. An import of a whole layer has an empty name.
fn imports(code: &str) -> BTreeSet<Module> {
    let mut found = BTreeSet::new();
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    let names = |path: &str| -> Vec<String> {
        let list = path.strip_prefix('{').map(|list| list.split(';').next().unwrap());
        let items = list.map_or(vec![path], |list| list.split(',').collect());
        let first = |item: &str| item.trim_start().chars().take_while(|c| is_name(*c)).collect();
        items.into_iter().map(first).collect()
    };
    for path in code.split("crate::").skip(1) {
        for (index, layer) in LAYERS.iter().enumerate() {
            if let Some(rest) = path.strip_prefix(&format!("{layer}::")) {
                found.extend(names(rest).into_iter().map(|name| (index, name)));
            } else if names(path).iter().any(|name| name == layer) {
                found.insert((index, String::new()));
            }
        }
    }
    found
}

fn graph() -> BTreeMap<Module, BTreeSet<Module>> {
    let mut graph = BTreeMap::<Module, BTreeSet<Module>>::new();
    for (index, layer) in LAYERS.iter().enumerate() {
        for entry in Path::new("src").join(layer).read_dir().unwrap() {
            let path = entry.unwrap().path();
            let module = (index, path.file_stem().unwrap().to_str().unwrap().to_owned());
            let mut code = code(&path);
            if path.is_file() {
                code = code.replace("super::", &format!("crate::{layer}::"));
            }
            let others = imports(&code).into_iter().filter(|other| *other != module);
            graph.entry(module.clone()).or_default().extend(others);
        }
    }
    assert!(
        graph.values().flatten().count() > 100,
        "the imports were not found"
    );
    graph
}

#[test]
fn lower_layers_do_not_import_higher_ones() {
    for ((layer, name), imports) in graph() {
        for (other, module) in imports {
            let (from, to) = (LAYERS[layer], LAYERS[other]);
            assert!(other <= layer, "{from}::{name} imports {to}::{module}");
        }
    }
}

#[test]
fn modules_have_no_import_cycle() {
    let mut graph = graph();
    // Remove the modules that cannot be on a cycle, until only cycles remain.
    loop {
        let before = graph.clone();
        graph.retain(|module, imports| {
            imports.iter().any(|other| before.contains_key(other))
                && before.values().any(|imports| imports.contains(module))
        });
        if graph.len() == before.len() {
            break;
        }
    }
    assert!(graph.is_empty(), "import cycle among {:?}", graph.keys());
}
