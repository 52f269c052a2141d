//! Who is heard, what the journal says of them, and when it is time to warn.

use super::*;

#[test]
fn root_and_the_replicas_own_user_are_heard() {
    let (root, own, other) = (Uid::from_raw(0), Uid::from_raw(990), Uid::from_raw(1000));
    assert!(may_ask(root, own) && may_ask(own, own));
    assert!(!may_ask(other, own) && !may_ask(other, root));
}

#[test]
fn the_journal_has_who_is_behind_root() {
    assert_eq!(
        who("root", "r1.example", Some("ann")),
        "root on r1.example, logged in as ann"
    );
    assert_eq!(who("root", "r1.example", Some("root")), "root on r1.example");
    assert_eq!(who("palyra", "r1.example", None), "palyra on r1.example");
}

#[test]
fn the_last_admin_is_warned_of_in_the_last_third() {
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
        said.contains("ann's, ends in 240 hours") && said.contains("as ann: palyra operator renew"),
        "{said}"
    );
    let said = warning(None, 31 * limits::DAY, dir).unwrap();
    assert!(said.ends_with("palyrad admin-recover --data-dir /d"), "{said}");
}

/// The program on the disk may be of a later release than the replica that runs.
#[test]
fn question_and_answer_stay_as_they_were() {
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
