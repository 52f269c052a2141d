//! Tests the Windows calls with real processes, pipes and files.

use std::process::Stdio;

use palyra_capability::sys::program::{check_arguments, complete, is_executable};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::Command;

use crate::base::status::AgentStatus;
use crate::base::sys::Tree;
use crate::data_dir::DataDir;
use crate::process::control;
use crate::process::socket::{self, Answer, Question};

#[tokio::test]
async fn dropping_a_tree_kills_a_grandchild_whose_parent_has_exited() {
    let dir = tempfile::tempdir().unwrap();
    let script = "@echo up\r\n:again\r\n@ping -n 2 127.0.0.1 >NUL\r\n@goto again\r\n";
    std::fs::write(dir.path().join("stay.cmd"), script).unwrap();
    let mut command = Command::new("cmd");
    command
        .args(["/c", "start", "/b", "cmd", "/c", "stay.cmd"])
        .current_dir(dir.path());
    let (mut child, tree) = Tree::spawn(command.stdin(Stdio::null()).stdout(Stdio::piped())).unwrap();
    let (mut output, mut text) = (BufReader::new(child.stdout.take().unwrap()), String::new());
    output.read_line(&mut text).await.unwrap();
    assert_eq!(text.trim(), "up");
    child.wait().await.unwrap();
    drop(tree);
    // The pipe ends only when the grandchild has exited.
    let ended = tokio::time::timeout(
        std::time::Duration::from_secs(60),
        output.read_to_string(&mut text),
    );
    ended.await.unwrap().unwrap();
}

#[tokio::test]
async fn control_pipe_serves_many_clients_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::create(dir.path()).unwrap();
    assert_eq!(
        socket::ask(&data, &Question::Status).await.unwrap_err().code,
        "N0108"
    );
    let (_status, status) = tokio::sync::watch::channel(AgentStatus::default());
    let (listener, restarts) = (control::bind(&data).unwrap(), tokio::sync::mpsc::channel(1).0);
    tokio::spawn(socket::serve(
        listener,
        status,
        Default::default(),
        restarts,
        Default::default(),
    ));
    let asks = (0..8).map(|_| socket::ask(&data, &Question::Status));
    for answer in futures::future::join_all(asks).await {
        assert!(matches!(answer.unwrap(), Answer::Status(_)));
    }
}

#[test]
fn program_names_may_omit_the_extension() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    for name in ["npx", "npx.cmd", "python3.12.exe", "python3.12.bat", "task.ps1"] {
        std::fs::write(path(name), "").unwrap();
    }
    assert_eq!(complete(path("npx")), path("npx.cmd"));
    assert_eq!(complete(path("python3.12")), path("python3.12.exe"));
    assert_eq!(complete(path("python3.12.bat")), path("python3.12.bat"));
    assert!(is_executable(&complete(path("NPX.CMD"))) && !is_executable(&complete(path("task.ps1"))));
}

#[test]
fn batch_files_take_no_argument_that_cmd_interprets() {
    let check = |program: &str, arg: &str| check_arguments(program.as_ref(), &[arg.to_owned()]).is_ok();
    for arg in ["a&calc", "%PATH%", "\"", "a\nb", "a|b", "!x!"] {
        assert!(
            !check("x.BAT", arg) && !check("x.cmd", arg) && check("x.exe", arg),
            "{arg}"
        );
    }
    assert!(check("x.cmd", r"C:\Program Files (x86)\a b"));
}

#[test]
fn data_directory_has_a_path_that_cmd_accepts() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::create(dir.path()).unwrap();
    assert!(!data.dir().to_str().unwrap().starts_with(r"\\?\"), "{data:?}");
}
