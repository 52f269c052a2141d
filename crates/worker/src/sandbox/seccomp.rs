//! The seccomp filter: a deny list of system calls that tools do not need and that expose much kernel code.
//!
//! Invariant: a denied call returns `EPERM` or `ENOSYS` and never kills the process, so that a program which probes for
//! a feature can fall back.

/// Installs the filter for the calling thread, and for every thread and process that it starts afterwards.
///
/// Errors: the kernel has no seccomp filters, or there is no filter for this architecture.
pub(crate) fn install() -> Result<(), String> {
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    return filter::install().map_err(|error| error.to_string());
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    Err(format!("there is no filter for {}", std::env::consts::ARCH))
}

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod filter {
    use std::collections::BTreeMap;

    use nix::libc;
    use seccompiler::{
        BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
        SeccompFilter, SeccompRule, TargetArch, sock_filter,
    };

    /// The architecture, and the value by which the kernel names it to a filter (`AUDIT_ARCH_*`).
    #[cfg(target_arch = "x86_64")]
    const ARCH: (TargetArch, u32) = (TargetArch::x86_64, 0xC000_003E);
    #[cfg(target_arch = "aarch64")]
    const ARCH: (TargetArch, u32) = (TargetArch::aarch64, 0xC000_00B7);

    /// x32 calls have the architecture of x86-64 and numbers from here on, so the deny list would miss them.
    const X32: u32 = 0x4000_0000;
    /// Numbers that `libc` lacks on some targets.
    const OPEN_TREE_ATTR: i64 = 467;
    const KEXEC_FILE_LOAD: i64 = if cfg!(target_arch = "x86_64") { 320 } else { 294 };

    /// The calls that fail with `EPERM`, whatever their arguments.
    const DENIED: &[i64] = &[
        // Namespaces and mounts.
        libc::SYS_setns,
        libc::SYS_mount,
        libc::SYS_umount2,
        libc::SYS_pivot_root,
        libc::SYS_chroot,
        libc::SYS_open_tree,
        OPEN_TREE_ATTR,
        libc::SYS_move_mount,
        libc::SYS_fsopen,
        libc::SYS_fsconfig,
        libc::SYS_fsmount,
        libc::SYS_fspick,
        libc::SYS_mount_setattr,
        libc::SYS_open_by_handle_at,
        // Other processes' memory and descriptors.
        libc::SYS_ptrace,
        libc::SYS_process_vm_readv,
        libc::SYS_process_vm_writev,
        libc::SYS_process_madvise,
        libc::SYS_pidfd_getfd,
        libc::SYS_kcmp,
        // Large kernel interfaces that exploits often use.
        libc::SYS_bpf,
        libc::SYS_perf_event_open,
        libc::SYS_io_uring_setup,
        libc::SYS_io_uring_enter,
        libc::SYS_io_uring_register,
        libc::SYS_userfaultfd,
        libc::SYS_fanotify_init,
        // Keyrings, which namespaces do not separate.
        libc::SYS_add_key,
        libc::SYS_request_key,
        libc::SYS_keyctl,
        // Administration of the machine.
        libc::SYS_init_module,
        libc::SYS_finit_module,
        libc::SYS_delete_module,
        libc::SYS_kexec_load,
        KEXEC_FILE_LOAD,
        libc::SYS_reboot,
        libc::SYS_swapon,
        libc::SYS_swapoff,
        libc::SYS_acct,
        libc::SYS_quotactl,
        libc::SYS_quotactl_fd,
        libc::SYS_syslog,
        libc::SYS_settimeofday,
        libc::SYS_clock_settime,
        libc::SYS_vhangup,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_iopl,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_ioperm,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_modify_ldt,
    ];
    /// The flags of `clone` and `unshare` that create a namespace.
    const NAMESPACES: [i32; 7] = [
        libc::CLONE_NEWNS,
        libc::CLONE_NEWCGROUP,
        libc::CLONE_NEWUTS,
        libc::CLONE_NEWIPC,
        libc::CLONE_NEWUSER,
        libc::CLONE_NEWPID,
        libc::CLONE_NEWNET,
    ];
    /// A flag of `unshare` only. In `clone`, this bit belongs to the exit signal.
    const CLONE_NEWTIME: i32 = 0x80;
    /// The requests `TIOCSTI` and `TIOCLINUX`, which can type into a terminal.
    const TERMINAL_INPUT: [i32; 2] = [0x5412, 0x541C];
    /// The allowed socket families. The C library uses netlink to list the machine's addresses.
    const FAMILIES: [i32; 4] = [libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK];

    pub(super) fn install() -> seccompiler::Result<()> {
        let mut program = unsupported();
        program.extend(denied()?);
        seccompiler::apply_filter(&program)
    }

    /// The start of the program, which returns `ENOSYS` for foreign architectures, x32 and `clone3`. It is written as
    /// instructions, because `seccompiler` kills on a foreign architecture and cannot compare a call's number by size.
    ///
    /// A filter cannot read the flags of `clone3`, which are in memory. After `ENOSYS`, C libraries use `clone`.
    fn unsupported() -> BpfProgram {
        // The offsets of the fields in `struct seccomp_data`.
        const NUMBER: u32 = 0;
        const ARCHITECTURE: u32 = 4;
        // `jt` and `jf` are the numbers of instructions to skip if a comparison is true and false.
        let op = |code: u32, k: u32, jt: u8, jf: u8| {
            let code = code as u16;
            sock_filter { code, jt, jf, k }
        };
        let load = |offset| op(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0, 0);
        let enosys = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
        vec![
            load(ARCHITECTURE),
            op(libc::BPF_JMP | libc::BPF_JEQ, ARCH.1, 0, 3),
            load(NUMBER),
            op(libc::BPF_JMP | libc::BPF_JGE, X32, 1, 0),
            op(libc::BPF_JMP | libc::BPF_JEQ, libc::SYS_clone3 as u32, 0, 1),
            op(libc::BPF_RET, enosys.into(), 0, 0),
        ]
    }

    /// The rest of the program, which returns `EPERM`. A call is denied if all conditions of any of its rules hold.
    fn denied() -> Result<BpfProgram, BackendError> {
        // Compare only the low 32 bits, as the kernel does. Otherwise a high bit would hide a denied value.
        let argument = |index: u8, operator: SeccompCmpOp, value: i32| {
            let value = value.cast_unsigned().into();
            SeccompCondition::new(index, SeccompCmpArgLen::Dword, operator, value)
        };
        let has_flag = |flag: i32| {
            let mask = SeccompCmpOp::MaskedEq(flag.cast_unsigned().into());
            SeccompRule::new(vec![argument(0, mask, flag)?])
        };
        let mut rules: BTreeMap<i64, Vec<SeccompRule>> =
            DENIED.iter().map(|call| (*call, Vec::new())).collect();
        let mut deny = |call: i64, rule: SeccompRule| rules.entry(call).or_default().push(rule);
        for flag in NAMESPACES {
            deny(libc::SYS_clone, has_flag(flag)?);
            deny(libc::SYS_unshare, has_flag(flag)?);
        }
        deny(libc::SYS_unshare, has_flag(CLONE_NEWTIME)?);
        for request in TERMINAL_INPUT {
            let is_request = argument(1, SeccompCmpOp::Eq, request)?;
            deny(libc::SYS_ioctl, SeccompRule::new(vec![is_request])?);
        }
        let mut other_family = Vec::new();
        for family in FAMILIES {
            other_family.push(argument(0, SeccompCmpOp::Ne, family)?);
        }
        deny(libc::SYS_socket, SeccompRule::new(other_family.clone())?);
        deny(libc::SYS_socketpair, SeccompRule::new(other_family)?);
        let eperm = SeccompAction::Errno(libc::EPERM.cast_unsigned());
        SeccompFilter::new(rules, SeccompAction::Allow, eperm, ARCH.0)?.try_into()
    }
}
