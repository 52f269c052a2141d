//! Checks that every error code has a page in `docs/errors`, and that every page has a code.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use palyra_state::{Class, Code, Reject};
use prost::Message as _;

use crate::kit::EXTRAS;

fn pages() -> PathBuf {
    Path::new(".").join("../../docs/errors")
}

/// The headings of the index, by the prefix of their codes. Each extra domain names its own in `kit/extras`.
const SECTIONS: &[(&str, &str)] = &[
    ("E01", "Cluster and replicas"),
    ("E02", "Operators and access policy"),
    ("E03", "Devices and their certificates"),
    ("E04", "Pairing"),
    ("E05", "Nodes"),
    ("E06", "Jobs"),
    ("E07", "Root CAs, intermediate CAs and revocation lists"),
    ("E08", "Workers, runs and leases"),
    ("E09", "Requests, approvals and grants"),
    (
        "E10",
        "Errors from a replica: admission, sessions, QUIC and the feed",
    ),
    ("E12", "Secrets and the key encryption key"),
    ("E13", "Egress proxies and their policy"),
    ("E14", "Backups"),
    ("E15", "Replica replacement and health"),
    ("E215", "Labels and facts"),
    ("E228", "MCP server"),
    ("E229", "MCP server"),
    ("E236", "Proxies"),
    ("E251", "Blobs that lack copies"),
    ("E252", "Storing and sending the bytes of blobs"),
    ("E254", "File transfers, and the large files of runs"),
    ("E258", "Files of jobs"),
    ("E24", "Downloads of the agent"),
    ("E23", "Memory, routines and the history of budgets"),
    ("E22", "Byte streams, required isolation and browser sessions"),
    ("E330", "Replaced and cloned machines"),
    ("E90", "`palyra` and other clients"),
    ("E91", "The `palyrad` process"),
    ("N", "The agent of a node or worker"),
];

const INTRODUCTION: &str = "# Error codes

<!-- Generated from the titles of the pages by crates/state/tests/errors.rs. UPDATE_EXPECT=1 rewrites it. -->

Every error has a code, and each code has a page that explains the cause and what to do. Programs can rely on the code
and on its class; the wording may change. On a page, `…` stands for a name or value in the message.
`palyra explain CODE` prints a page.
";

#[test]
fn error_documentation_index_lists_every_page() {
    let files = std::fs::read_dir(pages()).unwrap();
    let names: BTreeSet<_> = files
        .map(|file| file.unwrap().file_name().into_string().unwrap())
        .collect();
    let (mut index, mut section) = (INTRODUCTION.to_owned(), "");
    for name in names.iter().filter(|name| *name != "README.md") {
        let mut sections = SECTIONS.iter().chain(EXTRAS.iter().map(|extra| &extra.errors));
        let (prefix, heading) = sections.find(|(prefix, _)| name.starts_with(prefix)).expect(name);
        if std::mem::replace(&mut section, prefix) != *prefix {
            index += &format!("\n## {prefix:x<5}: {heading}\n");
        }
        let page = std::fs::read_to_string(pages().join(name)).unwrap();
        let (code, title) = page.lines().next().unwrap()[2..].split_once(' ').expect(name);
        index += &format!("- [{code}]({name}) {title}\n");
    }
    crate::expect_file("../../docs/errors/README.md", &index);
}

#[test]
fn every_error_code_has_a_documentation_page() {
    for code in Code::all() {
        let path = pages().join(format!("{code}.md"));
        let page =
            std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        assert!(
            page.starts_with(&format!("# {code} {code:?}\n")),
            "the title of {}",
            path.display()
        );
        let class = format!("Class: `{}`", code.class().as_str());
        assert!(page.contains(&class), "{} does not say {class}", path.display());
        for heading in ["## Why\n", "## What to do\n"] {
            assert!(page.contains(heading), "{} has no {heading}", path.display());
        }
    }
}

#[test]
fn every_documented_state_machine_error_exists_in_the_code() {
    let codes: BTreeSet<String> = Code::all().map(|code| format!("{code}.md")).collect();
    // The directory also holds pages for other error families, with other letters or numbers.
    let mine = |name: &str| {
        let domain = name.strip_prefix("E0").and_then(|rest| rest.get(..1));
        matches!(domain, Some("1" | "2" | "3" | "4" | "5" | "6" | "7" | "8" | "9"))
    };
    for entry in std::fs::read_dir(pages()).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(!mine(&name) || codes.contains(&name), "{name} has no code");
    }
}

#[test]
fn error_message_includes_its_arguments_and_survives_encoding() {
    let reject = Reject::new(Code::JoinTokenUsed, [&"T", &2]);
    assert_eq!(reject.code(), "E0107");
    assert_eq!(reject.message(), "join token T was used already, by replica 2");
    assert!(reject.next().contains("palyra cluster join-token"));
    let decoded = Reject::decode(reject.encode_to_vec().as_slice()).unwrap();
    assert_eq!(decoded, reject);
}

#[test]
fn timestamps_in_messages_are_shown_as_dates() {
    let reject = Reject::new(Code::JoinTokenExpired, [&"T", &1_795_262_400_000_u64]);
    assert_eq!(
        reject.message(),
        "join token T expired at 2026-11-21 12:00:00 UTC"
    );
}

#[test]
fn error_messages_are_non_empty_and_have_no_trailing_period() {
    for code in Code::all() {
        let reject = Reject::decode(prost_message(code.number()).as_slice()).unwrap();
        for text in [reject.message(), reject.next()] {
            assert!(!text.is_empty() && !text.ends_with('.'), "{code}: {text}");
        }
    }
}

#[test]
fn error_documentation_quotes_the_actual_messages() {
    for code in Code::all() {
        let reject = Reject::decode(prost_message(code.number()).as_slice()).unwrap();
        let page = std::fs::read_to_string(pages().join(format!("{code}.md"))).unwrap();
        let quoted: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("> ")).collect();
        let said = [sentence(&reject.message()), sentence(&reject.next())];
        assert_eq!(quoted, said, "{code}");
    }
}

fn sentence(text: &str) -> String {
    let mut symbols = text.chars();
    let first = symbols.next().unwrap().to_uppercase();
    format!("{first}{}.", symbols.as_str())
}

#[test]
fn unknown_error_code_is_attributed_to_a_newer_release() {
    let reject = Reject::decode(prost_message(990).as_slice()).unwrap();
    assert_eq!(
        (reject.code().as_str(), reject.class()),
        ("E0990", Class::Precondition)
    );
    assert!(reject.message().contains("later version"), "{reject}");
}

#[test]
fn placeholders_inside_error_arguments_are_not_expanded() {
    let reject = Reject::new(Code::JoinTokenName, [&"{1}", &"r2", &"{0}"]);
    assert_eq!(
        reject.message(),
        "join token {1} is for a replica named r2, not {0}"
    );
}

/// Encodes a refusal without arguments: only field 1, the code's number.
fn prost_message(number: i32) -> Vec<u8> {
    let mut bytes = vec![0x08];
    prost::encoding::encode_varint(number as u64, &mut bytes);
    bytes
}
