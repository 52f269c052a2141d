//! Spawns futures as tasks ([`spawn`]) or on dedicated threads ([`spawn_io`]), and runs [`blocking`] work.
//!
//! The owner of a handle decides what to do when its task fails. Invariants: dropping a handle detaches the task and
//! never aborts it; a task inherits its parent's tag; a simulation uses no threads, so one queue orders everything.

use std::any::Any;
use std::fmt::{self, Display};
use std::future::Future;
use std::panic::{AssertUnwindSafe, Location, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::hooks::{self, abort, hooks};

pub use tokio::task::AbortHandle;

/// The reason why a task did not return a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskEnded {
    /// [`Task::abort`] was called, the runtime shut down, or a simulation killed the replica.
    Aborted,
    /// The task panicked, with this message.
    Panicked(String),
}

impl fmt::Display for TaskEnded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TaskEnded::Aborted => f.write_str("the task was aborted"),
            TaskEnded::Panicked(message) => write!(f, "the task panicked: {message}"),
        }
    }
}

impl std::error::Error for TaskEnded {}

/// A handle to a running task. Awaiting it returns the task's result. Dropping it detaches the task.
#[derive(Debug)]
#[must_use = "drop it explicitly to detach the task"]
pub struct Task<T> {
    handle: JoinHandle<T>,
}

impl<T> Task<T> {
    /// Stops the task at its next await. Has no effect on a task that has ended.
    pub fn abort(&self) {
        self.handle.abort();
    }

    /// Returns a handle that can abort the task even after this `Task` is dropped.
    pub fn abort_handle(&self) -> AbortHandle {
        self.handle.abort_handle()
    }

    /// Whether the task has returned, panicked, or been aborted.
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }

    /// Lets the task keep running in the background.
    pub fn detach(self) {}
}

impl<T> Future for Task<T> {
    type Output = Result<T, TaskEnded>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let ended = ready!(Pin::new(&mut self.handle).poll(cx));
        Poll::Ready(ended.map_err(|error| match error.try_into_panic() {
            Ok(panic) => TaskEnded::Panicked(message(&*panic)),
            Err(_) => TaskEnded::Aborted,
        }))
    }
}

/// Starts `future` as a task of the current runtime, under the tag of the caller.
///
/// # Panics
/// Outside of a tokio runtime.
#[track_caller]
pub fn spawn<F>(future: F) -> Task<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let place = Location::caller();
    Task {
        handle: start(future, place),
    }
}

fn start<F>(future: F, name: impl Display) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let tag = hooks::tag();
    let handle = match tag {
        Some(tag) => tokio::spawn(hooks::scope(tag, future)),
        None => tokio::spawn(future),
    };
    if let Some(hooks) = hooks() {
        hooks.on_spawn(tag, &name, handle.abort_handle());
    }
    handle
}

/// A handle from [`spawn_io`]. Awaiting it returns the future's result. It cannot abort the thread, which exits when
/// its future completes, usually because its input channel was closed.
#[derive(Debug)]
#[must_use = "await it, or drop it explicitly"]
pub struct IoHandle<T = ()> {
    ended: Driver<T>,
}

#[derive(Debug)]
enum Driver<T> {
    Thread {
        ended: oneshot::Receiver<Result<T, String>>,
        thread: std::thread::JoinHandle<()>,
    },
    Task(Task<T>),
}

impl<T> IoHandle<T> {
    /// Blocks until the thread has exited and dropped everything that its future owned. Discards the result.
    ///
    /// Use it for resources that must not outlive their owner, such as a database that must be closed before the
    /// process exits. Returns immediately in a simulation, or when called on the thread itself.
    pub fn join(self) {
        if let Driver::Thread { thread, .. } = self.ended
            && thread.thread().id() != std::thread::current().id()
        {
            // Any panic was already caught and put into the result.
            let _ = thread.join();
        }
    }
}

impl<T> Future for IoHandle<T> {
    type Output = Result<T, TaskEnded>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut self.ended {
            Driver::Task(task) => Pin::new(task).poll(cx),
            Driver::Thread { ended, .. } => Poll::Ready(match ready!(Pin::new(ended).poll(cx)) {
                Ok(Ok(value)) => Ok(value),
                Ok(Err(panic)) => Err(TaskEnded::Panicked(panic)),
                Err(_) => Err(TaskEnded::Aborted),
            }),
        }
    }
}

/// Gives `future` a thread of its own, so that a slow disk stalls nothing else. The future may call blocking
/// code, and may await channels and timers. In a simulation it is a task like any other.
///
/// Aborts the process when the operating system gives no thread.
pub fn spawn_io<F>(name: &str, future: F) -> IoHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    if hooks::simulated() {
        let handle = start(future, name);
        return IoHandle {
            ended: Driver::Task(Task { handle }),
        };
    }
    let tag = hooks::tag();
    // Timers inside `future` use the caller's Tokio runtime.
    let runtime = tokio::runtime::Handle::try_current().ok();
    let (done, ended) = oneshot::channel();
    let body = move || {
        let _entered = runtime.as_ref().map(tokio::runtime::Handle::enter);
        let drive = AssertUnwindSafe(|| match tag {
            Some(tag) => futures::executor::block_on(hooks::scope(tag, future)),
            None => futures::executor::block_on(future),
        });
        let result = catch_unwind(drive).map_err(|panic| message(&*panic));
        // The handle may have been dropped.
        let _ = done.send(result);
    };
    match std::thread::Builder::new().name(name.to_owned()).spawn(body) {
        Ok(thread) => IoHandle {
            ended: Driver::Thread { ended, thread },
        },
        Err(error) => abort(&format!("cannot start the thread `{name}`: {error}")),
    }
}

/// Runs slow or blocking `body` off the runtime's worker threads, or inline in a simulation. A panic in `body` is
/// resumed in the caller. `body` runs to completion even if the caller is cancelled.
pub async fn blocking<T: Send + 'static>(body: impl FnOnce() -> T + Send + 'static) -> T {
    if hooks::simulated() {
        return body();
    }
    let tag = hooks::tag();
    let body = move || match tag {
        Some(tag) => hooks::scope_sync(tag, body),
        None => body(),
    };
    match tokio::task::spawn_blocking(body).await {
        Ok(value) => value,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            // This happens only during runtime shutdown, which is about to drop the caller too.
            Err(_) => std::future::pending().await,
        },
    }
}

/// Runs an essential future and aborts the process if it panics. An ordinary task's panic would leave the rest of the
/// process waiting for that task. `what` names the future in the abort message.
///
/// In a simulation the panic is resumed, so that it is reported as a panic.
pub async fn vital<F: Future>(what: &str, future: F) -> F::Output {
    match AssertUnwindSafe(future).catch_unwind().await {
        Ok(value) => value,
        Err(panic) if hooks::simulated() => resume_unwind(panic),
        Err(panic) => abort(&format!("{what} panicked: {}", message(&*panic))),
    }
}

fn message(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "a panic without a message".to_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn task_handle_reports_whether_the_task_returned_was_aborted_or_panicked() {
        assert_eq!(spawn(async { 7 }).await, Ok(7));
        let endless = spawn(std::future::pending::<()>());
        endless.abort();
        assert_eq!(endless.await, Err(TaskEnded::Aborted));
        let failing = spawn(async { resume_unwind(Box::new("broke".to_owned())) });
        assert_eq!(failing.await, Err::<(), _>(TaskEnded::Panicked("broke".into())));
    }

    #[tokio::test]
    async fn task_keeps_running_after_its_handle_is_dropped() {
        let (done, ended) = oneshot::channel();
        spawn(async move {
            tokio::task::yield_now().await;
            done.send(()).unwrap();
        })
        .detach();
        ended.await.unwrap();
    }

    #[tokio::test]
    async fn simulation_tag_is_inherited_by_tasks_threads_and_blocking_work() {
        assert_eq!(crate::tag(), None);
        let seen = crate::scope(9, async {
            let grandchild = spawn(async { spawn(async { crate::tag() }).await.unwrap() });
            let thread = spawn_io("tagged", async { crate::tag() });
            let blocked = blocking(crate::tag).await;
            (grandchild.await.unwrap(), thread.await.unwrap(), blocked)
        })
        .await;
        assert_eq!(seen, (Some(9), Some(9), Some(9)));
        assert_eq!(crate::scope_sync(3, crate::tag), Some(3));
    }

    #[tokio::test]
    async fn io_thread_can_await_channels_and_timers() {
        let (work, mut queue) = tokio::sync::mpsc::unbounded_channel::<u64>();
        let io = spawn_io("io-test", async move {
            let mut sum = 0;
            while let Some(item) = queue.recv().await {
                crate::sleep(Duration::from_millis(1)).await;
                sum += item;
            }
            (sum, std::thread::current().name().map(str::to_owned))
        });
        work.send(1).unwrap();
        work.send(2).unwrap();
        drop(work);
        assert_eq!(io.await, Ok((3, Some("io-test".to_owned()))));
    }

    #[test]
    fn joining_an_io_thread_waits_until_its_values_are_dropped() {
        struct Slow(std::sync::Arc<std::sync::atomic::AtomicBool>);
        impl Drop for Slow {
            fn drop(&mut self) {
                (0..100).for_each(|_| std::thread::yield_now());
                self.0.store(true, std::sync::atomic::Ordering::SeqCst);
            }
        }
        let gone = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
        let owned = Slow(gone.clone());
        spawn_io("io-joined", async move { drop(owned) }).join();
        assert!(gone.load(std::sync::atomic::Ordering::SeqCst));
    }

    #[tokio::test]
    async fn panic_on_io_thread_is_returned_as_error() {
        let io = spawn_io("io-panics", async { resume_unwind(Box::new("disk".to_owned())) });
        assert_eq!(io.await, Err::<(), _>(TaskEnded::Panicked("disk".into())));
    }
}
