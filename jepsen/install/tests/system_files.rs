//! Halts a change of system files after 0, 1, 2, ... requests to the disk, with a kill and with power cuts. Afterwards:
//!
//! 1. Each path has its old or its new file, whole.
//! 2. The machine can go to either version, as after a trial that is repeated or undone, and reloads what has changed.
//! 3. A removal leaves exactly the originals.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;

use palyra_jepsen_faultfs::Fault;
use palyra_runner::ledger::{Entry, Ledger, Properties, Record, Wanted};

use crate::crashes::{LOSE_ALL, endings};
use crate::mounted::Mounted;

const ORIGINALS: [&str; 2] = ["/etc/hosts", "/etc/motd"];
/// The paths of each version. Version 0 is the machine without the bundle.
const VERSIONS: [&[&str]; 3] = [&[], &["/etc/hosts", "/etc/new/one"], &["/etc/hosts", "/etc/motd"]];

/// Several pages, so that a power cut can keep some of them.
fn contents(version: usize) -> Vec<u8> {
    version.to_string().repeat(10_000).into_bytes()
}

fn expected(version: usize) -> BTreeMap<String, Vec<u8>> {
    let originals = ORIGINALS.map(|path| (path.to_owned(), contents(0)));
    let own = VERSIONS[version]
        .iter()
        .map(|path| ((*path).to_owned(), contents(version)));
    originals.into_iter().chain(own).collect()
}

/// The files below `path`. An empty directory counts as an empty file.
fn found(root: &Path, path: &str) -> BTreeMap<String, Vec<u8>> {
    let location = root.join(&path[1..]);
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(&location).into_iter().flatten() {
        all.extend(found(
            root,
            &format!("{path}/{}", entry.as_ref().unwrap().file_name().display()),
        ));
    }
    if all.is_empty() {
        all.insert(path.to_owned(), fs::read(location).unwrap_or_default());
    }
    all
}

/// Makes the change as the runner does, and returns whether it has reloaded the unit.
fn change(ledger: &Ledger, version: usize) -> Result<bool, String> {
    let wanted = VERSIONS[version].iter().map(|path| Wanted {
        path: (*path).to_owned(),
        entry: Entry {
            properties: Properties {
                uid: 0,
                gid: 0,
                mode: 0o644,
                is_link: false,
            },
            bytes: contents(version),
        },
        units: vec!["reader.service".to_owned()],
    });
    let is_dropped = |path: &str| !VERSIONS[version].contains(&path);
    let record = ledger.change("base", &Vec::from_iter(wanted), &is_dropped, &|_| true)?;
    Ok(!record.to_reload.is_empty())
}

fn prepare(ledger: &Ledger, version: usize) {
    let _ = fs::remove_dir_all(&ledger.root);
    fs::create_dir_all(ledger.root.join("etc")).unwrap();
    for path in ORIGINALS.map(|path| ledger.root.join(&path[1..])) {
        fs::write(&path, contents(0)).unwrap();
        path.ancestors()
            .take(4)
            .for_each(|each| File::open(each).unwrap().sync_all().unwrap());
    }
    change(ledger, version).unwrap();
    let mut record: Record = ledger.record("base").unwrap();
    record.to_reload.clear();
    ledger.save("base", &record).unwrap();
}

fn interrupt_everywhere(old: usize, new: usize) {
    let Some(mounted) = Mounted::new() else { return };
    let disk = &mounted.handle;
    let root = mounted.path().join("root");
    let ledger = Ledger {
        dir: root.join(".files"),
        spares: root.clone(),
        root: root.clone(),
    };
    let mut mixed = 0;
    for point in 0.. {
        let mut was_halted = false;
        for (ending, next) in endings(point)
            .into_iter()
            .flat_map(|ending| [(ending, old), (ending, new)])
        {
            let case = format!("{old} to {new} halted after {point} requests, then {ending:?} and {next}");
            prepare(&ledger, old);
            let halt = disk.inject(Fault::halt_after(point));
            let _ = change(&ledger, new);
            was_halted = disk.hits(halt) > point;
            disk.clear(halt);
            if let Some(loss) = &ending {
                disk.power_loss(loss);
            }

            let present = found(&root, "/etc");
            let mut versions = Vec::new();
            for path in VERSIONS.concat() {
                let has = |version: &usize| expected(*version).get(path) == present.get(path);
                versions.push(
                    [old, new]
                        .into_iter()
                        .find(has)
                        .unwrap_or_else(|| panic!("{case}: {path} is torn")),
                );
            }
            let has_changed = versions.contains(&new);
            if has_changed && present != expected(new) {
                mixed += 1;
            }

            let has_reloaded = change(&ledger, next).unwrap_or_else(|why| panic!("{case}: {why}"));
            assert!(
                has_reloaded || (!has_changed && next == old),
                "{case}: the unit was not reloaded"
            );
            disk.power_loss(&LOSE_ALL);
            assert!(
                found(&root, "/etc") == expected(next),
                "{case}: {:?}",
                found(&root, "/etc").keys()
            );
            change(&ledger, 0).unwrap_or_else(|why| panic!("{case}, and the removal: {why}"));
            assert!(
                found(&root, "/etc") == expected(0),
                "{case}: the originals are not back"
            );
        }
        if !was_halted {
            println!("{old} to {new}: {point} points; {mixed} endings between two files");
            break;
        }
    }
    assert!(mixed > 0, "too little was tested");
}

#[test]
fn first_installation() {
    interrupt_everywhere(0, 1);
}

#[test]
fn version_that_takes_one_path_and_drops_another() {
    interrupt_everywhere(1, 2);
}

#[test]
fn removal() {
    interrupt_everywhere(2, 0);
}
