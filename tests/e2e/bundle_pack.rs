//! `palyra bundle pack`, `sign` and `verify`, which need no cluster.

use std::fs;
use std::path::Path;
use std::process::Command;

use palyra_bundle::{Bundle, Mode};
use palyra_tests::cluster::{Answer, binary, output};

use crate::bundle_kit::{Author, alter};

/// Runs a script in the author's directory, where `key` is the private key and `$REPOSITORY` the checkout.
fn shell(author: &Author, script: &str) -> Answer {
    let programs = binary("palyra").parent().unwrap().display().to_string();
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(author.path());
    command.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
    command.env("REPOSITORY", repository()).env("HOME", author.path());
    output(command.env_remove("SSH_AUTH_SOCK"))
}

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

#[track_caller]
fn refused(answer: &Answer, exit: i32, words: &str) {
    assert!(
        answer.code == exit && answer.err.contains(words),
        "{words}: exit code {}: {}",
        answer.code,
        answer.err
    );
}

#[test]
fn example_is_reproducible_and_checks_out_with_tar_and_ssh_keygen() {
    let author = Author::new();
    let pack = r#"
        palyra bundle pack "$REPOSITORY/cluster/example/bundle" --key key --out hello.bundle
        umask 077
        cp -r "$REPOSITORY/cluster/example/bundle" copy
        touch -d 2001-01-01 copy/*
        (printf '\357\273\277'; sed 's/$/\r/' "$REPOSITORY/cluster/example/bundle/bundle.toml") >copy/bundle.toml
        (cd copy; palyra bundle pack . --key ../key; palyra bundle pack bundle.toml --key ../key)
        cmp hello.bundle copy/hello-1.0.0.bundle
        cp key.pub author.pub"#;
    shell(&author, pack).ok();
    let page = fs::read_to_string(repository().join("docs/reference/bundles.md")).unwrap();
    let by_hand = page
        .split("```sh\n")
        .find(|block| block.starts_with("tar -xf"))
        .unwrap();
    shell(&author, by_hand.split("```").next().unwrap()).ok();
    assert!(
        shell(&author, "tar -xzf any.tar.gz; ./greet")
            .ok()
            .out
            .contains("Hello from")
    );

    let shown = shell(&author, "palyra bundle verify hello.bundle").ok().out;
    let listed = shell(&author, "ssh-keygen -l -f key.pub").ok().out;
    for word in [
        "1.0.0",
        "any (2 files",
        "hello.greet",
        listed.split(' ').nth(1).unwrap(),
    ] {
        assert!(shown.contains(word), "{word}: {shown}");
    }
    fs::write(
        author.path().join("list"),
        &shown[shown.find("[[key]]").unwrap()..],
    )
    .unwrap();
    let trusted = shell(
        &author,
        "palyra bundle verify hello.bundle --trusted-keys list -o json",
    )
    .ok();
    assert_eq!(trusted.field("trusted_by"), "list");
}

#[test]
fn second_signature_satisfies_the_list_and_altered_bytes_fail() {
    let (alice, bob) = (Author::new(), Author::new());
    let file = alice.pack("hello", "1.0", "compress = false", &[("data", b"the content")]);
    let verify = |list: &str| {
        fs::write(alice.path().join("list"), list).unwrap();
        shell(
            &alice,
            &format!("palyra bundle verify {file} --trusted-keys list"),
        )
    };
    let both = alice.trust(&["hello"]) + &bob.trust(&["hello"]) + "[signatures]\nhello = 2\n";
    refused(&verify(&bob.trust(&["*"])), 3, "N1243");
    let other = format!(
        "palyra bundle verify {file} --trusted-keys {}",
        alice.trust_file(&["other"])
    );
    refused(&shell(&alice, &other), 3, "N1244");
    alice.sign(&file);
    refused(&verify(&both), 3, "N1245");
    bob.sign(&file);
    verify(&both).ok();
    assert_eq!(
        Bundle::open(Path::new(&file)).unwrap().head().signatures().len(),
        2
    );
    for (text, code) in [("the content", "N1246"), ("\"version\": \"1.0", "N1242")] {
        alter(&file, text);
        refused(&verify(&both), 2, code);
        refused(
            &shell(&bob, &format!("palyra bundle sign {file} --key key")),
            2,
            code,
        );
    }
    refused(
        &shell(
            &alice,
            &format!("head -c 700 {file} >half; palyra bundle verify half"),
        ),
        2,
        "truncated",
    );
}

#[test]
fn key_with_a_passphrase_and_key_in_an_agent_sign() {
    let author = Author::new();
    let pack = r#"palyra bundle pack "$REPOSITORY/cluster/example/bundle" --out"#;
    let script = format!(
        r#"{pack} plain.bundle --key key
        ssh-keygen -q -p -P '' -N 'open sesame' -f key
        printf '#!/bin/sh\necho open sesame\n' >ask; chmod +x ask
        export SSH_ASKPASS="$PWD/ask" SSH_ASKPASS_REQUIRE=force
        {pack} asked.bundle --key key
        ssh-agent -a "$PWD/socket" sh -ec 'ssh-add -q key; rm key; {pack} agent.bundle --key key.pub'
        cmp plain.bundle asked.bundle; cmp plain.bundle agent.bundle"#
    );
    shell(&author, &script).ok();
    refused(&shell(&author, &format!("{pack} no --key key.pub")), 7, "N1251");
    refused(
        &shell(&author, &format!("{pack} no --key key")),
        7,
        "ssh-keygen -t ed25519",
    );
    let alone = format!("PATH=${{PATH%%:*}}; {pack} no --key key.pub");
    refused(&shell(&author, &alone), 7, "ssh-keygen is not in PATH");
}

fn capability(program: &str) -> String {
    format!("[[capability]]\nname = \"a\"\nprogram = \"{program}\"\neffect = \"once\"\n")
}

#[test]
fn pack_names_the_mistake_and_writes_nothing() {
    let author = Author::new();
    let tool = "[[tools]]\nname = \"t\"\nauthority = \"a\"\ncommand = [\"./absent\"]\n";
    for (rest, prepare, cause) in [
        (capability("./absent"), "", "./bundle.toml:3: program ./absent"),
        (capability("./run"), "chmod -x run", "chmod +x ./run"),
        (capability("run"), "", "write \"./run\""),
        (
            capability("./run") + "timout = \"1s\"",
            "",
            "bundle.toml:7: unknown field `timout`",
        ),
        (
            capability("not-installed-here") + "concurrency = 0",
            "",
            "`concurrency` must be",
        ),
        (
            "capability = [{ name = \"a\" }]".to_owned(),
            "",
            "on a line of its own",
        ),
        (tool.to_owned(), "", "of the tool t is not in the bundle"),
        (
            "[platforms]\nlinux-amd46 = \".\"".to_owned(),
            "",
            "is not a platform",
        ),
        (String::new(), "sed -i 's/\"1\"/1.10/' bundle.toml", "in quotes"),
        (String::new(), "ln -s ../key link", "leaves the bundle"),
        (String::new(), "mkfifo pipe", "not a regular file"),
        (String::new(), "touch RUN", "differ only in letter case"),
        (String::new(), "cp ../key id", "is a private key"),
        (
            String::new(),
            "ssh-keygen -q -t ecdsa -m PEM -N '' -f tls.key",
            "is a private key",
        ),
        (capability("./run"), "sed -i 's/$/\\r/' run", "./run cannot start"),
        (
            capability("./run").replace("\"a\"", "\"system.a\""),
            "",
            "system.* belongs to the agent",
        ),
    ] {
        let dir = author.source("hello", "1", &rest, &[("run", b"#!/bin/sh\n")]);
        let script = format!(
            "cd {}\n{prepare}\npalyra bundle pack . --key ../key",
            dir.display()
        );
        refused(&shell(&author, &script), 2, cause);
    }
    let over_key = r#"palyra bundle pack "$REPOSITORY/cluster/example/bundle" --key=~/key --out key"#;
    refused(&shell(&author, over_key), 2, "would overwrite the key");
    assert_eq!(
        shell(&author, "find . -name '*.bundle' -o -name '.palyra*'").out,
        ""
    );
}

#[test]
fn each_platform_gets_its_own_files() {
    let platforms = "[platforms]\n\"Linux/ARM64\" = [\"common\", \"arm\"]\n\
                     linux = [\"common\", \"script\"]\nwindows = \"windows\"\n";
    let tool = "[[tools]]\nname = \"t\"\nauthority = \"a\"\ncommand = [\"/bin/true\"]\n";
    let foreign = capability("not-installed-here").replace("\"a\"", "\"b\"");
    let files: [(&str, &[u8]); 4] = [
        ("common/lib/data", b"data"),
        ("arm/run", b"\x7fELF"),
        ("script/run", b"#!/bin/sh\n"),
        ("windows/run.exe", b"MZ"),
    ];
    let author = Author::new();
    let file = author.pack(
        "hello",
        "1",
        &[&capability("./run"), platforms, tool, &foreign].concat(),
        &files,
    );
    let bundle = Bundle::open(Path::new(&file)).unwrap();
    let manifest = bundle.head().manifest();
    assert_eq!(manifest.capability_names(), ["a", "b"]);
    assert_eq!(manifest.tool_names(), ["t"]);
    let chosen =
        ["linux-aarch64", "linux-x86_64", "windows-x86_64"].map(|name| manifest.archive_for(name).unwrap());
    assert_eq!(
        chosen.map(|archive| archive.platform.as_str()),
        ["linux-aarch64", "linux", "windows"]
    );
    let listed: Vec<_> = chosen[0]
        .files
        .iter()
        .map(|file| (file.path.as_str(), file.mode))
        .collect();
    assert_eq!(listed, [("lib/data", Mode::Plain), ("run", Mode::Executable)]);
    assert_eq!(manifest.archive_for("macos-aarch64").unwrap_err().code, "N1248");
}

#[test]
fn version_option_replaces_the_version_only_in_the_bundle() {
    let author = Author::new();
    let dir = author.source("hello", "0.0.0", "", &[("data", b"data")]);
    let written = fs::read(dir.join("bundle.toml")).unwrap();
    let pack = format!("palyra bundle pack {} --key key", dir.display());

    let packed = shell(&author, &format!("{pack} --version v1.2.3"));
    assert_eq!(packed.code, 0, "{}", packed.err);
    let bundle = Bundle::open(&author.path().join("hello-1.2.3.bundle")).unwrap();
    assert_eq!(bundle.head().manifest().version.to_string(), "1.2.3");
    assert_eq!(fs::read(dir.join("bundle.toml")).unwrap(), written);

    let described = shell(&author, &format!("{pack} --version v1.2.3-9-gabc1234"));
    assert!(described.err.contains("git describe"), "{}", described.err);
    refused(
        &shell(&author, &format!("{pack} --version main")),
        2,
        "is not a version",
    );
}
