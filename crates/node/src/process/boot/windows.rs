//! The Windows service `palyra-agent`: installs it, starts and stops it, and is its process.
//!
//! The service's process only supervises. It starts a background agent with the remembered options, as `start` does,
//! and starts it again after a failure or a restart request. The service manager in turn restarts the supervisor.
//!
//! Invariants: the agent dies with the supervisor; the service runs as the system, so it is installed only if no other
//! user can change its program or its data directory.

use std::io;
use std::os::windows::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use palyra_host::error::{Error, Kind, Result};
use palyra_host::sys::acl::{self, Access};
use palyra_host::sys::process::Job;
use palyra_worker::files::open_append;
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::timeout;
use windows_service::service::{
    Service, ServiceAccess, ServiceAction, ServiceActionType, ServiceControl, ServiceControlAccept,
    ServiceErrorControl, ServiceExitCode, ServiceFailureActions, ServiceFailureResetPeriod, ServiceInfo,
    ServiceStartType, ServiceState, ServiceStatus, ServiceType,
};
use windows_service::service_control_handler::{self, ServiceControlHandlerResult};
use windows_service::service_manager::{ServiceManager, ServiceManagerAccess};

use crate::base::sys::{self, DETACHED, SUPERVISED};
use crate::config::options;
use crate::config::run::STOP_WAIT;
use crate::data_dir::DataDir;
use crate::process::service::{self, Installed, RECORD, Removed, Scope, StartConfig, installed};

const NAME: &str = "palyra-agent";
/// Where Windows keeps the service's definition.
const KEY: &str = r"HKLM\SYSTEM\CurrentControlSet\Services\palyra-agent";
/// The first argument of the service's process. The second is the data directory.
const FLAG: &str = "--service";
/// The exit codes after which a restart cannot help, as in the systemd unit.
const FINAL: [i32; 6] = [0, 2, 3, 5, 7, 11];
/// The pause before a failed agent or supervisor is started again.
const BACKOFF: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(100);
/// `ERROR_SERVICE_DOES_NOT_EXIST`.
const NO_SERVICE: i32 = 1060;

/// The data directory, if this process is the service.
static SERVED: OnceLock<PathBuf> = OnceLock::new();

fn cause(error: windows_service::Error) -> io::Error {
    match error {
        windows_service::Error::Winapi(error) => error,
        other => io::Error::other(other),
    }
}

fn failed(action: &str, error: &io::Error) -> Error {
    let next = match error.kind() {
        io::ErrorKind::PermissionDenied => "repeat the command in a terminal that runs as administrator",
        _ => "see its state: sc.exe query palyra-agent",
    };
    let message = format!("cannot {action} the service {NAME}: {error}");
    Error::new(Kind::Precondition, "N1212", message, next)
}

fn manager(access: ServiceManagerAccess) -> io::Result<ServiceManager> {
    ServiceManager::local_computer(None::<&str>, access).map_err(cause)
}

/// Opens the service. `None` if there is none.
fn open() -> io::Result<Option<Service>> {
    let opened = manager(ServiceManagerAccess::CONNECT)?.open_service(NAME, ServiceAccess::ALL_ACCESS);
    match opened.map_err(cause) {
        Err(error) if error.raw_os_error() == Some(NO_SERVICE) => Ok(None),
        opened => opened.map(Some),
    }
}

/// Whether the service's command line ends with this data directory.
fn serves(service: &Service, data: &DataDir) -> io::Result<bool> {
    let line = service.query_config().map_err(cause)?.executable_path;
    let line = line.to_string_lossy();
    let dir = line
        .rsplit_once(&format!(" {FLAG} "))
        .map(|(_, dir)| dir.trim_matches('"'));
    Ok(dir.is_some_and(|dir| Path::new(dir) == data.dir()))
}

/// Opens the service if it was installed for this data directory.
fn open_for(data: &DataDir, action: &str) -> Result<Option<Service>> {
    let own = || match open()? {
        Some(service) if serves(&service, data)? => Ok(Some(service)),
        _ => Ok(None),
    };
    match installed(data)? {
        Some(_) => own().map_err(|error| failed(action, &error)),
        None => Ok(None),
    }
}

/// Installs the service, which starts at boot and runs as the system. Idempotent. Windows has no service for one user,
/// so both scopes mean the same.
///
/// Errors: the caller is no administrator, another user can change the program, or the service has another directory.
pub fn install(config: &StartConfig, _scope: Scope) -> Result<Installed> {
    let data = DataDir::open(&config.data_dir)?;
    let refused = |error| failed("install", &error);
    let manager = manager(ServiceManagerAccess::CREATE_SERVICE).map_err(refused)?;
    check_program(&config.program)?;
    let before = open().map_err(refused)?;
    if let Some(service) = &before
        && !serves(service, &data).map_err(refused)?
    {
        let message = format!("the service {NAME} is installed already, for another data directory");
        let next = "see which: sc.exe qc palyra-agent; then run `palyra node uninstall` for that directory";
        return Err(Error::new(Kind::Conflict, "N0112", message, next));
    }
    let made = Installed {
        path: KEY.into(),
        systemd: false,
        next: "palyra node restart".to_owned(),
    };
    acl::reserve(data.dir()).map_err(|error| Error::io("protect", data.dir(), &error))?;
    options::remember(&data, &config.options)?;
    data.write_json(RECORD, &made, 0o644)?;
    define(&manager, before, config, &data).map_err(|error| refused(cause(error)))?;
    Ok(made)
}

/// Checks what `install` needs from the machine, before a pairing spends its secret.
///
/// Errors: the caller is no administrator, or another user can change this program.
pub fn check_install() -> Result<()> {
    manager(ServiceManagerAccess::CREATE_SERVICE).map_err(|error| failed("install", &error))?;
    check_program(&sys::running_program())
}

fn check_program(program: &Path) -> Result<()> {
    // Anyone who can add files to the program's directory can add a DLL that it loads.
    for path in program.ancestors().take(2) {
        let found = acl::stranger(path, Access::Change);
        if let Some(account) = found.map_err(|error| Error::io("read the ACL of", path, &error))? {
            let message = format!(
                "the account {account} can change {}, and could then run anything as the system",
                path.display()
            );
            let next = r"copy the program to C:\Program Files\Palyra, and install from there";
            return Err(Error::new(Kind::Precondition, "N1213", message, next));
        }
    }
    Ok(())
}

fn define(
    manager: &ServiceManager,
    before: Option<Service>,
    config: &StartConfig,
    data: &DataDir,
) -> windows_service::Result<()> {
    let info = ServiceInfo {
        name: NAME.into(),
        display_name: "Palyra agent".into(),
        service_type: ServiceType::OWN_PROCESS,
        start_type: ServiceStartType::AutoStart,
        error_control: ServiceErrorControl::Normal,
        executable_path: config.program.clone(),
        launch_arguments: vec![FLAG.into(), data.dir().into()],
        dependencies: Vec::new(),
        account_name: None,
        account_password: None,
    };
    let service = match before {
        Some(service) => service.change_config(&info).map(|()| service)?,
        None => manager.create_service(&info, ServiceAccess::ALL_ACCESS)?,
    };
    service.set_description("Runs the jobs of a Palyra cluster on this machine.")?;
    // Windows repeats the last action for all later failures.
    let restart = ServiceAction {
        action_type: ServiceActionType::Restart,
        delay: BACKOFF,
    };
    service.update_failure_actions(ServiceFailureActions {
        reset_period: ServiceFailureResetPeriod::Never,
        reboot_msg: None,
        command: None,
        actions: Some(vec![restart]),
    })
}

/// Removes the service. A running agent keeps running. Returns `None` if nothing was installed.
///
/// Errors: the directory does not exist, or the caller is no administrator.
pub fn uninstall(data_dir: &Path) -> Result<Option<Removed>> {
    let data = DataDir::open(data_dir)?;
    let Some(Installed { path, .. }) = installed(&data)? else {
        return Ok(None);
    };
    if let Some(service) = open_for(&data, "remove")? {
        service
            .delete()
            .map_err(|error| failed("remove", &cause(error)))?;
    }
    data.remove(RECORD)?;
    let next = "palyra node stop".to_owned();
    Ok(Some(Removed { path, next }))
}

/// Starts the service if it is installed for this directory, and returns whether it is. Call when no agent runs.
pub(crate) fn start_service(data: &DataDir) -> Result<bool> {
    let Some(service) = open_for(data, "start")? else {
        return Ok(false);
    };
    let start = || {
        // The supervisor may still be exiting, or waiting to start an agent with older options.
        let until = Instant::now() + STOP_WAIT;
        while service.query_status()?.current_state != ServiceState::Stopped && Instant::now() < until {
            let _ = service.stop();
            std::thread::sleep(POLL);
        }
        service.start::<&str>(&[])
    };
    start().map_err(|error| failed("start", &cause(error)))?;
    Ok(true)
}

/// Tells the service of this directory to stop, so that it does not start the agent again.
pub(crate) fn stop_service(data: &DataDir) -> Result<()> {
    // This fails if the service is not running.
    let _ = open_for(data, "stop")?.map(|service| service.stop());
    Ok(())
}

/// The exit status of the service, if it has stopped.
pub(crate) fn service_exit() -> io::Result<Option<ExitStatus>> {
    let status = open()?
        .ok_or(io::ErrorKind::NotFound)?
        .query_status()
        .map_err(cause)?;
    let (ServiceExitCode::Win32(code) | ServiceExitCode::ServiceSpecific(code)) = status.exit_code;
    Ok((status.current_state == ServiceState::Stopped).then(|| ExitStatus::from_raw(code)))
}

fn is_supervisor() -> bool {
    SERVED.get().is_some()
}

/// Runs as the service if the service manager started this process, and returns its exit code. Otherwise returns
/// `None`. A program that runs the agent must call this first in `main`.
#[must_use]
pub fn run_if_asked() -> Option<ExitCode> {
    let mut words = std::env::args_os().skip(1);
    words.next().filter(|word| word == FLAG)?;
    SERVED.set(words.next()?.into()).ok()?;
    if let Err(error) = windows_service::service_dispatcher::start(NAME, service_main) {
        let error = cause(error);
        eprintln!("{FLAG} is only for the service manager ({error}); use: palyra-agent install");
        return Some(ExitCode::from(2));
    }
    Some(ExitCode::SUCCESS)
}

extern "system" fn service_main(_count: u32, _arguments: *mut *mut u16) {
    let (stop, stopped) = watch::channel(false);
    let handler = move |control| match control {
        ServiceControl::Stop | ServiceControl::Shutdown => {
            stop.send_replace(true);
            ServiceControlHandlerResult::NoError
        }
        ServiceControl::Interrogate => ServiceControlHandlerResult::NoError,
        _ => ServiceControlHandlerResult::NotImplemented,
    };
    let (Ok(handle), Some(dir)) = (service_control_handler::register(NAME, handler), SERVED.get()) else {
        return;
    };
    let report = |state, code: i32| {
        let is = |other| state == other;
        let accepted = ServiceControlAccept::STOP | ServiceControlAccept::SHUTDOWN;
        let _ = handle.set_service_status(ServiceStatus {
            service_type: ServiceType::OWN_PROCESS,
            current_state: state,
            controls_accepted: if is(ServiceState::Running) {
                accepted
            } else {
                ServiceControlAccept::empty()
            },
            exit_code: match code {
                0 => ServiceExitCode::NO_ERROR,
                code => ServiceExitCode::ServiceSpecific(code.cast_unsigned()),
            },
            checkpoint: 0,
            wait_hint: if is(ServiceState::StopPending) {
                STOP_WAIT
            } else {
                Duration::ZERO
            },
            process_id: None,
        });
    };
    report(ServiceState::Running, 0);
    let stopping = || report(ServiceState::StopPending, 0);
    let supervised = Job::new().and_then(|job| {
        job.add(std::process::id())?;
        // Closing the job would kill this process too, so it stays open until the process exits.
        std::mem::forget(job);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        Ok(runtime.block_on(supervise(dir, stopped, stopping)))
    });
    report(ServiceState::Stopped, supervised.unwrap_or(1));
}

/// Runs agents until one exits for good or the service is stopped. Returns the exit code.
async fn supervise(dir: &Path, mut stopped: watch::Receiver<bool>, stopping: impl Fn()) -> i32 {
    loop {
        let code = match launch(dir) {
            Ok(mut agent) => tokio::select! {
                status = agent.wait() => status.ok().and_then(|status| status.code()).unwrap_or(1),
                _ = stopped.wait_for(|stopped| *stopped) => {
                    stopping();
                    // The agent dies with this process if it takes longer.
                    let _ = timeout(STOP_WAIT, end(agent)).await;
                    0
                }
            },
            Err(error) => error.exit_code().into(),
        };
        if FINAL.contains(&code) {
            return code;
        }
        if timeout(BACKOFF, stopped.wait_for(|stopped| *stopped))
            .await
            .is_ok()
        {
            return 0;
        }
    }
}

fn launch(dir: &Path) -> Result<Child> {
    let data = DataDir::open_mounted(dir)?;
    let config = StartConfig {
        data_dir: dir.to_owned(),
        program: sys::running_program(),
        options: options::remembered(dir)?,
        replicas: Vec::new(),
        wait: Duration::ZERO,
    };
    service::rotate(&data.log_file())?;
    service::spawn(&config, &data, open_append(&data.log_file())?)
}

/// Asks the agent to stop until it has. An agent that has only just started does not listen yet.
async fn end(mut agent: Child) {
    while let Some(pid) = agent.id() {
        let _ = sys::ask_to_stop(pid);
        if timeout(POLL, agent.wait()).await.is_ok() {
            return;
        }
    }
}

/// Starts a background agent, which has no console.
pub(crate) fn spawn_detached(
    command: &mut tokio::process::Command,
) -> std::io::Result<tokio::process::Child> {
    palyra_host::sys::process::hide_standard_handles();
    if is_supervisor() {
        return command.env(SUPERVISED, "1").creation_flags(DETACHED).spawn();
    }
    // An SSH session is a job that ends at logout. Leave the caller's job if it allows that.
    let free = command
        .creation_flags(DETACHED | palyra_host::sys::process::CREATE_BREAKAWAY_FROM_JOB)
        .spawn();
    free.or_else(|_| command.creation_flags(DETACHED).spawn())
}
