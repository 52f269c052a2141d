//! Compares the YAML reader with libyaml (through `serde_yaml_ng`).

use serde_json::Value;

use super::read;

fn json(text: &str) -> String {
    let mut out = String::new();
    let documents = read(text, false).unwrap_or_else(|mistakes| panic!("{text}\n{mistakes:?}"));
    documents
        .iter()
        .for_each(|document| document.write_json(&mut out));
    out
}

#[track_caller]
fn assert_agrees_with_libyaml(text: &str) {
    let mut theirs: serde_yaml_ng::Value = serde_yaml_ng::from_str(text).expect(text);
    // One call merges only one level of a chain.
    (0..8).for_each(|_| theirs.apply_merge().unwrap());
    let ours: Value = serde_json::from_str(&json(text)).expect(text);
    assert_eq!(ours, serde_json::to_value(theirs).expect(text), "{text}");
}

/// Scalars that mean the same inside and outside brackets.
const SCALARS: &str = "a|b c|é😀|no|on|null|~|True|FALSE|tRue|0|-7|+7|007|-01|0x1F|-0x1f|0x|0o17|0b11|1_000|1.10|.5|5.|\
    -.5e3|01.5|1e3|1E+3|1e|.|1234e567|inf|nan|1.2.3|2026-01-02|1:30|a#b|-a|'1'|''|'it''s'|'a\n\n b'|\
    \"]\\t\\u00e9\\x41\"|\
    \"a\\\n b\"|!!str 1|!!int '5'|!!float 1.5|!!bool true|!!null ~|!!binary aGk=|!<tag:a,2026:b> 1";

/// Writes random YAML. Each anchor has a new name, because `serde_yaml_ng` confuses anchors after a reused one.
#[derive(Default)]
struct Writer {
    seed: u64,
    /// For each anchor so far, whether it is a table.
    anchors: Vec<bool>,
}

impl Writer {
    fn below(&mut self, bound: usize) -> usize {
        self.seed =
            (self.seed.wrapping_mul(6_364_136_223_846_793_005)).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) as usize % bound
    }

    fn pick<'a>(&mut self, choices: &'a str) -> &'a str {
        let all = Vec::from_iter(choices.split('|'));
        all[self.below(all.len())]
    }

    /// A value in block style if `indent` is given, and otherwise one that can stand inside brackets.
    fn value(&mut self, depth: usize, indent: Option<&str>) -> String {
        let kind = self.below(if depth == 0 { 3 } else { 7 });
        let text = match (kind, indent) {
            (0, _) if !self.anchors.is_empty() => return format!("*a{}", self.below(self.anchors.len())),
            (1, Some(indent)) => {
                let style = ["|", ">"][self.below(2)];
                let end = self.pick("|-|+");
                format!("{style}{end}\n{indent}one\n{indent}# two\n\n{indent}  three")
            }
            (..3, _) => self.pick(SCALARS).to_owned(),
            _ => self.collection(kind > 4, depth - 1, indent.filter(|_| kind.is_multiple_of(2))),
        };
        if self.below(4) > 0 {
            return text;
        }
        self.anchors.push(kind > 4);
        format!("&a{} {text}", self.anchors.len() - 1)
    }

    fn collection(&mut self, is_table: bool, depth: usize, indent: Option<&str>) -> String {
        let deeper = indent.map(|indent| format!("{indent}  "));
        let mut parts = Vec::new();
        let base = self.below(self.anchors.len() + 1);
        if is_table && self.anchors.get(base) == Some(&true) {
            parts.push(format!(
                "<<: {}",
                self.pick("*a|[*a, {z: 1}]").replace("*a", &format!("*a{base}"))
            ));
        }
        for key in &["k", "'l'", "\"m n\""][self.below(3)..] {
            let lead = if is_table {
                &format!("{key}: ")
            } else {
                indent.map_or("", |_| "- ")
            };
            parts.push(format!("{lead}{}", self.value(depth, deeper.as_deref())));
        }
        let gap = self.pick("| |\n|\n   | # note\n ");
        let [open, close] = [["[", "]"], ["{", "}"]][usize::from(is_table)];
        match indent {
            Some(indent) => String::from_iter(parts.iter().map(|part| format!("\n{indent}{part}"))),
            None => format!("{open}{gap}{}{gap}{close}", parts.join(&format!(",{gap}"))),
        }
    }
}

#[test]
fn random_yaml_agrees_with_libyaml_and_its_json_is_read_unchanged() {
    for seed in 0..1500 {
        let mut writer = Writer {
            seed,
            ..Writer::default()
        };
        let text = writer.collection(true, 3, Some("")) + writer.pick("|\n|\n\n|\n...\n");
        assert_agrees_with_libyaml(&text);
        let compact = json(&text);
        assert_eq!(json(&compact), compact);
    }
}

#[test]
fn forms_that_only_libyaml_allows_are_read_like_libyaml() {
    for text in [
        "a: 'b'#c\nd: [e]#f",
        "a: [cat, -]",
        "a: ['b'\n\t]",
        "a:\n  b: {\n\t\"c\": [\n\t\t\"1\"\n\t],\n\n\t\"d\": \"\t\"\n}\ne: |\n  f\n  \tg",
        "a: &x b\n*x: c\nd: {*x: e}",
        "a: '{\n  \"b\": 1\n}'",
    ] {
        assert_agrees_with_libyaml(text);
    }
    assert_eq!(
        json("%YAML 1.1\n---\na: 1\n%YAML 1.1\n---\nb:"),
        r#"{"a":1}{"b":null}"#
    );
}

#[test]
fn alias_takes_the_latest_anchor_of_its_name() {
    assert_eq!(
        json("[&n web, &n till, &d db, *n, *d]"),
        r#"["web","till","db","till","db"]"#
    );
    assert_eq!(json("[&n [&n 1], *n, &m 2, *n]"), "[[1],1,2,1]");
    assert!(read("&n 1\n---\n*n", false).is_err() && read("&n [*n]", false).is_err());
}

#[test]
fn json_that_is_not_yaml_is_read() {
    let key = "k".repeat(2000);
    let raw = "\u{7f}\u{85}\u{9f} \u{2028} \u{feff}\u{ffff}";
    let text = format!(
        "\t{{\n\t\"{key}\"\n\t:\t[\"\\ud83d\\ude00\\/\", \"{raw}\", 1e999],\"input\":{{\"<<\":{{}}}}}}"
    );
    assert_eq!(
        json(&text),
        format!(r#"{{"{key}":["😀/","{raw}",1e999],"input":{{"<<":{{}}}}}}"#)
    );
}
