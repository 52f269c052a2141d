//! Tests of admin recovery: who may request it, what the journal records, and when the warning starts.

use super::*;

#[test]
fn only_root_and_the_replicas_unix_user_may_request_admin_recovery() {
    let (root, own, other) = (Uid::from_raw(0), Uid::from_raw(990), Uid::from_raw(1000));
    assert!(may_ask(root, own) && may_ask(own, own));
    assert!(!may_ask(other, own) && !may_ask(other, root));
}

#[test]
fn admin_recovery_records_which_logged_in_user_acted_as_root() {
    assert_eq!(
        who("root", "r1.example", Some("ann")),
        "root on r1.example, logged in as ann"
    );
    assert_eq!(who("root", "r1.example", Some("root")), "root on r1.example");
    assert_eq!(who("palyra", "r1.example", None), "palyra on r1.example");
}

#[test]
fn expiry_warning_starts_in_the_last_third_of_the_admin_certificates_lifetime() {
    let dir = Path::new("/d");
    let last = Certificate {
        subject: "ann".to_owned(),
        issued_at: limits::DAY,
        not_after: 31 * limits::DAY,
        ..Certificate::default()
    };
    assert_eq!(warning(Some(&last), 21 * limits::DAY - 1, dir), None);
    let said = warning(Some(&last), 21 * limits::DAY, dir).unwrap();
    assert!(
        said.contains("(ann) expires in 240 hours") && said.contains("as ann: palyra operator renew"),
        "{said}"
    );
    let said = warning(None, 31 * limits::DAY, dir).unwrap();
    assert!(said.ends_with("palyrad admin-recover --data-dir /d"), "{said}");
}

/// The installed `palyrad` may be newer than the running replica, so the format must not change.
#[test]
fn admin_recovery_json_format_is_stable_across_releases() {
    let question = r#"{"name":"ann","csr":[48,0],"login":"eve"}"#;
    let read: Question = serde_json::from_str(question).unwrap();
    assert_eq!(serde_json::to_string(&read).unwrap(), question);
    for answer in [
        concat!(
            r#"{"admitted":{"cluster_id":"c","trust_domain":"d","chain":[[1],[2]],"roots":[[3]],"#,
            r#""endpoints":["r1:7441"]}}"#
        ),
        r#"{"refused":{"why":"E0202: taken","may_pass":false}}"#,
    ] {
        let read: Answer = serde_json::from_str(answer).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), answer);
    }
}
