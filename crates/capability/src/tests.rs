//! Tests loading valid and invalid capability files.

use palyra_host::error::Result;

use super::*;

fn load_text(text: &str) -> Result<Vec<Capability>> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("caps.toml");
    std::fs::write(&path, text).unwrap();
    load(&[path])
}

fn refusal(text: &str) -> String {
    let error = load_text(text).unwrap_err();
    assert_eq!(error.exit_code(), 2, "{error}");
    error.message
}

#[test]
fn capability_with_optional_fields_is_parsed() {
    let all = load_text(
        "[[capability]]\nname = \"logs.tail\"\nprogram = \"/bin/sh\"\n\
         args = [\"-c\", \"cat\"]\neffect = \"once\"\n\
         timeout = \"5s\"\nconcurrency = 2\nenv = [\"PATH\"]\nlocal_mediation = true\nmax_output = 100\n\
         working_dir = \"/\"\ndescription = \"tail\"\n",
    )
    .unwrap();
    let one = all.last().unwrap();
    assert_eq!(
        (one.name.as_str(), one.effect, one.concurrency),
        ("logs.tail", Effect::Once, 2)
    );
    assert_eq!(
        (one.timeout, one.max_output, one.local_mediation),
        (Duration::from_secs(5), 100, true)
    );
    assert_eq!(all.len(), 4);
}

#[test]
fn capability_file_errors_include_the_file_name_and_line() {
    let head = "# a comment\n[[capability]]\nname = \"a\"\nprogram = \"/bin/sh\"\neffect = \"once\"\n";
    for (tail, line, word) in [
        ("colour = 1\n", 6, "colour"),
        ("timeout = \"0s\"\n", 2, "timeout"),
        ("timeout = \"5M\"\n", 2, "duration"),
        ("timeout = 5\n", 6, "string"),
        ("concurrency = 0\n", 2, "concurrency"),
        ("concurrency = 65\n", 2, "concurrency"),
        ("max_output = 600000\n", 2, "max_output"),
        ("env = [\"A=B\"]\n", 2, "A=B"),
        ("working_dir = \"/nowhere/at/all\"\n", 2, "working_dir"),
        ("queue_limit = 0\n", 2, "queue_limit"),
        ("attempts = 2\n", 2, "once"),
        ("attempts = 0\n", 2, "attempts"),
        ("backoff = \"1s\"\n", 2, "attempts"),
        ("attempts = 1\nbackoff = \"2h\"\n", 2, "backoff"),
        ("attempts = 1\nretry_on = []\n", 2, "retry_on"),
        ("attempts = 1\nretry_on = [\"No!\"]\n", 2, "No!"),
        ("grace = \"31s\"\n", 2, "grace"),
    ] {
        let message = refusal(&format!("{head}{tail}"));
        assert!(
            message.contains(&format!("caps.toml:{line}: ")) && message.contains(word),
            "{message}"
        );
    }
}

#[test]
fn capability_with_invalid_name_or_program_is_rejected() {
    let entry = |name: &str, program: &str| {
        format!("[[capability]]\nname = \"{name}\"\nprogram = \"{program}\"\neffect = \"idempotent\"\n")
    };
    assert!(refusal(&entry("Upper", "/bin/sh")).contains("not a valid capability name"));
    assert!(refusal(&entry("", "/bin/sh")).contains("not a valid capability name"));
    assert!(refusal(&entry("echo", "/bin/sh")).contains("exists already"));
    assert!(refusal(&entry("a", "/bin/not-there")).contains("not-there"));
    assert!(refusal(&entry("a", "/etc/passwd")).contains("not an executable"));
    assert!(refusal(&entry("a", "no-such-program-anywhere")).contains("PATH"));
    assert!(refusal(&(entry("a", "/bin/sh") + &entry("a", "/bin/sh"))).contains("caps.toml:5: "));
    assert!(refusal("[[capability]]\nname = \"a\"\nprogram = \"/bin/sh\"\n").contains("effect"));
    assert!(load_text(&entry("a", "sh")).is_ok());
}

#[test]
fn relative_program_path_is_resolved_without_following_symlinks() {
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/bin/sh", dir.path().join("applet")).unwrap();
    let path = dir.path().join("caps.toml");
    let text =
        "[[capability]]\nname = \"a\"\nprogram = \"./applet\"\neffect = \"once\"\nworking_dir = \".\"\n";
    std::fs::write(&path, text).unwrap();
    let Action::Program(program) = load(&[path]).unwrap().pop().unwrap().action else {
        panic!("no program")
    };
    assert_eq!(
        program.path.file_name().unwrap(),
        "applet",
        "a link is what it is called"
    );
    assert_eq!(program.path, dir.path().join("./applet"));
    let folder = std::fs::canonicalize(dir.path()).unwrap();
    assert_eq!(program.working_dir, Some(folder));
}

#[test]
fn too_many_capabilities_are_rejected() {
    let mut text = String::new();
    for number in 0..MAX_CAPABILITIES {
        text += &format!("[[capability]]\nname = \"c{number}\"\nprogram = \"/bin/sh\"\neffect = \"once\"\n");
    }
    assert!(refusal(&text).contains("more than 64"));
}

#[test]
fn open_url_is_off_by_default_and_its_consent_cannot_be_switched_off() {
    assert!(builtins().iter().all(|one| one.name != OPEN_URL));
    let entry = "[[capability]]\nbuiltin = \"desktop.open_url\"\n";
    let one = load_text(entry).unwrap().pop().unwrap();
    assert_eq!((one.effect, one.local_mediation), (Effect::Once, true));
    for (text, cause) in [
        (format!("{entry}local_mediation = false"), "always asks"),
        (format!("{entry}effect = \"idempotent\""), "only `timeout`"),
        (format!("{entry}program = \"/bin/sh\""), "only `timeout`"),
        (entry.replace("open_url", "open"), "must be \"desktop.open_url\""),
        (entry.replace("builtin", "name"), "write builtin = "),
        (entry.repeat(2), "exists already"),
    ] {
        assert!(refusal(&text).contains(cause), "{text}");
    }
}

#[test]
fn keys_that_cannot_take_effect_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let program = "[[capability]]\nname = 'a'\nprogram = '/bin/true'\neffect = 'once'";
    let (stop, disk) = (
        "[[capability]]\nbuiltin = 'service.stop'",
        "[[check]]\nbuiltin = 'disk'",
    );
    for (start, rest, cause) in [
        (program, "interruptible = false", "needs `user`"),
        (
            program,
            "user = 'root'\noutput_files = [{ name = 'a' }]",
            "cannot have `output_files`",
        ),
        (
            program,
            "params = {}\ninput_schema = '{}'",
            "remove `input_schema`",
        ),
        (stop, "", "needs a list of units"),
        (stop, "units = ['t*']", "not the name of one unit"),
        (stop, "units = ['palyra-node.service']", "might not come back"),
        (stop, "units = ['till']\nuser = 'ann'", "takes only"),
        (disk, "every = '4s'", "between 5s and 24h"),
        (disk, "warning = 20\ncritical = 10", "must not be above"),
        (disk, disk, "exists already"),
        (
            "[[check]]",
            "name = 'a'\nprogram = '/bin/true'",
            "missing field `every`",
        ),
    ] {
        let file = dir.path().join("a.toml");
        std::fs::write(&file, format!("{start}\n{rest}")).unwrap();
        let message = load(&[file]).unwrap_err().message;
        assert!(message.contains(cause), "{rest}: {message}");
    }
}
