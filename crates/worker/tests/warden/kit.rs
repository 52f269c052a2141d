//! A test lease whose tool is a shell script, and helpers to run and inspect it.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use palyra_worker::Resources;
use palyra_worker::may_become;
use palyra_worker::warden::execute::{Control, Execution, Exit, execute};
use palyra_worker::warden::spec::{Arg, Bounds, Spec, Term, ahead_ms, boot_ms};
use palyra_worker::warden::supervise::Program;
use tokio::sync::{Notify, watch};

/// A lease duration in milliseconds that is longer than any test.
pub(crate) const LONG: u64 = 60_000;

static NEXT: AtomicU32 = AtomicU32::new(0);

pub(crate) struct Lease {
    _dir: tempfile::TempDir,
    pub(crate) resources: Resources,
    pub(crate) spec: Spec,
    pub(crate) stop: watch::Sender<Option<String>>,
    pub(crate) term: watch::Sender<Term>,
    pub(crate) control: Control,
    pub(crate) stderr: Vec<u8>,
}

pub(crate) fn bounds() -> Bounds {
    Bounds {
        memory_bytes: 256 << 20,
        processes: 256,
        disk_bytes: 32 << 20,
        cpu_percent: 200,
        open_files: 256,
        network: false,
    }
}

pub(crate) fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Returns a lease deadline `ms` milliseconds from now, as if a renewal had just been confirmed.
pub(crate) fn term(ms: u64) -> Term {
    Term {
        kill_at_ms: boot_ms() + ms,
        // Tolerate one second of clock drift, because the test machine may be busy.
        ahead_max_ms: ahead_ms() + 1_000,
    }
}

impl Lease {
    /// A lease whose tool is this script.
    pub(crate) fn new(script: &str) -> Self {
        Self::with(script, bounds())
    }

    pub(crate) fn with(script: &str, bounds: Bounds) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let id = format!(
            "TEST{}N{}",
            std::process::id(),
            NEXT.fetch_add(1, Ordering::Relaxed)
        );
        let resources = Resources::make(&dir.path().join("leases"), &id, &bounds).unwrap();
        let tool = resources.tool().join("tool.sh");
        std::fs::write(&tool, script).unwrap();
        std::fs::set_permissions(&tool, std::fs::Permissions::from_mode(0o555)).unwrap();
        let uid = Some(61_184).filter(|uid| may_become(*uid));
        resources.fill(b"{\"answer\": 42}", uid).unwrap();
        let mut spec = Spec {
            lease_id: id,
            term: term(LONG),
            argv: vec![Arg::Plain("/bin/sh".to_owned()), Arg::Tool("tool.sh".to_owned())],
            env: vec![("PATH".to_owned(), "/usr/bin:/bin".to_owned())],
            params: PathBuf::new(),
            tool_dir: PathBuf::new(),
            work_dir: PathBuf::new(),
            root_dir: PathBuf::new(),
            workspace: None,
            allowed: vec!["in".into(), "out".into()],
            read_only: vec![],
            image: None,
            read: vec![],
            bounds,
            cgroup_procs: vec![],
            cgroups: vec![],
            uid,
            require: ["landlock", "pidns", "mountns", "netns"]
                .map(str::to_owned)
                .into(),
            trial: false,
            egress: None,
            port_dir: None,
            without: vec![],
        };
        resources.describe(&mut spec);
        let (stop, stopped) = watch::channel(None);
        let (term, told) = watch::channel(spec.term);
        let control = Control {
            term: told,
            renew: Arc::new(Notify::new()),
            stop: stopped,
            timeout: Duration::from_mins(2),
            grace: Duration::from_millis(300),
            max_result: 256 * 1024,
        };
        Self {
            _dir: dir,
            resources,
            spec,
            stop,
            term,
            control,
            stderr: Vec::new(),
        }
    }

    /// Disables these sandbox features.
    pub(crate) fn without(mut self, parts: &[&str]) -> Self {
        self.spec.without = parts.iter().map(|part| (*part).to_owned()).collect();
        self.spec.require.clear();
        self
    }

    pub(crate) fn ending_in(mut self, ms: u64) -> Self {
        self.spec.term = term(ms);
        self.term.send_replace(self.spec.term);
        self
    }

    pub(crate) fn run(&mut self) -> Execution {
        runtime().block_on(self.go())
    }

    pub(crate) async fn go(&mut self) -> Execution {
        let (stderr, control, program) = (&mut self.stderr, &mut self.control, program());
        let ended = execute(&program, &self.spec, control, |piece| {
            stderr.extend_from_slice(piece)
        });
        ended.await.unwrap()
    }

    /// Runs the tool, asserts that it exited without being killed, and returns its stdout.
    pub(crate) fn said(&mut self) -> String {
        let ended = self.run();
        assert!(matches!(ended.how, Exit::Exited(_)), "{ended:?} {}", self.words());
        assert!(ended.gone, "{ended:?}");
        String::from_utf8_lossy(&ended.stdout).into_owned()
    }

    pub(crate) fn words(&self) -> String {
        String::from_utf8_lossy(&self.stderr).into_owned()
    }

    /// The process ids in the lease's cgroups, if it has any.
    pub(crate) fn members(&self) -> String {
        self.spec.cgroup_procs.iter().map(|path| read(path)).collect()
    }

    pub(crate) fn out(&self, name: &str) -> PathBuf {
        self.resources.work().join("out").join(name)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // Clean up even after a failed test, so that no process is left running.
        let cleaned = self.resources.clean();
        if !std::thread::panicking() {
            cleaned.unwrap();
        }
    }
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

/// The test executable, which also acts as the warden.
pub(crate) fn program() -> Program {
    Program::this()
}

/// Processes of this machine whose command line has this word.
pub(crate) fn processes(word: &str) -> Vec<i32> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").unwrap().filter_map(Result::ok) {
        let pid = entry.file_name().to_str().and_then(|name| name.parse().ok());
        let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        if let Some(pid) = pid
            && String::from_utf8_lossy(&line).contains(word)
        {
            found.push(pid);
        }
    }
    found
}

/// Polls until the condition holds, and panics after a minute.
pub(crate) fn until(what: &str, mut there: impl FnMut() -> bool) {
    let give_up = std::time::Instant::now() + Duration::from_mins(1);
    while !there() {
        assert!(std::time::Instant::now() < give_up, "{what} did not come");
        std::thread::sleep(Duration::from_millis(2));
    }
}

pub(crate) fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}
