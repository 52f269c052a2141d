//! Runs the `palyra` executable without a cluster, and checks exit codes, standard output and error, and the files of
//! `cluster init`.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

/// A temporary home directory that is removed on drop.
struct Home(PathBuf);

impl Home {
    fn new() -> Home {
        let path = std::env::temp_dir().join(format!("palyra-program-{}", palyra_client::new_ulid()));
        std::fs::create_dir(&path).unwrap();
        Home(path)
    }

    fn palyra(&self, arguments: &[&str]) -> Ran {
        let output = Command::new(env!("CARGO_BIN_EXE_palyra"))
            .args(arguments)
            .env_clear()
            .env("PALYRA_HOME", self.0.join("operator"))
            .current_dir(&self.0)
            .output()
            .unwrap();
        Ran::from(output)
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

struct Ran {
    code: i32,
    out: String,
    err: String,
}

impl From<Output> for Ran {
    fn from(output: Output) -> Ran {
        Ran {
            code: output.status.code().unwrap(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

/// A port that nothing listens on.
fn closed_port() -> u16 {
    std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port()
}

#[test]
fn cluster_init_fails_when_it_is_run_a_second_time() {
    let home = Home::new();
    let init = [
        "cluster",
        "init",
        "--data-dir",
        "r1",
        "--name",
        "r1",
        "--context",
        "home",
        "-o",
        "json",
    ];
    let born = home.palyra(&init);
    assert_eq!(born.code, 0, "{}", born.err);
    let told: Value = serde_json::from_str(&born.out).unwrap();
    assert_eq!(told["context"], "home");
    assert!(home.0.join("r1/genesis.pb").is_file() && home.0.join("r1/palyrad.toml").is_file());
    assert_eq!(
        std::fs::read_dir(&home.0).unwrap().count(),
        2,
        "nothing is left aside"
    );

    let again = home.palyra(&init);
    assert_eq!(again.code, 11, "{}", again.err);
    assert!(again.out.is_empty(), "{}", again.out);
    let error: Value = serde_json::from_str(&again.err).unwrap();
    assert_eq!(
        (&error["error"]["exit_code"], &error["error"]["class"]),
        (&11.into(), &"conflict".into())
    );

    let other = home.palyra(&["cluster", "init", "--data-dir", "r2", "--context", "home"]);
    assert_eq!(other.code, 11, "the context's name is taken: {}", other.err);
    assert!(!home.0.join("r2").exists(), "then no folder is made");

    let shown = home.palyra(&["context", "show", "-o", "json"]);
    let shown: Value = serde_json::from_str(&shown.out).unwrap();
    assert_eq!(shown["cluster_id"], told["cluster_id"]);
    assert!(
        shown["identity"].as_str().unwrap().ends_with("/operator/admin"),
        "{shown}"
    );
}

#[test]
fn command_exits_with_code_4_when_the_cluster_is_unreachable() {
    let home = Home::new();
    let base = closed_port().to_string();
    let born = home.palyra(&["cluster", "init", "--data-dir", "r1", "--base-port", &base]);
    assert_eq!(born.code, 0, "{}", born.err);
    let ran = home.palyra(&["node", "ls", "--timeout", "100ms", "-o", "json"]);
    assert_eq!((ran.code, ran.out.as_str()), (4, ""), "{}", ran.err);
    let error: Value = serde_json::from_str(&ran.err).unwrap();
    assert_eq!(error["error"]["code"], "E9001");
    assert!(!error["error"]["attempts"].as_array().unwrap().is_empty());
    let ran = home.palyra(&["node", "ls", "--timeout", "100ms"]);
    assert!(
        ran.err.starts_with("error[E9001]: ") && ran.err.contains("\n  next: "),
        "{}",
        ran.err
    );
}

#[test]
fn usage_errors_exit_with_code_2() {
    let home = Home::new();
    for arguments in [
        &["no-such-noun"][..],
        &["node", "ls", "-o", "xml"],
        &["node", "ls", "--timeout", "soon"],
        &["node", "ls", "--timeout", "0s"],
        &["node", "ls", "--limit", "0"],
        &[
            "device",
            "revoke",
            "x",
            "--reason",
            "r",
            "--request-id",
            "no-ulid",
        ],
        &["node", "pair", "--pin", "12345678"],
        &["cluster", "init", "--data-dir", "r1", "--listen-host", "0.0.0.0"],
        &["cluster", "init", "--data-dir", "r1", "--listen-host", "[::]"],
        &[
            "cluster",
            "init",
            "--data-dir",
            "r1",
            "--listen-host",
            "r1.example:7440",
        ],
        &["cluster", "init", "--data-dir", "r1", "--operator", "NOT ALLOWED"],
        &["cluster", "init", "--data-dir", "r1", "--context", "../up"],
        &["whoami"],
    ] {
        let ran = home.palyra(arguments);
        assert_eq!(ran.code, 2, "{arguments:?}: {}", ran.err);
        assert!(ran.out.is_empty() && !ran.err.is_empty(), "{arguments:?}");
    }
    assert!(!Path::new(&home.0).join("r1").exists());
}

#[test]
fn option_whose_value_needs_an_equals_sign_says_so() {
    let home = Home::new();
    for line in [
        "hi --memory project:lab",
        "--memory project:lab hi",
        "--memory= project:lab hi",
    ] {
        let words: Vec<_> = ["task", "start"].into_iter().chain(line.split(' ')).collect();
        let ran = home.palyra(&words);
        assert!(
            ran.code == 2 && ran.err.contains("'--memory=project:lab'"),
            "{}",
            ran.err
        );
    }
}

#[test]
fn contexts_can_be_added_switched_and_removed() {
    let home = Home::new();
    for (folder, context) in [("a", "first"), ("b", "second")] {
        assert_eq!(
            home.palyra(&["cluster", "init", "--data-dir", folder, "--context", context])
                .code,
            0
        );
    }
    let names = |ran: &Ran| -> Vec<(String, bool)> {
        let list: Value = serde_json::from_str(&ran.out).unwrap();
        let items = list["items"].as_array().unwrap();
        items
            .iter()
            .map(|i| {
                (
                    i["name"].as_str().unwrap().to_owned(),
                    i["current"].as_bool().unwrap(),
                )
            })
            .collect()
    };
    let listed = home.palyra(&["context", "ls", "-o", "json"]);
    assert_eq!(
        names(&listed),
        [("first".to_owned(), false), ("second".to_owned(), true)]
    );
    assert_eq!(home.palyra(&["context", "use", "first"]).code, 0);
    assert_eq!(home.palyra(&["context", "use", "third"]).code, 8);
    assert_eq!(
        home.palyra(&["context", "add", "first", "--endpoints", "h:1,i:2"])
            .code,
        0
    );
    let shown = home.palyra(&["context", "show", "-o", "json"]);
    let shown: Value = serde_json::from_str(&shown.out).unwrap();
    assert_eq!(shown["endpoints"], serde_json::json!(["h:1", "i:2"]));
    let credential = home.0.join("operator/credentials/first.json");
    let taken = home.palyra(&[
        "context",
        "add",
        "second",
        "--credential",
        &credential.display().to_string(),
    ]);
    assert_eq!(
        taken.code, 11,
        "a name does not change its cluster unasked: {}",
        taken.err
    );
    assert_eq!(home.palyra(&["context", "rm", "first"]).code, 0);
    assert!(!credential.exists(), "the credential goes with it");
}

#[test]
fn completion_command_succeeds_when_its_output_is_piped() {
    let home = Home::new();
    let script = home.palyra(&["completion", "bash"]);
    assert_eq!(script.code, 0);
    assert!(script.out.contains("palyra") && !script.out.contains('\u{1b}'));
    let mut child = Command::new(env!("CARGO_BIN_EXE_palyra"))
        .args(["completion", "zsh"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    assert_eq!(child.wait().unwrap().code(), Some(0));
}

#[test]
fn invalid_json_input_is_rejected_before_connecting_to_the_cluster() {
    let home = Home::new();
    let base = closed_port().to_string();
    let born = home.palyra(&["cluster", "init", "--data-dir", "r1", "--base-port", &base]);
    assert_eq!(born.code, 0, "{}", born.err);
    std::fs::write(home.0.join("bad.json"), "{\"a\":").unwrap();
    std::fs::write(home.0.join("good.json"), "{\"a\":1}").unwrap();
    let invoke = |input: &str| {
        home.palyra(&[
            "node",
            "invoke",
            "web-1",
            "echo",
            "--input",
            input,
            "--timeout",
            "100ms",
        ])
    };
    for bad in ["{", "", "@bad.json", "-"] {
        let ran = invoke(bad);
        assert_eq!(ran.code, 2, "{bad:?}: {}", ran.err);
        assert!(
            ran.out.is_empty() && ran.err.contains("JSON"),
            "{bad:?}: {}",
            ran.err
        );
    }
    assert_eq!(invoke("@missing.json").code, 8);
    // No cluster is running, so exit code 4 shows that the input passed validation.
    for good in ["{}", "-1", "@good.json"] {
        let ran = invoke(good);
        assert_eq!(ran.code, 4, "{good:?}: {}", ran.err);
    }
}

#[test]
fn cluster_init_reports_the_directory_left_by_a_killed_init() {
    let home = Home::new();
    let left = home.0.join(".r1.new-1");
    std::fs::create_dir(&left).unwrap();
    let born = home.palyra(&["cluster", "init", "--data-dir", "r1"]);
    assert_eq!(born.code, 0, "{}", born.err);
    assert!(
        born.err.contains("r1.new-1") && born.err.contains("rm -r"),
        "{}",
        born.err
    );
    assert!(left.exists());
}

#[test]
fn completion_script_exists_for_every_shell() {
    let home = Home::new();
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let script = home.palyra(&["completion", shell]);
        assert_eq!(script.code, 0, "{shell}");
        assert!(
            script.out.contains("PALYRA_COMPLETE"),
            "{shell} does not ask this program"
        );
    }
}

/// The candidates that bash gets for the last word of `line`.
fn completed(home: &Home, line: &str) -> Vec<String> {
    let folder = Path::new(env!("CARGO_BIN_EXE_palyra"))
        .parent()
        .unwrap()
        .display();
    let words: Vec<&str> = line.split(' ').collect();
    let typed: Vec<String> = words.iter().map(|word| format!("'{word}'")).collect();
    let (last, at) = (words[words.len() - 1], words.len() - 1);
    let script = format!(
        "PATH=$PATH:{folder}; source <(palyra completion bash); COMP_WORDS=({}) COMP_CWORD={at} COMP_TYPE=9
         _clap_complete_palyra palyra '{last}' ''; printf '%s\\n' \"${{COMPREPLY[@]}}\"",
        typed.join(" ")
    );
    let said = Command::new("bash")
        .args(["--norc", "-c", &script])
        .env("PALYRA_HOME", home.0.join("operator"))
        .current_dir(&home.0)
        .output()
        .unwrap();
    let said = Ran::from(said);
    said.out
        .lines()
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
        .collect()
}

#[test]
fn bash_completion_offers_option_values_and_contexts_but_not_files() {
    let home = Home::new();
    let base = closed_port().to_string();
    let born = home.palyra(&[
        "cluster",
        "init",
        "--data-dir",
        "r1",
        "--context",
        "mine",
        "--base-port",
        &base,
    ]);
    assert_eq!(born.code, 0, "{}", born.err);
    assert_eq!(
        completed(&home, "palyra device ls --status "),
        ["trusted", "revoked", "removed"]
    );
    assert_eq!(completed(&home, "palyra --context "), ["mine"]);
    assert_eq!(completed(&home, "palyra context describe m"), ["mine"]);
    // No cluster is running, so no node names can be offered.
    let offered = completed(&home, "palyra node describe ");
    assert!(offered.iter().all(|word| word.starts_with('-')), "{offered:?}");
    let own = completed(&home, "palyra node ls --");
    assert!(
        own.contains(&"--status".to_owned()) && !own.contains(&"--context".to_owned()),
        "{own:?}"
    );
    assert_eq!(completed(&home, "palyra node ls --con"), ["--context"]);
}

#[test]
fn command_help_lists_its_own_options_but_not_the_global_ones() {
    let home = Home::new();
    let help = home.palyra(&["device", "ls", "--help"]).out;
    assert!(
        help.contains("--status") && !help.contains("--request-id"),
        "{help}"
    );
    assert!(
        help.lines().count() <= 30 && help.contains("palyra options"),
        "{help}"
    );
    let options = home.palyra(&["options"]).out;
    for word in ["--request-id", "--context", "13 unknown", "config.toml"] {
        assert!(options.contains(word), "{word} is not in\n{options}");
    }
}

#[test]
fn help_fits_one_screen_and_names_the_list_of_all_commands() {
    let home = Home::new();
    let help = home.palyra(&["--help"]).out;
    assert!(help.lines().count() < 24, "{help}");
    assert!(help.lines().all(|line| line.chars().count() <= 80), "{help}");
    assert!(
        help.contains("palyra commands") && !help.contains("worker"),
        "{help}"
    );

    let all = home.palyra(&["commands"]).out;
    let daily = Vec::from_iter(help.lines().filter(|line| line.starts_with("  ")));
    assert!(daily.len() > 10, "{help}");
    for line in daily {
        assert!(
            all.lines().any(|listed| listed == line),
            "{line} is not in\n{all}"
        );
    }
    for word in ["First steps", "Machines", "  worker ", "  budget ", "config.toml"] {
        assert!(all.contains(word), "{word} is not in\n{all}");
    }
}

#[test]
fn command_line_options_override_the_defaults_in_the_config_file() {
    let home = Home::new();
    let set = home.palyra(&["config", "set", "output", "json"]);
    assert_eq!(set.code, 0, "{}", set.err);
    assert!(home.0.join("operator/config.toml").is_file());
    let is_json = |arguments: &[&str]| serde_json::from_str::<Value>(&home.palyra(arguments).out).is_ok();
    assert!(is_json(&["context", "ls"]));
    assert!(!is_json(&["context", "ls", "-o", "table"]));
    assert_eq!(home.palyra(&["config", "set", "output", "paper"]).code, 2);
    assert_eq!(home.palyra(&["config", "unset", "output"]).code, 0);
    assert!(!is_json(&["context", "ls"]));
    std::fs::write(home.0.join("operator/config.toml"), "colour = \"never\"\n").unwrap();
    let told = home.palyra(&["context", "ls"]);
    assert!(told.code == 0 && told.err.contains("colour"), "{}", told.err);
}

#[test]
fn input_typed_before_a_confirmation_prompt_is_discarded() {
    use std::io::{Read, Write};
    let home = Home::new();
    let born = home.palyra(&["cluster", "init", "--data-dir", "r1", "--context", "home"]);
    assert_eq!(born.code, 0, "{}", born.err);
    let command = format!("read first; '{}' context rm home", env!("CARGO_BIN_EXE_palyra"));
    let started = Command::new("script")
        .args(["-qefc", &command, "/dev/null"])
        .env("PALYRA_HOME", home.0.join("operator"))
        .env("SHELL", "/bin/sh")
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn();
    let Ok(mut terminal) = started else {
        let test = "input_typed_before_a_confirmation_prompt_is_discarded";
        writeln!(std::io::stdout(), "skipped: {test}: there is no `script` here").unwrap();
        return;
    };
    let mut keys = terminal.stdin.take().unwrap();
    let mut screen = terminal.stdout.take().unwrap();
    keys.write_all(b"two lines, pasted together\ny\n").unwrap();
    let (mut shown, mut byte) = (Vec::new(), [0]);
    while !shown.ends_with(b"[y/N] ") && screen.read(&mut byte).unwrap() == 1 {
        shown.push(byte[0]);
    }
    keys.write_all(b"n\n").unwrap();
    screen.read_to_end(&mut shown).unwrap();
    let shown = String::from_utf8_lossy(&shown);
    assert_eq!(terminal.wait().unwrap().code(), Some(2), "{shown}");
    assert!(shown.contains("not confirmed"), "{shown}");
    assert_eq!(
        home.palyra(&["context", "describe", "home"]).code,
        0,
        "it is there"
    );
}

#[test]
fn exit_code_of_egress_test_shows_whether_the_url_is_allowed() {
    let home = Home::new();
    let file = "\u{feff}[none]\r\n[api]\r\nschemes = ['https']\r\nhosts = ['a.example']\r\nports = [443]\r\n";
    std::fs::write(home.0.join("p.toml"), file).unwrap();
    for (words, code, said) in [
        ("p.toml#api", 0, "\"provisional\":true"),
        ("p.toml#api --answers 9.9.9.9", 0, "\"provisional\":false"),
        ("p.toml#api --answers 9.9.9.9,10.0.0.1", 6, "E1304"),
        ("p.toml#api --answers -", 6, "E1306"),
        ("p.toml#api --answers=", 6, "E1306"),
        ("p.toml#api --answers 9.9.9", 2, "not an IP address"),
        ("p.toml#api https://b.example", 6, "E1302"),
        ("p.toml#api a.example", 6, "E1300"),
        ("p.toml#none", 6, "nothing is allowed"),
        ("p.toml", 2, "FILE#NAME"),
    ] {
        let line = format!("egress test -o jsonl https://a.example --policy {words}");
        let ran = home.palyra(&line.split(' ').collect::<Vec<_>>());
        let text = ran.out + &ran.err;
        assert!(
            ran.code == code && text.contains(said),
            "{words}: {} {text}",
            ran.code
        );
    }
}

#[test]
fn error_messages_shorten_and_sanitise_the_input_that_they_quote() {
    let home = Home::new();
    let long = format!("\u{202e}{}", "x".repeat(100_000));
    std::fs::write(home.0.join("bad.toml"), format!("hosts = {long}\n")).unwrap();
    let from_file = ["egress", "test", "https://example.com", "--policy", "bad.toml"];
    let as_json = [&from_file[..], &["-o", "json"]].concat();
    for arguments in [
        &from_file[..],
        &as_json,
        &["run", "start", "--tool", "t", "--ttl", &long],
    ] {
        let ran = home.palyra(arguments);
        assert_eq!(ran.code, 2);
        assert!(
            ran.err.len() < 3_000 && !ran.err.contains('\u{202e}'),
            "{} bytes",
            ran.err.len()
        );
    }
}

#[test]
fn explain_prints_the_page_that_an_error_cites() {
    let home = Home::new();
    let failed = home.palyra(&["node", "ls"]);
    assert!(failed.err.contains("ref: palyra explain E9010"), "{}", failed.err);
    for spelling in [
        "E9010",
        "e9010",
        "9010",
        " error[E9010]:\r",
        "docs/errors/E9010.md",
    ] {
        let explained = home.palyra(&["explain", spelling]);
        assert_eq!(explained.code, 0, "{spelling}: {}", explained.err);
        assert_eq!(explained.out, include_str!("../../../docs/errors/E9010.md"));
    }
    let page: Value = serde_json::from_str(&home.palyra(&["explain", "n101", "-o", "json"]).out).unwrap();
    assert_eq!(page["code"], "N0101");
    assert_eq!(home.palyra(&["explain", "E8999"]).code, 8);
    assert_eq!(home.palyra(&["explain", "README"]).code, 2);
}
