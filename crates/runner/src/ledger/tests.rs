//! Tests of the ledger, on a directory that stands for the machine.

use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use super::*;

struct Machine {
    ledger: Ledger,
    _dir: tempfile::TempDir,
}

impl Machine {
    fn new() -> Machine {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("etc")).unwrap();
        let ledger = Ledger {
            dir: dir.path().join(".files"),
            root: dir.path().to_owned(),
            spares: dir.path().to_owned(),
        };
        Machine { ledger, _dir: dir }
    }

    fn at(&self, path: &str) -> PathBuf {
        self.ledger.root.join(&path[1..])
    }

    fn text(&self, path: &str) -> String {
        fs::read_to_string(self.at(path)).unwrap()
    }

    fn wanted(&self, path: &str, text: &str) -> Wanted {
        let own = self.ledger.root.metadata().unwrap();
        let properties = Properties {
            uid: own.uid(),
            gid: own.gid(),
            mode: 0o640,
            is_link: false,
        };
        Wanted {
            path: path.to_owned(),
            entry: Entry {
                properties,
                bytes: text.into(),
            },
            units: vec!["runs.service".to_owned(), "stopped.service".to_owned()],
        }
    }

    fn set(&self, bundle: &str, files: &[(&str, &str)]) -> Result<Record, String> {
        let wanted = Vec::from_iter(files.iter().map(|(path, text)| self.wanted(path, text)));
        let is_dropped = |path: &str| files.iter().all(|(own, _)| *own != path);
        self.ledger
            .change(bundle, &wanted, &is_dropped, &|unit| unit == "runs.service")
    }
}

#[test]
fn original_returns_after_several_versions_and_a_local_edit() {
    let machine = Machine::new();
    fs::write(machine.at("/etc/a"), "original").unwrap();
    fs::set_permissions(machine.at("/etc/a"), fs::Permissions::from_mode(0o604)).unwrap();
    symlink("../run/stub", machine.at("/etc/link")).unwrap();
    let record = machine
        .set(
            "base",
            &[("/etc/a", "1"), ("/etc/link", "1"), ("/etc/new/b/c", "1")],
        )
        .unwrap();
    assert_eq!(Vec::from_iter(record.to_reload), ["runs.service"]);
    assert!(!machine.at("/etc/link").is_symlink());

    fs::write(machine.at("/etc/a"), "edited").unwrap();
    let difference = machine.ledger.difference(&machine.wanted("/etc/a", "1"));
    assert_eq!(difference.unwrap(), "was edited");
    machine.set("base", &[("/etc/a", "2")]).unwrap();
    assert_eq!(machine.text("/etc/a"), "2");
    assert_eq!(
        fs::read_link(machine.at("/etc/link")).unwrap(),
        Path::new("../run/stub")
    );
    assert!(!machine.at("/etc/new").exists());

    machine.set("base", &[]).unwrap();
    assert_eq!(machine.text("/etc/a"), "original");
    assert_eq!(machine.at("/etc/a").metadata().unwrap().mode() & 0o777, 0o604);
}

#[test]
fn undo_reloads_a_unit_that_only_the_failed_version_names() {
    let machine = Machine::new();
    let mut record = machine.set("base", &[("/etc/a", "2")]).unwrap();
    record.to_reload.clear();
    machine.ledger.save("base", &record).unwrap();

    let mut earlier = machine.wanted("/etc/a", "1");
    earlier.units.clear();
    let record = machine
        .ledger
        .change("base", &[earlier], &|_| false, &|_| true)
        .unwrap();
    assert_eq!(Vec::from_iter(record.to_reload), ["runs.service"]);
    assert!(record.running.is_empty());
}

#[test]
fn nothing_is_written_unless_every_path_can_be() {
    let machine = Machine::new();
    machine.set("other", &[("/etc/taken", "other")]).unwrap();
    fs::create_dir_all(machine.at("/home/user")).unwrap();
    symlink("../../etc", machine.at("/home/user/.ssh")).unwrap();
    for (path, cause) in [
        ("/etc/taken", "the bundle other owns /etc/taken"),
        ("/etc/taken/below", "the bundle other owns /etc/taken"),
        ("/home/user/.ssh/key", "/home/user/.ssh is a link"),
        ("/home/user", "not a regular file"),
    ] {
        let error = machine
            .set("base", &[("/etc/first", "1"), (path, "1")])
            .unwrap_err();
        assert!(error.contains(cause), "{error}");
        assert_eq!(fs::read_dir(machine.at("/etc")).unwrap().count(), 1);
        assert_eq!(machine.ledger.record("base").unwrap(), Record::default());
    }
}

#[test]
fn full_disk_allows_a_rehearsal_only_if_the_spares_cover_both_ways() {
    let machine = Machine::new();
    let on_full_disk = |bundle| machine.ledger.check_way_back(bundle, &|_| true);
    machine.set("small", &[("/etc/small", "1")]).unwrap();
    assert!(on_full_disk("small").unwrap_err().contains("too full"));
    Reserve::of(&machine.ledger.spares).fill().unwrap();
    assert_eq!(on_full_disk("small"), Ok(()));

    machine.set("nested", &[("/etc/new/file", "1")]).unwrap();
    let paths = Vec::from_iter((0..7).map(|number| format!("/etc/large-{number}")));
    let files = Vec::from_iter(paths.iter().map(|path| (path.as_str(), "1")));
    machine.set("large", &files).unwrap();
    for bundle in ["nested", "large"] {
        assert!(on_full_disk(bundle).is_err(), "{bundle}");
        assert_eq!(machine.ledger.check_way_back(bundle, &|_| false), Ok(()));
    }
}

#[test]
fn record_keeps_its_format() {
    let text = include_str!("../../tests/golden/system-files.json");
    let record: Record = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string_pretty(&record).unwrap(), text.trim_end());
}
