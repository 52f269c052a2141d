//! Audit exports on real processes: to the collector of the guide, and to SeaweedFS.

use palyra_tests::lab::{Lab, Outcome, wait_for};
use palyra_tests::skip;

use crate::recovery::backups::{S3_CURL, find_seaweedfs, start_s3};

/// Returns the guide's code block in `language` at `position`, with the lab's port for the collector.
pub(crate) fn guide(lab: &Lab, language: &str, position: usize) -> String {
    let text = std::fs::read_to_string("../docs/guides/audit-export.md").unwrap();
    let block = text.split(&format!("```{language}\n")).nth(position + 1).unwrap();
    block
        .split("```")
        .next()
        .unwrap()
        .replace("8099", &lab.port(4, 0).to_string())
}

pub(crate) fn start_collector(lab: &mut Lab) {
    std::fs::write(lab.path().join("collector.py"), guide(lab, "python", 0)).unwrap();
    lab.spawn("collector", "python3 collector.py");
}

/// Verifies without a context, so that no cluster can be asked.
fn verify(lab: &Lab, arguments: &str) -> Outcome {
    lab.sh(format!(
        "PALYRA_HOME=$PWD/nowhere palyra journal verify {arguments}"
    ))
}

/// Writes an audit row, and waits until `fetch` leaves it in the directory `audit`.
fn export_row(lab: &Lab, name: &str, fetch: &str) {
    lab.retry(format!("provider set {name} --url test --model {name}"));
    let has_arrived = format!(r#"{fetch} grep -rq '"subject":"{name}"' audit"#);
    wait_for(name, || lab.sh(&has_arrived).code == 0);
}

#[test]
fn http_export_survives_a_failover_and_is_verified_offline() {
    let mut lab = Lab::new(3);
    lab.await_feature_level();
    start_collector(&mut lab);
    lab.ok("operator add ann --role operator --out ann.json; palyra context add ann --credential ann.json");
    let create = guide(&lab, "sh", 0);
    lab.sh(format!("export PALYRA_CONTEXT=ann; {create}"))
        .exits(3, "E0206");
    lab.sh(&create).ok();
    lab.retry("notify test archive");
    export_row(&lab, "one", "");
    export_row(&lab, "two", "");
    let status = lab.json("cluster status");
    lab.kill(status["leader_id"].as_u64().unwrap());
    export_row(&lab, "three", "");
    lab.sh(guide(&lab, "sh", 1)).exits(0, "not proved*no rows follow");

    // The export has every row since the first, and adds none of its own.
    wait_for("the export to catch up", || {
        let (cluster, export) = (lab.json("journal verify"), verify(&lab, "audit -o json").json());
        ["intact", "rows", "head", "audit_head"]
            .iter()
            .all(|field| cluster[field] == export[field])
    });
    assert_eq!(
        lab.ok("journal tail --action receiver. -o jsonl").lines().count(),
        1
    );
    lab.stop("collector");

    lab.sh(r"cat $(ls -r audit/*) audit/* | sed 's/$/\r/' | iconv -t UTF-16 > windows.txt")
        .ok();
    verify(&lab, "windows.txt").exits(0, "intact");
    verify(&lab, "- < windows.txt").exits(0, "intact");
    let two = r#"$(grep -rl '"subject":"two"' copy)"#;
    for (damage, report) in [
        (
            format!("rm {two}"),
            "copy/msg_*:1: batch * is missing: the rows after * up to",
        ),
        (
            format!(r#"sed -i '/"subject":"two"/d' {two}"#),
            "copy/msg_*rows*are missing",
        ),
        (
            format!(r#"sed -i 's/"subject":"two"/"subject":"owt"/' {two}"#),
            "copy/msg_*: row * was altered",
        ),
        (
            "rm copy/*_1.jsonl".to_owned(),
            "the batches before batch 2 are missing",
        ),
        (
            "echo hello > copy/notes.txt".to_owned(),
            "copy/notes.txt:1: this is not a line of an audit export",
        ),
    ] {
        lab.sh(format!("rm -rf copy; cp -r audit copy; {damage}")).ok();
        verify(&lab, "copy").exits(14, report);
    }
    // The report about expired files names the cursor from which the rest is intact.
    lab.sh("rm -r copy; cp -r audit copy; rm copy/*_1.jsonl").ok();
    let after = "$(palyra journal verify copy | grep -o -e '--after [0-9.]*')";
    verify(&lab, &format!("copy {after}")).exits(0, "intact");
    lab.sh("mkdir empty; gzip windows.txt").ok();
    verify(&lab, "empty").exits(8, "found no batch");
    verify(&lab, "windows.txt.gz").exits(2, "compressed");
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn rows_trimmed_before_they_are_sent_give_a_gap_marker() {
    let mut lab = Lab::new(1);
    lab.await_feature_level();
    lab.ok("journal retention set --routine-rows 1000 --yes");
    lab.ok("provider set trial --url test --model echo");
    start_collector(&mut lab);
    let create = guide(&lab, "sh", 0);
    lab.sh(&create).ok();
    export_row(&lab, "one", "");
    lab.stop("collector");
    lab.add_node("web");
    let jobs = "seq 100 | xargs -P 4 -I {} palyra node invoke web echo --wait >/dev/null";
    while !lab.run("journal tail --from 1").has("were trimmed") {
        lab.sh(jobs).ok();
    }
    lab.sh(jobs).ok();
    start_collector(&mut lab);
    lab.ok("notify pause archive; palyra notify resume archive");
    export_row(&lab, "two", "");
    let report = verify(&lab, "audit");
    report.exits(14, "the cluster trimmed rows between * before it sent them");
    assert!(!report.has("missing") && !report.has("class"), "{report}");
    lab.sh(r#"grep -r '"type":"gap"' audit"#).ok();

    // An export that is created now is complete, although the journal no longer is.
    for start in ["oldest", "now"] {
        lab.sh(format!(
            "palyra notify rm archive --yes; rm audit/*; {} --start {start}",
            create.trim()
        ))
        .ok();
        export_row(&lab, start, "");
        let report = verify(&lab, "audit -o json").json();
        assert_eq!(report["intact"], true, "{report}");
        assert_eq!(report["thinned_before"].is_object(), start == "oldest");
        assert_eq!(report["rows"].as_u64() > Some(900), start == "oldest");
        if start == "oldest" {
            assert_eq!(report["audit_head"], lab.json("journal verify")["audit_head"]);
        }
    }
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn s3_export_continues_after_a_rekey_and_a_restore() {
    let mut lab = Lab::new(1);
    let Some(weed) = find_seaweedfs(&lab) else {
        return skip("SeaweedFS is not installed; PALYRA_INSTALL_TOOLS=1 installs it with micromamba");
    };
    let url = start_s3(&mut lab, &weed);
    lab.await_feature_level();
    let options = format!("--url s3://backups/a/b/ --s3-endpoint {url} --s3-access-key palyra");
    let create = |key: &str, more: &str| {
        let variables = format!("env -u AWS_SESSION_TOKEN AWS_SECRET_ACCESS_KEY={key}");
        lab.sh(format!(
            "{variables} palyra notify create archive {options} {more}"
        ))
    };
    create("wrong", "").exits(2, "--loopback");
    create("wrong", "--loopback --format slack").exits(2, "only an audit export");
    create("wrong", "--loopback").ok();
    assert!(lab.run("notify test archive").has("SignatureDoesNotMatch"));
    lab.repeat("notify get archive", |now| now.has("SignatureDoesNotMatch"));
    create("palyra-secret", "--loopback --replace").exits(0, "updated");
    create("palyra-secret", "--loopback --replace").exits(0, "unchanged");
    lab.run("notify create archive --replace")
        .exits(2, "--s3-endpoint");
    lab.run("notify rotate archive").exits(2, "not signed");
    // SeaweedFS creates its volumes at the first write, which can take longer than a test message may.
    lab.retry("notify test archive");
    lab.ok("export > all.toml; palyra diff -f all.toml; grep -q ARCHIVE_S3_SECRET_KEY all.toml");
    let fetch = format!(
        "for key in $({S3_CURL} {url}/backups | grep -o '<Key>[^<]*' | cut -c6-); do
            {S3_CURL} --create-dirs -o audit/$key {url}/backups/$key
        done;"
    );
    export_row(&lab, "one", &fetch);
    lab.ok("vault rekey begin");
    lab.retry("vault rekey advance");
    export_row(&lab, "two", &fetch);
    let first = verify(&lab, "audit -o json").json();
    assert_eq!(first["intact"], true, "{first}");
    let id = first["cluster"].as_str().unwrap();
    let numbers =
        format!(r#"cat audit/a/b/{id}/*.jsonl | grep -o '"batch":[0-9]*' | cut -d: -f2 | sort -cn"#);
    lab.sh(numbers).ok();

    lab.restore_from_backup();
    export_row(&lab, "three", &fetch);
    verify(&lab, "audit").exits(14, "verify each with --cluster ID");
    lab.sh("for cluster in audit/a/b/*; do palyra journal verify $cluster; done")
        .ok();
    assert_eq!(
        lab.sh("grep -rl palyra-secret r1 audit all.toml logs/r?.err || true")
            .ok(),
        ""
    );
}
