//! Tests `file.put` on real directories, without a cluster.

use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::process::Command;

use palyra_capability::load;

use super::*;
use crate::jobs::files::Machine;
use crate::jobs::review::review;

fn skip(what: &str) {
    io::Write::write_all(&mut io::stdout(), format!("skipped: {what}\n").as_bytes()).unwrap();
}

/// A machine that lists `exchange` for `file.put`, and has one more entry. `ROOT` stands for its directory.
struct Bench(tempfile::TempDir);

impl Bench {
    fn new(entry: &str) -> Bench {
        let bench = Bench(tempfile::tempdir().unwrap());
        bench.sh("mkdir -p exchange/bin 'exchange/my bin' app data job/in; echo new >job/in/file");
        let text = format!("[[capability]]\nbuiltin = 'file.put'\ndirectories = ['ROOT/exchange']\n{entry}");
        let text = text.replace("ROOT", bench.0.path().to_str().unwrap());
        fs::write(bench.at("caps.toml"), text).unwrap();
        bench
    }

    fn running(script: &str, keys: &str) -> Bench {
        let entry = "[[capability]]\nname = 'a'\neffect = 'once'\nprogram = '/bin/sh'";
        Bench::new(&format!("{entry}\nargs = ['-c', '''{script}''']\n{keys}"))
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn sh(&self, script: &str) -> bool {
        let status = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&self.0)
            .status();
        status.unwrap().success()
    }

    /// Starts as an agent would, and runs one job.
    fn put(&self, path: &str, name: &str) -> io::Result<u64> {
        let options = crate::config::options::Options {
            capabilities: vec![self.at("caps.toml")],
            ..Default::default()
        };
        let entries = load(&options.capabilities).unwrap();
        let machine = Machine {
            data: &self.at("data"),
            owners: &Default::default(),
            options: &options,
            entries: entries.iter().collect(),
        };
        for entry in &entries {
            machine.check(entry).unwrap();
        }
        let programs = Programs::of(&machine);
        let real = self.at("exchange").canonicalize().unwrap();
        let listed = real.clone();
        let input: Input = serde_json::from_value(json!({ "path": path, "name": name })).unwrap();
        let place = input.locate(&[Directory { listed, real }], true)?;
        put(&self.at("job"), &place, &programs)
    }

    fn refuses(&self, path: &str) -> bool {
        let refusal = self.put(path, "").err().map(|error| error.to_string());
        refusal
            .inspect(|message| assert!(message.contains("a may load"), "{message}"))
            .is_some()
    }

    fn problem(&self) -> String {
        review(&[self.at("caps.toml")]).remove(0).problem
    }
}

#[test]
fn copy_cannot_write_what_an_entry_mentions() {
    let mcp = "[[mcp]]\nname = 'a'\ncommand = 'absent'\nworking_dir = 'exchange/bin'";
    let others = [
        Bench::new(mcp),
        Bench::running("sh ../exchange/bin/r.sh", "working_dir = 'data'"),
        Bench::running("true", "working_dir = 'exchange/bin'"),
    ];
    let scripts = [
        "timeout 10 sh ROOT/exchange/bin/r.sh;true",
        "tool --plugins=ROOT/exchange/bin",
        "perl -IROOT/exchange/bin",
        "PYTHONPATH=/opt:ROOT/exchange/bin python3",
        "cd ROOT && sh exchange/bin/r.sh",
        "D=ROOT; sh \"${D}\"/exchange/bin/r.sh",
        "sh ROOT/ex*/bin/*.sh",
        "sh ROOT/$1/bin/r.sh",
        "sh ROOT/app/link",
    ];
    let benches = scripts.map(|script| (script, Bench::running(script, "")));
    for (case, bench) in benches
        .into_iter()
        .chain(others.map(|bench| ("working_dir", bench)))
    {
        symlink("../exchange/bin/r.sh", bench.at("app/link")).unwrap();
        assert!(
            bench.refuses("bin/r.sh") && bench.refuses("bin/neighbour"),
            "{case}"
        );
        assert!(!bench.refuses("notes.txt"), "{case}");
        assert!(bench.problem().contains("a may load code"), "{case}");
    }
    for script in ["sh \"ROOT/exchange/my bin/r\" x", "sh ROOT/exchange/my\\ bin/r x"] {
        assert!(Bench::running(script, "").refuses("my bin/r"), "{script}");
    }
}

#[test]
fn copy_cannot_write_into_a_directory_of_the_environment() {
    let bench = Bench::running("true", "env = ['CARGO_MANIFEST_DIR']");
    let entries = load(&[bench.at("caps.toml")]).unwrap();
    let programs = Programs::of(&Machine {
        data: &bench.at("data"),
        owners: &Default::default(),
        options: &Default::default(),
        entries: entries.iter().collect(),
    });
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).canonicalize().unwrap();
    assert!(programs.forbid(&dir, &dir.join("new")).is_some());
}

#[test]
fn copy_writes_data_but_no_modules() {
    let marked = Bench::running(
        "cat ROOT/exchange/p.json",
        "data_paths = ['ROOT/exchange/p.json']",
    );
    assert!(!marked.refuses("p.json") && !marked.refuses("other.py") && marked.problem().is_empty());
    let inside = Bench::running("cat p.json", "working_dir = 'exchange'\ndata_paths = ['p.json']");
    assert!(!inside.refuses("p.json") && inside.refuses("argparse.py"));
    let above = Bench::running("python3 ROOT/main.py", "");
    assert!(!above.refuses("p.json") && above.refuses("util.py") && above.problem().is_empty());
    let linked = Bench::running("sh ROOT/app/main", "");
    symlink("../exchange/util", linked.at("app/util")).unwrap();
    assert!(!linked.refuses("p.json") && linked.refuses("util"));
}

#[test]
fn new_file_is_no_more_readable_than_its_source() {
    let bench = Bench::new("");
    for (bits, name) in [(0o600, "a"), (0o640, "b"), (0o604, "c"), (0o755, "d")] {
        let source = File::create(bench.at(name)).unwrap();
        source.set_permissions(fs::Permissions::from_mode(bits)).unwrap();
        let sent = name_with_mode(name, mode_of_copy(&source).unwrap());
        // Agents of 0.3 take the name apart in this way.
        assert_eq!(names(Path::new(&sent)).unwrap(), [name]);
        bench.put("", &sent).unwrap();
        let usual = File::create(bench.at("usual"))
            .unwrap()
            .metadata()
            .unwrap()
            .mode();
        let expected = if name == "d" { 0o644 & usual } else { 0o600 };
        assert_eq!(
            bench.at("exchange").join(name).metadata().unwrap().mode() & 0o777,
            expected
        );
    }
}

#[test]
#[cfg(target_os = "linux")]
fn replaced_file_keeps_its_owner_and_acl_or_stays() {
    use rustix::fs::{XattrFlags, getxattr, setxattr};
    let bench = Bench::new("");
    let prepare = "cd exchange; echo old | tee plain acl >theirs; chmod 640 plain; chmod 666 theirs; \
        chown 33:34 plain acl theirs; chmod 777 . .. ../job";
    // The kernel's form of `u::rw,u:35:rw,g::-,m::rw,o::-`.
    let acl = [2, 0x6_0001, !0, 0x6_0002, 35, 4, !0, 0x6_0010, !0, 0x20, !0].map(u32::to_le_bytes);
    let set = |path, name| setxattr(bench.at(path), name, acl.as_flattened(), XattrFlags::empty()).is_ok();
    let access = "system.posix_acl_access";
    let default = "system.posix_acl_default";
    if !(bench.sh(prepare)
        && set("exchange/acl", access)
        && set("exchange/acl", "user.a")
        && set("exchange", default))
    {
        return skip("keeping an owner and an ACL needs root and a file system with ACLs");
    }
    for name in ["plain", "acl"] {
        let path = bench.at("exchange").join(name);
        let describe = || {
            let found = path.metadata().unwrap();
            let attributes = [access, "user.a"].map(|attribute| getxattr(&path, attribute, &mut [0; 64][..]));
            (found.uid(), found.gid(), found.mode(), attributes)
        };
        let before = describe();
        bench.put(name, "").unwrap();
        assert_eq!(
            (describe(), fs::read(&path).unwrap()),
            (before, b"new\n".to_vec())
        );
    }
    assert_eq!(
        mode_of_copy(&File::open(bench.at("exchange/acl")).unwrap()).unwrap(),
        0o600
    );
    // This changes only the current thread, which loses the right to change owners.
    nix::unistd::setfsuid(37.into());
    let refusal = bench.put("theirs", "");
    nix::unistd::setfsuid(0.into());
    assert!(
        refusal
            .unwrap_err()
            .to_string()
            .contains("cannot set the owner 33:34")
    );
    assert!(bench.sh("cd exchange; grep -q old theirs; test ! -e .palyra-job.part"));
}

#[test]
#[cfg(target_os = "linux")]
fn file_with_a_wrong_size_is_read_to_its_end() {
    for path in ["/proc/version", "/sys/devices/system/cpu/online"] {
        let Ok(bytes) = fs::read(path) else {
            skip(&format!("{path} is not on this machine"));
            continue;
        };
        let source = Source::file(COPIED, File::open(path).unwrap()).unwrap();
        assert_eq!(source.size(), bytes.len() as u64, "{path}");
    }
}
