//! The records of blobs on real processes: who sees them, quotas, expiry, and what a backup and a restore report.

use palyra_tests::lab::Lab;
use serde_json::Value;

fn lab(replicas: u64) -> Lab {
    let lab = Lab::new(replicas);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    lab
}

/// Writes a file of random bytes, and returns its digest.
fn file(lab: &Lab, name: &str, size: u64) -> String {
    lab.sh(format!(
        "head -c {size} /dev/urandom >{name}; sha256sum {name} | cut -c1-64"
    ))
    .ok()
}

fn items(list: &Value) -> &[Value] {
    list["items"].as_array().unwrap()
}

fn warns(status: &Value, code: &str) -> bool {
    status["warnings"].to_string().contains(code)
}

#[test]
fn quota_and_expiry_apply_and_others_do_not_see_an_upload() {
    let lab = lab(1);
    for name in ["ann", "bob"] {
        lab.ok(format!("operator add {name} --role operator --out {name}.json"));
        lab.ok(format!("context add {name} --credential {name}.json"));
    }
    lab.add_viewer("vic");
    let guide = std::fs::read_to_string("../docs/guides/blobs.md").unwrap();
    let block = guide
        .split("```sh\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    lab.sh(block).exits(0, "stored*upload by admin");

    lab.run("blob quota --bytes 100KiB").exits(0, "0 B of 100 KiB");
    let digest = file(&lab, "first", 70 << 10);
    file(&lab, "second", 25 << 10);
    file(&lab, "large", 101 << 10);
    lab.ok("blob put first --context ann");
    assert!(lab.run("blob put second --context ann").has("E2503"));
    assert!(lab.run("blob put large").has("E2504"));
    lab.run("blob quota --bytes 1TiB --context ann").exits(3, "admin");
    lab.run("limit pools --context ann")
        .exits(0, "blob_bytes*71680*102400*71680*76800");
    lab.ok("limit set ann --share 100");
    lab.ok("blob put second --context ann");
    lab.until("cluster status", |status| warns(status, "E2504"));

    let short = &digest[..12];
    lab.run("blob ls --context ann")
        .exits(0, &format!("{short}*70 KiB*stored*r1*upload by ann"));
    for other in ["bob", "vic"] {
        assert!(items(&lab.json(format!("blob ls --context {other}"))).is_empty());
        lab.run(format!("blob show {digest} --context {other}"))
            .exits(8, "E2500");
    }
    assert!(lab.run("journal ls --action blob -o json").has(&digest));
    assert!(
        !lab.ok("journal ls --action blob -o json --context vic")
            .contains(short)
    );
    let url = format!("https://127.0.0.1:{}/v1/blobs/{short}", lab.port(1, 0));
    // A token sees only its own uploads, unless it has the admin role.
    for (options, answer) in [
        ("a --role admin", "upload by ann"),
        ("o --role operator --context ann", "E2500"),
        ("v --role viewer --context ann", "E2500"),
    ] {
        let token = lab.field(format!("token create {options}"), "token");
        lab.sh(format!("curl -sSk -H 'Authorization: Bearer {token}' {url}"))
            .exits(0, answer);
    }

    assert!(lab.run(format!("blob rm {short}")).has("E2506"));
    lab.run(format!("blob rm SHA256:{} --force --yes", short.to_uppercase()))
        .exits(0, "1 reference");
    lab.ok("operator remove ann --yes");
    lab.run("blob quota").exits(0, "0 B of 100 KiB");
    lab.until("cluster status", |status| !warns(status, "E2504"));

    assert!(
        lab.run("blob quota --upload-ttl 31d")
            .has("31d is not between 1s and 30d")
    );
    lab.run("blob quota --upload-ttl 1s").exits(0, "upload ttl*1s");
    lab.ok("blob put first");
    lab.until("blob ls", |list| items(list).is_empty());
}

#[test]
fn restore_lists_missing_blobs_and_an_upload_or_a_copy_repairs_them() {
    let mut lab = lab(1);
    let (first, second) = (file(&lab, "first", 3_000), file(&lab, "second", 2 << 20));
    lab.ok("blob put first");
    lab.ok("blob put second");
    lab.run("backup save two.backup")
        .exits(0, "lacks*2 blobs (2 MiB)");
    lab.run("backup inspect two.backup")
        .exits(0, "lacks*2 blobs (2 MiB)");
    lab.sh("test $(stat -c %s two.backup) -lt 2000000; cp -a r1/blobs saved")
        .ok();
    lab.ok("vault kek export --out first.key");
    let trial = "backup restore two.backup --kek first.key --dry-run";
    lab.run(trial).exits(0, "missing*upload by admin: 2 blobs");
    let missing = lab.json(trial)["missing_blobs"].to_string();
    assert!(missing.contains(&first) && missing.contains(&second), "{missing}");

    lab.restore_from_backup();
    lab.until("blob ls --missing", |list| items(list).len() == 2);
    lab.until("cluster status", |status| warns(status, "E2510"));
    assert!(lab.run("doctor").has("E2510"));
    let metrics = format!("curl -sS http://127.0.0.1:{}/metrics", lab.port(1, 5));
    lab.sh(&metrics).exits(0, "palyra_blobs_missing 2");

    lab.ok("blob put first");
    let left = lab.json("blob ls --missing");
    assert_eq!(
        items(&left).iter().map(|it| &it["digest"]).collect::<Vec<_>>(),
        [&second]
    );
    // A running replica would find the files too, but only at its next sweep.
    lab.kill(1);
    lab.sh("cp -a saved/. r1/blobs/").ok();
    lab.start_replica(1);
    lab.until("blob ls --missing", |list| items(list).is_empty());
    lab.until("cluster status", |status| !warns(status, "E2510"));
    lab.ok(format!("blob get {second} --out again"));
    lab.sh("cmp second again").ok();
}

#[test]
fn status_names_a_replica_that_cannot_store_a_blob() {
    let mut lab = lab(3);
    lab.kill(3);
    file(&lab, "file", 1_000);
    lab.retry("blob put file");
    lab.run("blob ls").exits(0, "stored*r1,r2,r3?");
    lab.sh(r#"printf '\n[blobs]\nmin_free = "1000000GiB"\n' >>r3/palyrad.toml"#)
        .ok();
    lab.start_replica(3);
    lab.repeat("cluster status", |it| {
        it.has("E2511: r3 lacks 1 of 1 blobs*check its disk")
    });
    lab.run("blob ls --degraded").exits(0, "degraded*r1,r2 ");
    assert!(items(&lab.json("blob ls --missing")).is_empty());
}
