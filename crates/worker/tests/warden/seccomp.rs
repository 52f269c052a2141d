//! Tests the seccomp filter. Each probe has invalid or harmless arguments, so only its error number matters.

use std::path::Path;

use nix::libc;

use crate::kit::Lease;

pub(crate) const TESTS: &[crate::Test] = tests![
    seccomp_denies_listed_calls_without_killing,
    seccomp_leaves_threads_processes_and_sockets_working,
    seccomp_can_be_required,
];

fn python(code: &str) -> Option<Lease> {
    if !Path::new("/usr/bin/python3").exists() {
        println!("skipped: seccomp: there is no /usr/bin/python3");
        return None;
    }
    Some(Lease::new(&format!("exec python3 - <<'END'\n{code}\nEND\n")))
}

fn seccomp_denies_listed_calls_without_killing() {
    let (eperm, enosys) = (libc::EPERM, libc::ENOSYS);
    let new_user = i64::from(libc::CLONE_NEWUSER);
    let probes: &[(&str, i64, [i64; 2], i32)] = &[
        // The second flag makes these two calls invalid.
        (
            "clone",
            libc::SYS_clone,
            [new_user | i64::from(libc::CLONE_FS), 0],
            eperm,
        ),
        ("unshare", libc::SYS_unshare, [new_user | 1, 0], eperm),
        ("clone3", libc::SYS_clone3, [0, 0], enosys),
        ("setns", libc::SYS_setns, [-1, 0], eperm),
        ("mount", libc::SYS_mount, [0, 0], eperm),
        ("ptrace", libc::SYS_ptrace, [3, -1], eperm),
        ("process_vm_readv", libc::SYS_process_vm_readv, [-1, 0], eperm),
        ("bpf", libc::SYS_bpf, [-1, 0], eperm),
        ("perf_event_open", libc::SYS_perf_event_open, [0, 0], eperm),
        ("io_uring_setup", libc::SYS_io_uring_setup, [0, 0], eperm),
        ("userfaultfd", libc::SYS_userfaultfd, [-1, 0], eperm),
        ("keyctl", libc::SYS_keyctl, [-1, 0], eperm),
        ("TIOCSTI", libc::SYS_ioctl, [-1, 0x5412], eperm),
        (
            "TIOCSTI with high bits",
            libc::SYS_ioctl,
            [-1, 1 << 32 | 0x5412],
            eperm,
        ),
        ("AF_VSOCK", libc::SYS_socket, [libc::AF_VSOCK.into(), -1], eperm),
        ("AF_ALG", libc::SYS_socketpair, [libc::AF_ALG.into(), -1], eperm),
        ("x32", 0x4000_0000 | libc::SYS_getpid, [0, 0], enosys),
        ("another ioctl", libc::SYS_ioctl, [-1, 0x5413], libc::EBADF),
        (
            "another family",
            libc::SYS_socket,
            [libc::AF_INET.into(), -1],
            libc::EINVAL,
        ),
        ("another flag", libc::SYS_unshare, [1, 0], libc::EINVAL),
    ];
    let calls: Vec<[i64; 3]> = probes
        .iter()
        .map(|(_, call, [a, b], _)| [*call, *a, *b])
        .collect();
    let code = format!(
        "import ctypes\nlibc = ctypes.CDLL(None, use_errno=True)\nfor call in {calls:?}:\n    \
         failed = libc.syscall(*map(ctypes.c_long, call + [0] * 4)) < 0\n    print(failed * ctypes.get_errno())"
    );
    let errors = |mut lease: Lease| -> Vec<i32> {
        let said = lease.said();
        assert_eq!(said.lines().count(), probes.len(), "{}", lease.words());
        said.lines().map(|line| line.parse().unwrap()).collect()
    };
    let Some(lease) = python(&code) else { return };
    let filtered = errors(lease);
    for ((name, _, _, expected), error) in probes.iter().zip(&filtered) {
        assert_eq!(error, expected, "{name}");
    }
    let unfiltered = errors(python(&code).unwrap().without(&["seccomp"]));
    assert_ne!(unfiltered, filtered, "the opt-out has no effect");
}

fn seccomp_leaves_threads_processes_and_sockets_working() {
    let code = "import os, socket, subprocess, threading\n\
                thread = threading.Thread(target=subprocess.run, args=[['echo', 'a']])\n\
                thread.start(); thread.join()\n\
                os.waitpid(os.posix_spawn('/bin/echo', ['echo', 'b'], {}), 0)\n\
                socket.socketpair(); socket.socket(); print(socket.if_nameindex()[0][1])";
    if let Some(mut lease) = python(code) {
        assert_eq!(lease.said(), "a\nb\nlo\n", "{}", lease.words());
    }
}

fn seccomp_can_be_required() {
    for (without, part) in [(&[][..], "seccomp"), (&["seccomp"][..], "-seccomp: left out")] {
        let mut lease = Lease::new("echo ran").without(without);
        lease.spec.require = vec!["seccomp".to_owned()];
        let ended = lease.run();
        assert!(ended.sandbox.iter().any(|held| held == part), "{ended:?}");
        assert_eq!(ended.stdout == b"ran\n", without.is_empty(), "{ended:?}");
    }
}
