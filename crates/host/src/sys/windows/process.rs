//! Processes, job objects, named events and the standard handles.
//!
//! Invariant: no handle here is inheritable, so a [`Job`] closes, and kills its processes, when its creator dies.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::windows::io::{AsRawHandle, IntoRawHandle, OwnedHandle};
use std::ptr::null;

use windows_sys::Win32::Foundation::{self as foundation, FILETIME, HANDLE};
use windows_sys::Win32::System::Diagnostics::ToolHelp as tools;
use windows_sys::Win32::System::{Console as console, JobObjects as jobs, Threading as threading};

pub use windows_sys::Win32::System::Threading::{
    CREATE_BREAKAWAY_FROM_JOB, CREATE_NEW_PROCESS_GROUP, CREATE_NO_WINDOW, CREATE_SUSPENDED, DETACHED_PROCESS,
};

use super::acl::Descriptor;
use super::{check, own, wide};

/// The exit code of a process that was killed.
const KILLED: u32 = 1;
const JOB_OBJECT_QUERY: u32 = 4;

fn open(pid: u32, access: u32) -> io::Result<OwnedHandle> {
    // SAFETY: the handle is new.
    unsafe { own(threading::OpenProcess(access, 0, pid)) }
}

/// Takes the handle of a named object that a call has just created. Fails if the name was already taken.
///
/// # Safety
/// As for [`own`].
unsafe fn own_new(handle: HANDLE) -> io::Result<OwnedHandle> {
    let error = io::Error::last_os_error();
    // SAFETY: the caller guarantees it.
    let handle = unsafe { own(handle) }?;
    match error.kind() {
        ErrorKind::AlreadyExists => Err(error),
        _ => Ok(handle),
    }
}

/// When a live process was created, in units of 100 ns since 1601. `None` if it has exited or is not accessible.
#[must_use]
pub fn created(pid: u32) -> Option<u64> {
    let process = open(pid, threading::PROCESS_QUERY_LIMITED_INFORMATION).ok()?;
    let (process, mut code) = (process.as_raw_handle(), 0);
    let [mut created, mut exited, mut kernel, mut user] = [FILETIME::default(); 4];
    // SAFETY: the handle stays open until the function returns, and the other arguments point to local variables.
    unsafe {
        check(threading::GetExitCodeProcess(process, &mut code)).ok()?;
        check(threading::GetProcessTimes(
            process,
            &mut created,
            &mut exited,
            &mut kernel,
            &mut user,
        ))
        .ok()?;
    }
    let time = u64::from(created.dwHighDateTime) << 32 | u64::from(created.dwLowDateTime);
    (code.cast_signed() == foundation::STILL_ACTIVE).then_some(time)
}

/// Kills a process.
///
/// # Errors
/// The process does not exist or is not accessible.
pub fn kill(pid: u32) -> io::Result<()> {
    let process = open(pid, threading::PROCESS_TERMINATE)?;
    // SAFETY: the handle is open.
    check(unsafe { threading::TerminateProcess(process.as_raw_handle(), KILLED) })
}

/// Lets a process run that was created with [`CREATE_SUSPENDED`]. The standard library hides its thread's handle.
///
/// # Errors
/// The process has no thread that can be resumed.
pub fn resume(pid: u32) -> io::Result<()> {
    let mut entry = tools::THREADENTRY32 {
        dwSize: size_of::<tools::THREADENTRY32>() as u32,
        ..Default::default()
    };
    let mut resumed = Err(io::Error::other("the new process has no thread"));
    // SAFETY: both handles are new and stay open during their use, and the entry states its own size.
    unsafe {
        let threads = own(tools::CreateToolhelp32Snapshot(tools::TH32CS_SNAPTHREAD, 0))?;
        let mut found = tools::Thread32First(threads.as_raw_handle(), &mut entry);
        while found != 0 {
            if entry.th32OwnerProcessID == pid {
                let thread = own(threading::OpenThread(
                    threading::THREAD_SUSPEND_RESUME,
                    0,
                    entry.th32ThreadID,
                ));
                // A virus scanner may have added a thread of its own, so one success is enough.
                resumed = resumed.or(thread.and_then(|thread| {
                    check((threading::ResumeThread(thread.as_raw_handle()) != u32::MAX).into())
                }));
            }
            found = tools::Thread32Next(threads.as_raw_handle(), &mut entry);
        }
    }
    resumed
}

/// A job object. It holds processes and all their descendants, and kills them when it is dropped.
#[derive(Debug)]
pub struct Job(OwnedHandle);

impl Job {
    /// Creates a job that no process can leave.
    ///
    /// # Errors
    /// The system is out of resources.
    pub fn new() -> io::Result<Job> {
        // SAFETY: both arguments may be null, and the handle is new.
        Job(unsafe { own(jobs::CreateJobObjectW(null(), null())) }?).limited(0)
    }

    /// Creates a job for [`Job::is_inside`], which a new process can leave with [`CREATE_BREAKAWAY_FROM_JOB`].
    ///
    /// # Errors
    /// The name is taken.
    pub fn named(name: &str) -> io::Result<Job> {
        let (name, descriptor) = (wide(name)?, Descriptor::for_object()?);
        // SAFETY: the name is NUL-terminated, the descriptor outlives the call, and the handle is new.
        let job = unsafe { own_new(jobs::CreateJobObjectW(&descriptor.attributes(), name.as_ptr())) }?;
        Job(job).limited(jobs::JOB_OBJECT_LIMIT_BREAKAWAY_OK)
    }

    fn limited(self, flags: u32) -> io::Result<Job> {
        let mut limits = jobs::JOBOBJECT_EXTENDED_LIMIT_INFORMATION::default();
        // Without the second flag, a crashed program would wait for a click on a dialog that nobody sees.
        limits.BasicLimitInformation.LimitFlags = flags
            | jobs::JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
            | jobs::JOB_OBJECT_LIMIT_DIE_ON_UNHANDLED_EXCEPTION;
        let (class, size) = (
            jobs::JobObjectExtendedLimitInformation,
            size_of_val(&limits) as u32,
        );
        // SAFETY: the handle is open, and the structure has the type and the size that are passed with it.
        check(unsafe {
            jobs::SetInformationJobObject(self.0.as_raw_handle(), class, (&raw const limits).cast(), size)
        })?;
        Ok(self)
    }

    /// Adds a process. The processes that it starts from now on are in the job too.
    ///
    /// # Errors
    /// The process does not exist or is not accessible.
    pub fn add(&self, pid: u32) -> io::Result<()> {
        let process = open(pid, threading::PROCESS_SET_QUOTA | threading::PROCESS_TERMINATE)?;
        // SAFETY: both handles are open.
        check(unsafe { jobs::AssignProcessToJobObject(self.0.as_raw_handle(), process.as_raw_handle()) })
    }

    /// Kills the job's processes.
    pub fn kill(&self) {
        // SAFETY: the handle is open.
        unsafe { jobs::TerminateJobObject(self.0.as_raw_handle(), KILLED) };
    }

    /// Whether this process is in the job with this name, or in a job nested in it.
    ///
    /// # Errors
    /// The job does not exist or is not accessible.
    pub fn is_inside(name: &str) -> io::Result<bool> {
        let (name, mut inside) = (wide(name)?, 0);
        // SAFETY: the name is NUL-terminated, and the handle is new and stays open during its use.
        unsafe {
            let job = own(jobs::OpenJobObjectW(JOB_OBJECT_QUERY, 0, name.as_ptr()))?;
            check(jobs::IsProcessInJob(
                threading::GetCurrentProcess(),
                job.as_raw_handle(),
                &mut inside,
            ))?;
        }
        Ok(inside != 0)
    }
}

/// A named event, which takes the place of a signal. Only its creator's account and administrators can set it.
#[derive(Debug)]
pub struct Event(OwnedHandle);

impl Event {
    /// Creates the event.
    ///
    /// # Errors
    /// The name is taken.
    pub fn new(name: &str) -> io::Result<Event> {
        let (name, descriptor) = (wide(name)?, Descriptor::for_object()?);
        // SAFETY: the name is NUL-terminated, the descriptor outlives the call, and the handle is new.
        unsafe {
            own_new(threading::CreateEventW(
                &descriptor.attributes(),
                1,
                0,
                name.as_ptr(),
            ))
        }
        .map(Event)
    }

    /// Blocks until the event is set. Returns `false` if the wait failed.
    #[must_use]
    pub fn wait(&self) -> bool {
        // SAFETY: the handle is open.
        unsafe {
            threading::WaitForSingleObject(self.0.as_raw_handle(), threading::INFINITE)
                == foundation::WAIT_OBJECT_0
        }
    }

    /// Sets the event with this name.
    ///
    /// # Errors
    /// The event does not exist or is not accessible.
    pub fn set(name: &str) -> io::Result<()> {
        let name = wide(name)?;
        // SAFETY: the name is NUL-terminated, and the handle is new and stays open during its use.
        unsafe {
            let event = own(threading::OpenEventW(
                threading::EVENT_MODIFY_STATE,
                0,
                name.as_ptr(),
            ))?;
            check(threading::SetEvent(event.as_raw_handle()))
        }
    }
}

/// Keeps this process's standard handles from its children. A child inherits them even if it gets other ones, and a
/// script that reads this process's output would then wait until the child exits.
pub fn hide_standard_handles() {
    for handle in [
        io::stdin().as_raw_handle(),
        io::stdout().as_raw_handle(),
        io::stderr().as_raw_handle(),
    ] {
        // SAFETY: the call only changes a flag, and fails for a handle that is missing.
        unsafe { foundation::SetHandleInformation(handle, foundation::HANDLE_FLAG_INHERIT, 0) };
    }
}

/// Sends standard output and standard error to `log`, and closes their previous handles.
///
/// # Errors
/// The handle cannot be duplicated or installed.
pub fn redirect_output(log: File) -> io::Result<()> {
    // The standard library looks the handle up for each write, while it holds these locks.
    let locks = (io::stdout().lock(), io::stderr().lock());
    let mut previous = vec![locks.0.as_raw_handle(), locks.1.as_raw_handle()];
    previous.dedup();
    for (which, file) in [
        (console::STD_OUTPUT_HANDLE, log.try_clone()?),
        (console::STD_ERROR_HANDLE, log),
    ] {
        // SAFETY: the handle is open, and now belongs to the process's table of standard handles.
        check(unsafe { console::SetStdHandle(which, file.into_raw_handle()) })?;
    }
    for handle in previous {
        // SAFETY: the table no longer has the handle, no write is in progress, and the agent keeps no copy of it.
        drop(unsafe { own(handle) });
    }
    Ok(())
}
