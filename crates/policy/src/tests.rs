//! Tests policy decisions, error messages and limits.

use super::*;

const ALL: &str = "permit (principal, action, resource);";

/// Evaluates the policy for the operator `ann` invoking `echo` on the node `web-1` in zone `b`.
fn decide(text: &str, token: &str) -> Decision {
    decide_for(Action::Invoke, text, token)
}

fn decide_for(action: Action, text: &str, token: &str) -> Decision {
    let policy = Policy::parse(text).unwrap();
    policy.validate().unwrap();
    let site = ("site".to_owned(), "oslo".to_owned());
    policy.decide(&Request {
        targets: 1,
        operator: "ann",
        token,
        role: "operator",
        action,
        name: "echo",
        node_id: "N",
        node_name: "web-1",
        platform: "linux/x86_64",
        labels: &BTreeMap::from([("zone".to_owned(), "b".to_owned()), site.clone()]),
        operator_labels: &BTreeMap::from([site]),
    })
}

fn when(condition: &str) -> String {
    format!("permit (principal, action == Action::\"invoke\", resource)\nwhen {{ {condition} }};")
}

#[test]
fn policy_rules_can_match_on_principal_capability_and_node() {
    for (condition, by_certificate, by_token) in [
        (r#"principal in Operator::"ann""#, true, true),
        (r#"principal == Operator::"ann""#, true, false),
        (r#"principal == Token::"ann/ci""#, false, true),
        (r#"principal in Role::"operator""#, true, true),
        (r#"principal in Role::"admin""#, false, false),
        (r#"(principal is Token) && resource has name"#, false, true),
        (r#"resource.operator_labels.hasTag("site")"#, true, true),
        (r#"resource.operator_labels.hasTag("zone")"#, false, false),
        (
            r#"context.capability == "echo" && resource == Node::"N""#,
            true,
            true,
        ),
        (
            r#"resource.name like "web-*" && resource.platform like "linux/*""#,
            true,
            true,
        ),
        (
            r#"resource.hasTag("zone") && resource.getTag("zone") == "b""#,
            true,
            true,
        ),
        (r#"resource.hasTag("rack")"#, false, false),
    ] {
        let allowed = ["", "ci"].map(|token| decide(&when(condition), token).allowed);
        assert_eq!(allowed, [by_certificate, by_token], "{condition}");
    }
}

#[test]
fn forbid_rule_denies_the_request_if_it_matches_or_fails_to_evaluate() {
    let forbid =
        |condition| format!("{ALL} @id(\"no\") forbid (principal, action, resource) when {{ {condition} }};");
    assert_eq!(decide(&forbid("1 > 2"), "").reason(), "rule policy0 permits it");
    assert_eq!(decide(&forbid("2 > 1"), "").reason(), "rule no forbids it");
    let failed = decide(&forbid("9223372036854775807 + 1 > 0"), "");
    assert!(
        !failed.allowed && failed.reason().starts_with("rule no failed: "),
        "{failed:?}"
    );
}

#[test]
fn invalid_or_oversized_policy_is_rejected_with_a_reason() {
    let nested =
        |open: &str, close: &str, depth| when(&format!("{}true{}", open.repeat(depth), close.repeat(depth)));
    for (text, cause) in [
        (when("resource.nmae == \"a\""), "line 2, column 8"),
        (when("context.tool == \"a\""), "`tool`"),
        (when("principal in Role::\"root\""), "root"),
        (when("resource.getTag(\"zone\") == \"b\""), "hasTag"),
        (when("ü +"), "line 2"),
        ("// nothing".to_owned(), "no rule"),
        (
            "permit (principal == ?principal, action, resource);".to_owned(),
            "template",
        ),
        (format!("@id(\"a\") {ALL}").repeat(2), "two rules"),
        (ALL.repeat(RULES_MAX + 1), "257 rules"),
        (" ".repeat(TEXT_MAX + 1), "65537 bytes"),
        (nested("(", ")", 30_000), "nested"),
        (nested("(", " has a.b.c.d)", 20), "nested"),
        (nested("if 1 then 1 else ", "", 3_800), "depth"),
        (nested("", "||1", 10_000), "depth"),
        (nested("", ".a", 10_000), "depth"),
        (when(&format!("context has a{}", ".a".repeat(10_000))), "depth"),
        (ALL.replace(';', &("when{true}".repeat(3_000) + ";")), "depth"),
    ] {
        let error = Policy::parse(&text)
            .and_then(|policy| policy.validate())
            .unwrap_err();
        assert!(error.contains(cause), "{text:.90}: {error}");
    }
}

#[test]
fn policy_depth_limit_allows_long_or_chains_and_quoted_brackets() {
    assert!(decide(&when(&("1 > 2 || ".repeat(DEPTH_MAX - 5) + "true")), "").allowed);
    let brackets = "(".repeat(99);
    let condition = format!("// {brackets}\r\nresource.name != \"\\\"{brackets}\"");
    assert!(decide(&when(&condition), "").allowed);
}

#[test]
fn policy_examples_in_docs_are_valid() {
    let manual = std::fs::read_to_string("../../docs/guides/policy.md").unwrap();
    let examples: Vec<&str> = manual
        .split("```")
        .filter_map(|part| part.strip_prefix("cedar\n"))
        .collect();
    assert!(!examples.is_empty());
    for example in examples {
        assert_eq!(Policy::parse(example).unwrap().validate(), Ok(Vec::new()));
    }
}

#[test]
fn older_rule_stays_valid_and_never_permits_a_connection() {
    let named =
        r#"permit (principal, action == Action::"connect", resource) when { context.port == "echo" };"#;
    let older =
        r#"(principal, action, resource) when { action == Action::"run" || context.capability == "x" };"#;
    for (text, allowed, warnings) in [
        (ALL.to_owned(), false, 0),
        (named.to_owned(), true, 0),
        (format!("{named} permit {older}"), true, 0),
        (format!("{named} forbid {older}"), false, 1),
        (format!("{named} forbid (principal, action, resource);"), false, 0),
    ] {
        assert_eq!(decide_for(Action::Connect, &text, "").allowed, allowed, "{text}");
        assert_eq!(
            Policy::parse(&text).unwrap().validate().unwrap().len(),
            warnings,
            "{text}"
        );
    }
    assert!(
        Policy::parse(&named.replace("port", "tool"))
            .unwrap()
            .validate()
            .is_err()
    );
}
