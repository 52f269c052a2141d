//! The entries `[[file]]`: their rules, their templates and their grants.

use palyra_bundle::{Config, Manifest, Rules, Syntax, SystemFile, Trust, code, digest};
use proptest::prelude::*;

use crate::kit::{Author, Key, granted, seeded};
use crate::trials::golden;

const SETTINGS: &str = "[settings]\nfree = { type = 'string' }\nhost = { pattern = '[a-z.]+' }\n\
                        team = { one_of = ['day', 'night'], default = 'day' }\n";
/// Text with every character that some syntax treats specially.
const HOSTILE: &str = "[a1 \t\r\n\"'\\\\;#={}$é]{0,8}";

fn config(path: &str, keys: &str) -> String {
    format!("version = 1\n{SETTINGS}[[file]]\npath = '{path}'\n{keys}")
}

fn refusal(path: &str, keys: &str, source: &str) -> String {
    let author = Author::with(&[("a", source.as_bytes())]);
    let read = author.read(&config(path, &format!("source = 'a'\n{keys}")));
    read.err().map_or(String::new(), |error| error.message)
}

fn fill(syntax: Syntax, source: &str, secret: &str) -> Result<String, String> {
    let file = SystemFile {
        template: Some(syntax),
        secrets: vec!["wifi".to_owned()],
        ..SystemFile::default()
    };
    let secret = |_: &str| Some(secret.to_owned());
    let filled = file.render(&Rules::default(), &Config::default(), source.as_bytes(), &secret);
    filled.map(|bytes| String::from_utf8(bytes).unwrap())
}

#[test]
fn path_that_is_unsafe_or_belongs_to_palyra_is_refused() {
    for path in [
        "etc/hosts",
        "/etc/../etc/palyra/trusted-keys.toml",
        "/etc//hosts",
        "/etc/palyra",
        "/etc/palyra/trusted-keys.toml",
        "/etc/systemd/system/palyra-node.service.d/a.conf",
        "/usr/local/bin/palyra-agent",
        "/var/lib/palyra-runner/a",
        "/proc/sysrq-trigger",
    ] {
        assert!(refusal(path, "", "").contains("path"), "{path}");
    }
    assert_eq!(refusal("/etc/ssh/sshd_config.d/palyra.conf", "", ""), "");
    let nested = "[[file]]\npath = '/etc/a/b'\nsource = 'a'";
    assert!(refusal("/etc/a", nested, "").contains("cannot exist beside"));
}

#[test]
fn key_that_is_unsafe_or_has_no_effect_is_refused() {
    let secret = "template = 'plain'\nsecrets = ['wifi']";
    for (keys, source, cause) in [
        ("mode = '4755'", "", "three octal digits"),
        ("mode = 644", "", "expected a string"),
        (&format!("{secret}\nmode = '644'"), "", "last digit"),
        ("secrets = ['wifi']", "", "without `template`"),
        ("", "server {{ settings.host }}", "add `template`"),
        (
            "template = 'plain'",
            "server {{ settings.free }}",
            "accepts any text",
        ),
        ("template = 'plain'", "key {{ secrets.wifi }}", "do not list wifi"),
        ("validate = 'sshd -t'", "", "would check the old file"),
        ("reload = ['palyra-node']", "", "unit of Palyra"),
        ("reload = ['--force']", "", "not the name"),
    ] {
        let message = refusal("/etc/a", keys, source);
        assert!(message.contains(cause), "{keys}: {message}");
    }
}

#[test]
fn unsigned_value_cannot_grant_a_login() {
    let keys = "template = 'words'\nsecrets = ['wifi']";
    for (path, source) in [
        ("/root/.ssh/authorized_keys", "x {{ settings.host }}"),
        ("/root/.ssh/authorized_keys", "x {{ secrets.wifi }}"),
        ("/etc/ssh/keys/root", "ssh-ed25519 {{ settings.host }}"),
        ("/etc/shadow", "root:{{ secrets.wifi }}:"),
        ("/etc/sudoers.d/a", "User_Alias A = {{ settings.host }}"),
    ] {
        assert!(
            refusal(path, keys, source).contains("could grant a login"),
            "{path}"
        );
    }
}

#[test]
fn setting_chooses_among_signed_files() {
    let entry = |name: &str| {
        config(
            "/root/.ssh/authorized_keys",
            &format!("source = 'keys/{{{{ settings.{name} }}}}'"),
        )
    };
    let one = Author::with(&[("keys/day", b"")]);
    assert!(
        one.read(&entry("team"))
            .unwrap_err()
            .message
            .contains("keys/night")
    );
    let both = Author::with(&[("keys/day", b""), ("keys/night", b"")]);
    assert!(both.read(&entry("host")).unwrap_err().message.contains("one_of"));
    let source = both.read(&entry("team")).unwrap();
    let manifest = source.manifest();
    let chosen = |team: &str| {
        let config = Config {
            settings: [("team".to_owned(), team.to_owned())].into(),
            ..Config::default()
        };
        manifest.system_files[0].source_in(&manifest.settings, &config)
    };
    assert_eq!(chosen("night"), "keys/night");
    assert!(!chosen("../other").contains("other"));
}

#[test]
fn paths_limit_root_to_those_files() {
    let author = Author::with(&[("a", b"server {{ settings.host }} {{ secrets.key }}\r\n")]);
    let keys = "source = 'a'\nowner = 'root'\ngroup = 'adm'\nmode = '0640'\ntemplate = 'words'\nsecrets = ['key']\n\
                validate = 'chronyd -p -f %s'\nreload = 'chrony'";
    let bundle = author.pack(&config("/etc/chrony/conf.d/a.conf", keys));
    for (grants, refusal) in [
        ("services = true", Some(code::ROOT)),
        ("root = true\npaths = []", Some(code::ROOT)),
        (
            "root = true\npaths = ['/etc/chron', '/etc/*.conf']",
            Some(code::ROOT),
        ),
        ("paths = ['/etc/chrony']", Some(code::TRUST)),
        ("root = true\npaths = ['etc']", Some(code::TRUST)),
        ("root = true\npaths = ['/etc/chrony/']", None),
        ("root = true\npaths = ['/etc/chrony/*/*.conf']", None),
        ("root = true", None),
    ] {
        assert_eq!(
            granted(bundle.head(), grants).err().map(|error| error.code),
            refusal,
            "{grants}"
        );
    }
    let mut manifest = bundle.head().manifest().clone();
    let suggested = Trust::parse(&Trust::entry_for(&Key::new(1).line().parse().unwrap(), &manifest)).unwrap();
    assert!(suggested.verify(bundle.head()).is_ok());
    assert_eq!(
        suggested.verify_for_root(bundle.head()).unwrap_err().code,
        code::ROOT
    );

    assert!(manifest.reaches_cluster());
    // The archive's bytes depend on the compressor.
    manifest.archives[0].digest = digest(b"");
    manifest.archives[0].size = 0;
    golden("system-files.json", &manifest.encode());
    assert_eq!(
        Manifest::parse(&manifest.encode()).unwrap().oldest_agent(),
        Some("0.5.0")
    );
}

proptest! {
    #![proptest_config(seeded(400))]

    #[test]
    fn value_stays_in_its_field_of_a_key_file(value in HOSTILE) {
        let filled = fill(Syntax::Keyfile, "[wifi]\r\npsk={{ secrets.wifi }}\r\nmode=a\r\n", &value).unwrap();
        let lines = Vec::from_iter(filled.split(['\n', '\r']));
        prop_assert_eq!(lines.len(), 4);
        let mut read = String::new();
        let mut characters = lines[1].strip_prefix("psk=").unwrap().trim().chars();
        while let Some(character) = characters.next() {
            read.push(match (character, characters.clone().next()) {
                ('\\', Some(escaped)) => {
                    characters.next();
                    [' ', '\n', '\r', '\t', '\\']["snrt\\".find(escaped).unwrap()]
                }
                _ => character,
            });
        }
        prop_assert_eq!(read, value.clone());
        let as_key = fill(Syntax::Keyfile, "{{ secrets.wifi }}=a", &value);
        prop_assert!(as_key.is_err());
    }

    #[test]
    fn value_in_an_ini_file_is_written_as_it_is_or_refused(value in HOSTILE) {
        let template = "[auth]\nrealm = {{ secrets.wifi }}\n";
        prop_assert!(fill(Syntax::Ini, template, "Oslo Sentrum: 1").is_ok());
        if let Ok(filled) = fill(Syntax::Ini, template, &value) {
            prop_assert_eq!(filled, format!("[auth]\nrealm = {value}\n"));
            prop_assert_eq!(value.trim(), &value);
            prop_assert!(!value.contains(['\n', '\r', '#', ';', '"', '\\', '%', '$']));
        }
        prop_assert!(fill(Syntax::Ini, "[{{ secrets.wifi }}]", &value).is_err());
        prop_assert!(fill(Syntax::Ini, "; a = {{ secrets.wifi }}", "b c").is_err());
    }

    #[test]
    fn value_stays_in_its_field_for_wpa_supplicant(value in HOSTILE) {
        let starts_a_comment = value.contains('"') && value.contains('#');
        let can_be_quoted = !starts_a_comment && !value.contains(char::is_control);
        let filled = fill(Syntax::WpaSupplicant, "network={\n\tpsk=\"{{ secrets.wifi }}\"\n}\n", &value);
        prop_assert_eq!(filled.ok(), can_be_quoted.then(|| format!("network={{\n\tpsk=\"{value}\"\n}}\n")));
    }
}
