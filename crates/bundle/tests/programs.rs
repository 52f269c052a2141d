//! Packs and installs what real programs consist of: links, Python's caches, and text that looks like a key.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use palyra_bundle::{Link, Manifest, Result, Scratch, Source, Store, Trust, check_files, code, unpack};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use tempfile::{TempDir, tempdir};

use crate::kit::{Key, honest, install, seeded, verified};

fn sh(dir: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(dir);
    let output = command.env_remove("PYTHONDONTWRITEBYTECODE").output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Reads the directory that `script` fills.
fn read(version: &str, script: &str) -> (Result<Source>, TempDir) {
    let dir = tempdir().unwrap();
    fs::write(
        dir.path().join("bundle.toml"),
        format!("name = 'hello'\nversion = '{version}'\n"),
    )
    .unwrap();
    sh(dir.path(), script);
    (Source::read(dir.path(), None), dir)
}

#[test]
fn links_inside_the_bundle_are_installed_and_checked() {
    let script = "mkdir -p lib/z bin; echo z >lib/z/z.1.2; ln -s z.1.2 lib/z/z.1; ln -s ./lib/z/ short
                  ln -s ../short/../z/z.1 bin/z; ln -s .. lib/root";
    let (source, dir) = read("1", script);
    let mut source = source.unwrap();
    let scratch = Scratch::beside(&dir.path().join("out")).unwrap();
    let manifest = Manifest::parse(&source.pack(&scratch).unwrap()).unwrap();
    assert_eq!((manifest.format, manifest.oldest_agent()), (2, Some("0.4.0")));
    assert_eq!(
        manifest.archive_for("windows-x86_64").unwrap_err().code,
        code::PLATFORM
    );
    for damage in [
        "ln -sfn /bin/sh bin/z",
        "rm short",
        "rm bin/z; echo z >bin/z",
        "mv bin lib; ln -s lib/bin",
    ] {
        let installed = source.rehearse("any", &scratch).unwrap();
        assert_eq!(sh(&installed, "cat lib/root/bin/z"), "z\n");
        check_files(&manifest, "any", &installed).unwrap();
        sh(&installed, damage);
        assert_eq!(
            check_files(&manifest, "any", &installed).unwrap_err().code,
            code::ALTERED,
            "{damage}"
        );
        fs::remove_dir_all(installed).unwrap();
    }
}

#[test]
fn one_error_names_every_refused_link() {
    let script =
        "mkdir d; touch d/f pyvenv.cfg; ln -s .. d/good; ln -s /bin/sh l1; ln -s l1 l2; ln -s ../x l3
                  ln -s d/good/.. l4; ln -s D/f l5; ln -s l6 l6; ln -s d/f/.. l7; ln -s bundle.toml l8";
    let error = read("1", script).0.unwrap_err();
    assert!(
        (1..=8).all(|n| error.message.contains(&format!("\"l{n}\" ->"))),
        "{error}"
    );
    assert!(!error.message.contains("good\" ->") && error.next.contains("pip install --target"));
    let windows = "touch f; ln -s f l; printf '[platforms]\\nwindows = \".\"' >>bundle.toml";
    assert!(read("1", windows).0.unwrap_err().message.contains("for Windows"));
}

proptest! {
    #![proptest_config(seeded(400))]

    /// The kernel is the reference for where a link leads.
    #[test]
    fn signed_links_are_accepted_only_if_they_stay_inside(
        links in vec((
            select(vec!["l", "d/l", "d/m", "L", "D", "l/m", "d"]),
            vec(select(vec!["..", "..", ".", "", "d", "d", "f", "l", "L", "m"]), 1..4),
        ), 1..3),
    ) {
        let (mut manifest, archive) = honest(&[("d/f", "one")]);
        let link = |(path, parts): (&str, Vec<&str>)| Link { path: path.into(), target: parts.join("/") };
        let links: Vec<_> = links.into_iter().map(link).collect();
        (manifest.format, manifest.archives[0].links) = (2, links.clone());
        let parent = tempdir().unwrap();
        let dir = parent.path().canonicalize().unwrap().join("new");
        match verified(&manifest) {
            Err(error) => prop_assert_eq!(error.code, code::UNSAFE),
            Ok(signed) => {
                unpack(&signed, "any", archive.as_slice(), &dir).unwrap();
                for path in links.iter().map(|link| dir.join(&link.path)) {
                    prop_assert!(path.canonicalize().unwrap().starts_with(&dir));
                    prop_assert!(path.ancestors().skip(1).all(|parent| !parent.is_symlink()));
                }
            }
        }
    }

    #[test]
    fn key_is_found_after_any_text_but_not_when_shortened(
        before in "(-----BEGIN |PRIVATE KEY|-----|-----END |\u{feff}|[ -~\n]){0,12}",
        end in select(vec!["\n", "\r\n", "\\n", "\n    ", " "]),
        far in select(vec![0, 0, 0, 0, 0, 0, 0, (1 << 20) - 60]),
        dots in select(vec!["", "..."]),
    ) {
        let (_, dir) = read("1", "");
        let key = format!("-----BEGIN PRIVATE KEY-----{end}{}{dots}{end}-----END PRIVATE KEY-----", "M".repeat(64));
        fs::write(dir.path().join("file"), format!("x{}{before}{key}", " ".repeat(far))).unwrap();
        prop_assert_eq!(Source::read(dir.path(), None).is_err(), dots.is_empty());
    }
}

#[test]
fn keys_are_refused_in_any_block_and_reported_in_source_code() {
    let keys = "ssh-keygen -q -t ed25519 -N '' -f .git; ssh-keygen -q -t ecdsa -m PEM -N secret -f .palyra
        (printf '\\357\\273\\277'; sed 's/$/\\r/' .git) >k1; iconv -t UTF-16 .git >k2
        printf -- '-----BEGIN EC PARAMETERS-----\\nBggqhkjOPQMBBw==\\n-----END EC PARAMETERS-----\\n' |
            cat - .palyra >k3";
    let error = read("1", keys).0.unwrap_err();
    assert!(
        ["k1", "k2", "k3"].iter().all(|name| error.message.contains(name)),
        "{error}"
    );
    let mentions = "ssh-keygen -q -t ed25519 -N '' -f .git; (echo; cat .git) >test.py; (printf '\\0'; cat .git) >lib.so
        (echo; sed '2,$s/^[^-].*/XXXXXXXXXXXXXXXXXXXXXXXX/' .git) >env.example; (echo; head -1 .git) >parse.js";
    let notes = read("1", mentions).0.unwrap().notes();
    assert!(
        notes[1].contains("test.py") && !notes[1].contains("parse.js"),
        "{notes:?}"
    );
}

#[test]
fn pack_names_what_it_leaves_out_and_warns_of_git_versions() {
    let golden = Path::new("tests/golden/hello.bundle").canonicalize().unwrap();
    let script = format!("cp {golden:?} old.bundle; mkdir __pycache__; touch ca.bundle __pycache__/a.pyc");
    let source = read("1", &script).0.unwrap();
    assert!(source.manifest().archives[0].paths().eq(["ca.bundle"]));
    let notes = source.notes().concat();
    assert!(
        notes.contains("old.bundle") && notes.contains("__pycache__"),
        "{notes}"
    );
    for (version, warns, format) in [
        ("v1.4.2-9-gabc1234", true, 1),
        ("1.4.2-rc.1-10-g0123abc-dirty", true, 1),
        ("1.4.2-gamma", false, 1),
        ("1.4.2.9+gabc1234", false, 2),
    ] {
        let source = read(version, "").0.unwrap();
        let found = (
            source.notes().concat().contains("git describe"),
            source.manifest().format,
        );
        assert_eq!(found, (warns, format), "{version}");
    }
}

#[test]
fn bundle_with_a_newer_key_names_the_oldest_agent_and_keeps_its_format() {
    let source = read(
        "1",
        r#"printf '[[capability]]\nname = "a"\noutput = "text"' >>bundle.toml"#,
    )
    .0
    .unwrap();
    assert_eq!(
        (source.manifest().format, source.manifest().oldest_agent()),
        (1, Some("0.4.0"))
    );
}

#[test]
fn excluded_paths_are_neither_packed_nor_checked() {
    let script = r#"echo 'exclude = ["node_modules/*/test/", "*.log", "/top"]' >>bundle.toml
        mkdir -p node_modules/ssh2/test lib/test logs; ssh-keygen -q -t ed25519 -N '' -f node_modules/ssh2/test/key
        touch lib/a.log lib/test/kept lib/top top"#;
    let source = read("1", script).0.unwrap();
    assert!(
        source.manifest().archives[0]
            .paths()
            .eq(["lib/test/kept", "lib/top"])
    );
    assert!(source.notes()[0].contains("logs"), "an empty directory is named");
    let error = read("1", "echo 'exclude = [\"[\"]' >>bundle.toml").0.unwrap_err();
    assert!(error.message.contains("is not a pattern"), "{error}");
}

#[test]
fn unsigned_python_caches_are_deleted_and_the_bundle_stays_valid() {
    let cache = |name| format!("pkg/__pycache__/{name}.cpython-311.pyc");
    let rewritten = cache("a");
    let intact = cache("b");
    let added = cache("c");
    let (manifest, archive) = honest(&[("pkg/a.py", "source"), (&rewritten, "old"), (&intact, "old")]);
    let parent = tempdir().unwrap();
    let dir = parent.path().join("new");
    unpack(&verified(&manifest).unwrap(), "any", archive.as_slice(), &dir).unwrap();
    sh(
        &dir,
        &format!("printf new | tee {rewritten} {added} pkg/data; mkdir ../other; touch ../other/a.pyc"),
    );
    symlink("../other", dir.join("__pycache__")).unwrap();
    for _ in 0..2 {
        check_files(&manifest, "any", &dir).unwrap();
        assert_eq!(
            sh(&dir, "find -L * -name '*.pyc'; ls pkg/data ../other/*"),
            format!("{intact}\n../other/a.pyc\npkg/data\n")
        );
    }
    sh(&dir, "rm -r pkg/__pycache__");
    check_files(&manifest, "any", &dir).unwrap();
}

#[test]
fn rollback_after_a_key_rotation_names_the_installation() {
    let dir = tempdir().unwrap();
    install(dir.path(), "1+7", "one").unwrap();
    install(dir.path(), "2", "two").unwrap();
    let rotated = Trust::parse(&Key::new(2).entry("*")).unwrap();
    let error = Store::at(dir.path())
        .previous("hello")
        .unwrap()
        .unwrap()
        .check(&rotated, "any")
        .unwrap_err();
    assert!(
        error.code == code::UNTRUSTED && error.next.contains("palyra bundle install hello@1+7"),
        "{error:?}"
    );
}
