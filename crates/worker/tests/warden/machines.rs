//! Tests the sandbox on differing hosts: a strict umask, a single user, `noexec` mounts, symlinked configuration.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;

use nix::sys::stat::{Mode, umask};
use palyra_worker::warden::spec::Arg;
use palyra_worker::warden::supervise::try_out;

use crate::kit::{Lease, bounds, program};

pub(crate) const TESTS: &[crate::Test] = tests![
    sandbox_works_under_strict_umask,
    tool_can_open_standard_streams_by_path,
    tool_user_has_passwd_entry,
    sandbox_works_with_single_mapped_user,
    sandbox_works_on_noexec_mount,
    symlinked_host_file_is_readable,
    self_test_does_not_start_tool,
    large_address_reservation_works_without_cgroups,
];

/// Restores the process's umask on drop.
struct Masked(Mode);

impl Drop for Masked {
    fn drop(&mut self) {
        umask(self.0);
    }
}

fn sandbox_works_under_strict_umask() {
    for mask in [0o027, 0o077] {
        let _masked = Masked(umask(Mode::from_bits_truncate(mask)));
        let space = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(space.path().join("a/b")).unwrap();
        for open in ["", "a", "a/b"] {
            std::fs::set_permissions(space.path().join(open), std::fs::Permissions::from_mode(0o777))
                .unwrap();
        }
        let mut lease =
            Lease::new("#!/bin/sh\necho x > out/x && echo x > $PALYRA_WORKSPACE/a/b/x && echo done\n");
        lease.spec.argv = vec![Arg::Tool("tool.sh".to_owned())];
        lease.spec.workspace = Some(space.path().to_owned());
        lease.spec.allowed = vec!["a/b".into()];
        assert_eq!(lease.said(), "done\n", "{mask:o}: {}", lease.words());
    }
}

/// Runs a test as root in a single-user namespace, with its directories on a tmpfs mounted with `options`.
fn with_one_user(test: &str, options: &str) {
    let folder = tempfile::tempdir().unwrap();
    // The mount belongs to an outer user namespace, so its flags are locked inside the sandbox.
    let script = format!(
        "mount -t tmpfs -o {options} none {0} && TMPDIR={0} exec unshare --user --map-root-user {1} {test}",
        folder.path().display(),
        std::env::current_exe().unwrap().display()
    );
    let said = Command::new("unshare")
        .args(["--user", "--map-root-user", "--mount", "sh", "-c", &script])
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&said.stdout);
    let all = format!("{text}\n{}", String::from_utf8_lossy(&said.stderr));
    assert!(said.status.success() && text.contains("1 passed"), "{all}");
}

fn tool_can_open_standard_streams_by_path() {
    let script = "cat /dev/stdin >/dev/stdout; cat /dev/fd/0 | tee /dev/stderr; \
                  echo x 2>/dev/null >>/dev/stdin || echo sealed";
    let mut lease = Lease::new(script);
    assert_eq!(
        lease.said(),
        "{\"answer\": 42}{\"answer\": 42}sealed\n",
        "{}",
        lease.words()
    );
    assert!(lease.words().contains("answer"), "{}", lease.words());
}

fn tool_user_has_passwd_entry() {
    let mut lease = Lease::new("whoami; id -gn; id -un 0");
    let name = if lease.spec.uid.is_some() { "tool" } else { "root" };
    assert_eq!(
        lease.said(),
        format!("{name}\n{name}\nroot\n"),
        "{}",
        lease.words()
    );
}

fn sandbox_works_with_single_mapped_user() {
    with_one_user("tool_can_open_standard_streams_by_path", "rw");
    with_one_user("tool_reads_parameters_and_returns_result", "rw");
}

fn sandbox_works_on_noexec_mount() {
    with_one_user("tool_reads_parameters_and_returns_result", "noexec,nosuid,nodev");
}

fn symlinked_host_file_is_readable() {
    let outside = tempfile::tempdir().unwrap();
    std::fs::set_permissions(outside.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let at = |name: &str| -> PathBuf { outside.path().join(name) };
    std::fs::write(at("resolv.conf"), "nameserver 192.0.2.1\n").unwrap();
    symlink("resolv.conf", at("between")).unwrap();
    symlink("between", at("link")).unwrap();
    let script = format!(
        "cat {}; cat {} 2>/dev/null; echo done",
        at("link").display(),
        at("resolv.conf").display()
    );
    for without in [&[][..], &["mountns"][..]] {
        let mut lease = Lease::new(&script);
        lease.spec.read = vec![at("link")];
        if !without.is_empty() {
            lease = lease.without(without);
        }
        let said = lease.said();
        assert!(
            said.starts_with("nameserver 192.0.2.1\n") && said.ends_with("done\n"),
            "{said} {}",
            lease.words()
        );
    }
}

fn large_address_reservation_works_without_cgroups() {
    for program in ["ulimit -v", "/usr/bin/java -version", "/usr/bin/node --version"] {
        let path = program.split(' ').next().unwrap();
        if path.starts_with('/') && !std::path::Path::new(path).exists() {
            println!("skipped: {path} is not on this machine");
            continue;
        }
        let mut bounds = bounds();
        bounds.memory_bytes = 512 << 20;
        let mut lease = Lease::with(&format!("{program} && ulimit -d"), bounds);
        lease.spec.cgroups.retain(|part| part != "cgroup:memory");
        let said = lease.said();
        assert!(said.ends_with("524288\n"), "{program}: {said} {}", lease.words());
        assert!(path.starts_with('/') || said.starts_with("unlimited"), "{said}");
    }
}

fn self_test_does_not_start_tool() {
    let mut lease = Lease::new("#!/bin/sh\necho ran > out/ran\n");
    lease.spec.argv = vec![Arg::Tool("tool.sh".to_owned())];
    lease.spec.trial = true;
    assert_eq!(try_out(&program(), &lease.spec).unwrap(), Ok(()));
    assert!(!lease.out("ran").exists());
    for (text, named) in [
        (
            "#!/usr/bin/no-such-interpreter -x\n",
            "\"/usr/bin/no-such-interpreter\"",
        ),
        ("#!/bin/sh\r\necho 1\r\n", "\"/bin/sh\\r\""),
    ] {
        let mut lease = Lease::new(text);
        lease.spec.argv = vec![Arg::Tool("tool.sh".to_owned())];
        lease.spec.trial = true;
        let why = try_out(&program(), &lease.spec).unwrap().unwrap_err();
        assert!(why.contains(named), "{why}");
    }
    lease.spec.require = vec!["magic".to_owned()];
    let why = try_out(&program(), &lease.spec).unwrap().unwrap_err();
    assert!(why.contains("magic"), "{why}");
}
