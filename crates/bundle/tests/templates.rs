//! Configuration templates, the other keys of format 3, and the masking of a service's output.

use std::fs;

use palyra_bundle::output::{self, Mask};
use palyra_bundle::{Manifest, Source, Syntax, Template};
use proptest::prelude::*;

use crate::kit::seeded;
use crate::trials::golden;

/// Text with every character that some syntax treats specially.
const HOSTILE: &str = "[a1 \t\r\n\0\"'\\\\;#{}$,:=é😀]{0,8}";

fn fill(syntax: Syntax, text: &str, value: &str) -> Result<String, String> {
    let template = Template {
        file: "app.conf".to_owned(),
        syntax,
    };
    template.render(&text.replace('@', "{{ secrets.key }}"), &|_| {
        Some(value.to_owned())
    })
}

/// Splits a file into words as Redis does, or as nginx does. The end of a directive is a word too.
fn words(text: &str, syntax: Syntax) -> Vec<Vec<u8>> {
    let ends: &[u8] = if syntax == Syntax::Nginx { b";{}" } else { b"\n" };
    let mut all = Vec::new();
    let mut bytes = text.bytes().peekable();
    while let Some(first) = bytes.next() {
        let mut word = Vec::new();
        if ends.contains(&first) {
            word = b"END".to_vec();
        } else if first.is_ascii_whitespace() {
            continue;
        } else if first == b'"' {
            while let Some(byte) = bytes.next().filter(|byte| *byte != b'"') {
                word.push(match byte {
                    b'\\' if syntax == Syntax::Redis && bytes.next_if_eq(&b'x').is_some() => {
                        hex::decode([bytes.next().unwrap(), bytes.next().unwrap()]).unwrap()[0]
                    }
                    b'\\' => bytes.next().unwrap(),
                    other => other,
                });
            }
        } else {
            word.push(first);
            while let Some(byte) = bytes.next_if(|byte| !byte.is_ascii_whitespace() && !ends.contains(byte)) {
                word.push(byte);
            }
        }
        all.push(word);
    }
    all
}

proptest! {
    #![proptest_config(seeded(400))]

    #[test]
    fn program_reads_exactly_the_value_in_exactly_its_field(value in HOSTILE) {
        let inside = format!("<{value}>");
        let expected = ["a", &value, &inside, "END", "b", "END"].map(|word| word.as_bytes().to_vec());
        let redis = fill(Syntax::Redis, "a @ \"<@>\"\nb\n", &value).unwrap();
        prop_assert_eq!(redis.lines().count(), 2);
        prop_assert_eq!(words(&redis, Syntax::Redis), expected.clone());
        match fill(Syntax::Nginx, "a @ \"<@>\"; b;", &value) {
            Ok(nginx) => prop_assert_eq!(words(&nginx, Syntax::Nginx), expected),
            Err(_) => prop_assert!(value.contains(['$', '\t', '\r', '\n', '\0'])),
        }
        let json = fill(Syntax::Json, r#"{"a":"@"}"#, &value).unwrap();
        prop_assert_eq!(json.parse::<serde_json::Value>().unwrap(), serde_json::json!({"a": value}));
        let table: toml::Table = fill(Syntax::Json, "a = \"@\"", &value).unwrap().parse().unwrap();
        prop_assert_eq!((table.len(), table["a"].as_str()), (1, Some(value.as_str())));
    }

    #[test]
    fn no_value_adds_a_line_to_any_template(text in "[a@ \n\"'\\\\;#{}]{0,12}", value in HOSTILE) {
        for syntax in [Syntax::Plain, Syntax::Words, Syntax::Redis, Syntax::Nginx, Syntax::Json] {
            if let Ok(filled) = fill(syntax, &text, &value) {
                prop_assert_eq!(filled.matches(['\n', '\r', '\0']).count(), text.matches('\n').count());
            }
        }
    }

    #[test]
    fn filled_line_that_a_program_prints_is_masked(tail in HOSTILE) {
        let value = format!("canary{tail}");
        for syntax in [Syntax::Redis, Syntax::Nginx, Syntax::Json] {
            if let Ok(line) = fill(syntax, "key \"@\"", &value) {
                let masked = Mask::of([value.clone()]).apply(&line);
                prop_assert!(masked.starts_with("key \"[secret]") && masked.len() <= 14, "{masked}");
            }
        }
    }
}

#[test]
fn value_is_refused_where_it_cannot_be_quoted() {
    for (syntax, text, cause) in [
        (Syntax::Plain, "key = \"@\"", "give the template a `syntax`"),
        (Syntax::Redis, "key '@'", "between double quotes"),
        (Syntax::Redis, "key a@", "between double quotes"),
        (Syntax::Redis, "key a\"b \"@\"", "between double quotes"),
        (Syntax::Nginx, "key a=\"@\";", "between double quotes"),
        (Syntax::Nginx, "key \"a\nb \"@\";", "line 2"),
        (Syntax::Json, "{\"key\": @}", "between double quotes"),
        (Syntax::Redis, "key \"\\@\"", "follows a backslash"),
        (Syntax::Words, "key @", "white space"),
        (Syntax::Json, "key: |-\n  a\n\n  \"@\"", "line 4"),
        (Syntax::Json, "@ = 1", "name of a directive"),
        (Syntax::Json, "{\"a@\": 1}", "name of a directive"),
        (Syntax::Redis, "a b\n @ yes", "name of a directive"),
        (Syntax::Nginx, "a b; \"@\";", "name of a directive"),
    ] {
        let error = fill(syntax, text, "canary two").unwrap_err();
        assert!(
            error.contains(cause) && !error.contains("canary"),
            "{text}: {error}"
        );
    }
    assert_eq!(fill(Syntax::Words, "key @", "a:b==").unwrap(), "key a:b==");
    assert!(fill(Syntax::Json, "a: |\n  text\nb: \"@:@\"", "c d").is_ok());
    let saved = fill(Syntax::Redis, "\u{feff}# it's {{ \"{{\" }}\r\nkey @\r\n", "a b");
    assert_eq!(saved.unwrap(), "# it's {{\r\nkey \"a b\"\r\n");
}

const BUNDLE: &str = "name = 'pos'\nversion = '1'\ntrial.restore_data = true\nsettings.port = { min = 1, max = 9999 }\n\
    [[service]]\nname = 'api'\nprogram = 'api'\nafter = ['db']\nshare_logs = true\n\
    [[service]]\nname = 'db'\nprogram = 'redis-server'\nargs = ['{db.conf}']\nsecrets = ['password']\n\
    ready_port = '{{ settings.port }}'\ntemplates = [{ file = 'db.conf', syntax = 'redis' }]\n";

fn read(config: &str, template: &str) -> Result<Manifest, String> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("bundle.toml"), config).unwrap();
    fs::write(dir.path().join("db.conf"), template).unwrap();
    let source = Source::read(dir.path(), None).map_err(|error| error.message)?;
    Ok(source.manifest().clone())
}

#[test]
fn format_3_keeps_its_bytes_and_pack_finds_its_mistakes() {
    let manifest = read(
        BUNDLE,
        "port {{settings.port}}\nrequirepass {{ secrets.password }}\n",
    )
    .unwrap();
    assert_eq!((manifest.format, manifest.oldest_agent()), (3, Some("0.5.0")));
    golden("templates.json", &manifest.encode());
    assert_eq!(Manifest::parse(&manifest.encode()), Ok(manifest));
    for (old, new, template, cause) in [
        (
            "",
            "",
            "a {{ settings.prot }}",
            "line 1: the service has no settings.prot",
        ),
        ("", "", "a {{ secrets.other }}", "has no secrets.other"),
        ("", "", "a {{ port }}", "is not settings.NAME"),
        ("", "", "a {{ settings.port", "not closed"),
        ("['db']", "['cache']", "", "not a service of this bundle"),
        ("{db.conf}", "--config=./db.conf", "", "write {db.conf}"),
        ("{db.conf}", "{DB.conf}", "", "write {db.conf}"),
        ("['db']", "[]", "", "`ready_port` has no effect"),
        ("name = 'db'", "name = 'db'\nafter = ['api']", "", "cycle"),
        ("{{ settings.port }}", "port", "", "`ready_port` must be"),
        ("file = 'db.conf'", "file = '../db.conf'", "", "lack the template"),
        ("file = 'db.conf'", "file = 'password'", "", "or of a secret"),
    ] {
        let error = read(&BUNDLE.replacen(old, new, 1), template).unwrap_err();
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

#[test]
fn output_is_masked_in_the_usual_spellings_and_cut_to_its_end() {
    let mask = Mask::of(["open sesame", "sesame seed", "{\nline one\n}"].map(str::to_owned));
    assert_eq!(
        mask.apply("a open sesame seed, open%20sesame, b3BlbiBzZXNhbWU, { line one"),
        "a [secret], [secret], [secret], { [secret]"
    );
    let mask = Mask::of(["ž/9&x", "Zx81kQpLm42VbnRt77YhG"].map(str::to_owned));
    for spelling in [r"\u017e/9&x", "%C5%BE/9%26x", r"\xc5\xbe/9&x", "kQpLm42VbnRt7"] {
        assert_eq!(mask.apply(spelling), "[secret]");
    }
    let long = format!("first\n{}end\n", "é".repeat(output::MAX));
    let joined = output::join(&[&long, "", &long.replace("first", "second")]);
    assert!(
        joined.len() <= output::MAX && joined.starts_with("first\né") && joined.contains("end\nsecond\né")
    );
}
