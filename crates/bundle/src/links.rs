//! The rule for symbolic links ([`refused`]). Packing applies it to a directory, and parsing to every manifest.
//!
//! Invariant: each step of an accepted link is spelt exactly as a path that the manifest lists. No two such paths
//! differ only in letter case, so every file system takes the same steps. Files that a program adds cannot change them.

use std::collections::{BTreeMap, BTreeSet};

use crate::Archive;

/// The most links in one chain. macOS follows no more.
const CHAIN_MAX: usize = 32;
/// The most path components in one chain. It bounds the work for a manifest whose signatures are not yet checked.
const STEPS_MAX: usize = 256;

/// Returns the directories of an archive, each after its parent. The first is the root, `""`.
pub(crate) fn directories(archive: &Archive) -> BTreeSet<&str> {
    let parents = archive
        .paths()
        .flat_map(|path| path.match_indices('/').map(|(at, _)| &path[..at]));
    parents.chain([""]).collect()
}

/// Describes each link that does not lead to a file or directory of the archive, whose paths must be checked already.
pub(crate) fn refused(archive: &Archive) -> Vec<String> {
    let directories = directories(archive);
    let paths = archive.paths().collect::<BTreeSet<_>>();
    let targets: BTreeMap<&str, &str> = archive
        .links
        .iter()
        .map(|link| (&*link.path, &*link.target))
        .collect();
    let describe = |(path, target): (&&str, &&str)| {
        let why = match archive.platform.starts_with("windows") {
            true => "is for Windows, where a bundle cannot have links",
            false => follow(path, &directories, &paths, &targets).err()?,
        };
        Some(format!("{path:?} -> {target:?} {why}"))
    };
    targets.iter().filter_map(describe).collect()
}

/// Resolves a link as the kernel does: `..` after a link starts from the link's target. `targets` has the target of
/// each link. The error says why the link is refused.
fn follow(
    link: &str,
    directories: &BTreeSet<&str>,
    paths: &BTreeSet<&str>,
    targets: &BTreeMap<&str, &str>,
) -> Result<(), &'static str> {
    let mut at = String::new();
    let mut chain = 0;
    let mut rest: Vec<&str> = link.rsplit('/').collect();
    for _ in 0..STEPS_MAX {
        let Some(part) = rest.pop() else { return Ok(()) };
        match part {
            _ if !directories.contains(&*at) => return Err("leads through a file"),
            "" | "." => {}
            ".." if at.is_empty() => return Err("leaves the bundle"),
            ".." => at.truncate(at.rfind('/').unwrap_or(0)),
            _ => {
                let next = format!("{at}{}{part}", if at.is_empty() { "" } else { "/" });
                match targets.get(&*next) {
                    Some(target) if target.starts_with('/') => return Err("leads to an absolute path"),
                    Some(target) if chain == CHAIN_MAX || !(1..=255).contains(&target.len()) => break,
                    Some(target) => {
                        chain += 1;
                        rest.extend(target.rsplit('/'));
                    }
                    None if paths.contains(&*next) || directories.contains(&*next) => at = next,
                    None => return Err("leads to nothing that the bundle contains"),
                }
            }
        }
    }
    Err("is a loop or too long")
}
