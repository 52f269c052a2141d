//! Checks the capabilities and tools of a bundle with the agent's own loaders, on an unpacked copy of each archive.
//!
//! A program outside the bundle, such as `python3`, need not exist on the machine that packs.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;

use palyra_bundle::{Archive, CAPABILITIES_FILE, Error, Manifest, Result, Scratch, Source, TOOLS_FILE, code};
use palyra_host::files::{self, Folder, Mode};
use palyra_node::bundles::reserved;
use palyra_node::capability::{Action, review};

/// Returns the first problem, with the paths of the source directory `shown`.
pub(super) fn check(source: &Source, scratch: &Scratch, shown: &Path) -> Result<()> {
    let manifest = source.manifest();
    if manifest.capabilities.is_empty() && manifest.tools.is_empty() {
        return Ok(());
    }
    for name in manifest.capability_names() {
        if let Some(own) = reserved(&name) {
            let why = format!(
                "the capability {name} needs another name, because {own} belongs to the agent. Only a machine's \
                 owner can enable a builtin"
            );
            return Err(Error::new(code::SOURCE, why));
        }
    }
    for archive in &manifest.archives {
        let dir = source.rehearse(&archive.platform, scratch)?;
        if let Err(why) = capabilities(manifest, archive, &dir).and_then(|()| tools(&manifest.tools, &dir)) {
            let why = why
                .replace(CAPABILITIES_FILE, "bundle.toml")
                .replace(TOOLS_FILE, "bundle.toml");
            let why = why.replace(
                &*dir.to_string_lossy(),
                shown.to_string_lossy().trim_end_matches('/'),
            );
            return Err(Error::new(
                code::SOURCE,
                format!("{why} (platform {})", archive.platform),
            ));
        }
        let _ = fs::remove_dir_all(dir);
    }
    Ok(())
}

fn capabilities(manifest: &Manifest, archive: &Archive, dir: &Path) -> std::result::Result<(), String> {
    let text = &manifest.capabilities;
    if text.is_empty() {
        return Ok(());
    }
    if archive.platform.starts_with("windows") {
        imitate_windows(archive, dir);
    }
    let table: toml::Table = toml::from_str(text).unwrap_or_default();
    let entries = ["capability", "check"]
        .into_iter()
        .filter_map(|key| table.get(key)?.as_array())
        .flatten();
    let programs = entries.filter_map(|entry| entry.get("program")?.as_str());
    let is_outside =
        |program: &&str| program.starts_with('/') || program.contains(':') || !program.contains('/');
    let (outside, inside): (Vec<&str>, Vec<&str>) = programs.partition(is_outside);
    let mut scripts = inside.iter().map(|it| dir.join(it.trim_start_matches("./")));
    if let Some(script) = scripts.find(|it| !archive.platform.starts_with("windows") && has_crlf(it)) {
        return Err(format!(
            "{} cannot start, because it has the line ends of Windows (CRLF); save it with LF",
            script.display()
        ));
    }
    if let Some(name) = outside
        .iter()
        .find(|name| archive.paths().any(|path| path == **name))
    {
        return Err(format!(
            "{}: a machine looks for the program {name:?} in PATH; for the bundle's file, write \"./{name}\"",
            dir.join(CAPABILITIES_FILE).display()
        ));
    }
    let is_only_absent = |problem: &str| {
        let is_about = |name: &&str| {
            [' ', ':']
                .iter()
                .any(|end| problem.contains(&format!(": program {name}{end}")))
        };
        outside.iter().any(is_about)
    };
    for entry in review(&[dir.join(CAPABILITIES_FILE)]) {
        if entry.capability.is_none() && !is_only_absent(&entry.problem) {
            return Err(entry.problem);
        }
        if let Some(Action::Probe(probe)) = entry.capability.map(|check| check.action)
            && let Some(name) = probe.port_setting()
            && !manifest.settings.0.contains_key(name)
        {
            return Err(format!(
                "{}:{}: the check uses settings.{name}, which [settings] does not declare",
                entry.file.display(),
                entry.line
            ));
        }
    }
    Ok(())
}

/// Whether the file is a script whose first line ends with CRLF. The kernel would take the CR as part of that line.
fn has_crlf(path: &Path) -> bool {
    let mut line = Vec::new();
    let read =
        fs::File::open(path).and_then(|file| BufReader::new(file.take(256)).read_until(b'\n', &mut line));
    read.is_ok() && line.starts_with(b"#!") && line.ends_with(b"\r\n")
}

/// Windows starts a program by its extension, and finds `./tool` as `tool.exe`. This adds executable placeholders under
/// both names.
fn imitate_windows(archive: &Archive, dir: &Path) {
    for file in &archive.files {
        let Some((stem, extension)) = file.path.rsplit_once('.') else {
            continue;
        };
        if ["exe", "com", "bat", "cmd"].contains(&extension.to_ascii_lowercase().as_str()) {
            for path in [dir.join(&file.path), dir.join(stem)] {
                // If this fails, the loader reports the program as missing.
                let _ = fs::remove_file(&path);
                let _ = files::create_new(&path, Mode::Initial(0o755), Folder::Any);
            }
        }
    }
}

#[cfg(target_os = "linux")]
fn tools(text: &str, dir: &Path) -> std::result::Result<(), String> {
    if text.is_empty() {
        return Ok(());
    }
    // Each worker has its own settings, so assume the one that some tools require. The first line is always empty.
    let path = dir.join(TOOLS_FILE);
    fs::write(&path, format!("egress = true{text}")).map_err(|error| error.to_string())?;
    let config = palyra_worker::config::Config::read(&path).map_err(|error| error.message)?;
    for tool in &config.tools {
        if let Some(missing) = tool.own_files().iter().find(|file| !tool.dir.join(file).exists()) {
            return Err(format!(
                "{}: the file {missing:?} of the tool {} is not in the bundle",
                path.display(),
                tool.name
            ));
        }
        let has_link = |file: &&String| {
            Path::new(file)
                .ancestors()
                .any(|it| tool.dir.join(it).is_symlink())
        };
        if let Some(linked) = tool.own_files().iter().find(has_link) {
            return Err(format!(
                "{}: a worker does not follow the link in {linked:?} of the tool {}; name the link's target",
                path.display(),
                tool.name
            ));
        }
    }
    Ok(())
}

/// The loader of tools exists only on Linux.
#[cfg(not(target_os = "linux"))]
fn tools(_: &str, _: &Path) -> std::result::Result<(), String> {
    Ok(())
}
