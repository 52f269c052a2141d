//! The replicas' side of blobs on real processes: durability before the commit, resumption, repair, collection, access
//! and HTTP. The tests speak `proto/stream.proto` themselves, so that they choose the replica and where to stop.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use palyra_client::connect;
use palyra_pki::Credential;
use palyra_pki::tls::{self, ALPN_STREAM};
use palyra_proto::blob::v1::Holder;
use palyra_proto::stream::v1::{GetBlob, Hello, PutBlob, Welcome, hello::Body};
use palyra_testkit::Metrics;
use palyra_tests::cluster::block;
use palyra_tests::lab::{Lab, wait_for};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const MIB: usize = 1 << 20;

struct File {
    bytes: Vec<u8>,
    digest: String,
}

impl File {
    fn random(lab: &Lab, name: &str, size: usize) -> File {
        let line = format!("head -c {size} /dev/urandom >{name}; sha256sum {name} | cut -c1-64");
        File {
            digest: lab.sh(line).ok(),
            bytes: fs::read(lab.path().join(name)).unwrap(),
        }
    }

    fn put(&self) -> Body {
        Body::Put(PutBlob {
            digest: self.digest.clone(),
            holder: None,
            size: self.bytes.len() as u64,
        })
    }

    fn get(&self, owner: &str, offset: usize) -> Body {
        Body::Get(GetBlob {
            digest: self.digest.clone(),
            holder: Some(Holder {
                kind: "upload".to_owned(),
                id: owner.to_owned(),
            }),
            offset: offset as u64,
        })
    }

    fn path(&self, lab: &Lab, id: u64) -> PathBuf {
        lab.path().join(format!("r{id}/blobs/{}", self.digest))
    }

    fn is_on(&self, lab: &Lab, id: u64) -> bool {
        fs::read(self.path(lab, id)).is_ok_and(|found| found == self.bytes)
    }

    fn await_on(&self, lab: &Lab, ids: &[u64]) {
        wait_for("the copies", || ids.iter().all(|id| self.is_on(lab, *id)));
    }

    /// Returns the path and the length of a replica's partial file.
    fn partial(&self, lab: &Lab, id: u64) -> Option<(PathBuf, usize)> {
        let entries = fs::read_dir(lab.path().join(format!("r{id}/blobs/partial"))).ok()?;
        let mut paths = entries.flatten().map(|entry| entry.path());
        let path =
            paths.find(|it| it.extension().is_none() && it.to_string_lossy().contains(&self.digest))?;
        let length = usize::try_from(fs::metadata(&path).ok()?.len()).unwrap();
        Some((path, length))
    }

    fn await_partial(&self, lab: &Lab, id: u64, length: usize) {
        wait_for("the partial file", || {
            self.partial(lab, id).is_some_and(|it| it.1 == length)
        });
    }
}

struct Wire(TlsStream<TcpStream>);

impl Wire {
    /// Sends `Hello` to a replica, and retries until the answer does not depend on an election.
    async fn open(lab: &Lab, who: &Credential, id: u64, body: Body) -> (Wire, Welcome) {
        let (identity, trust) = who.for_tls().unwrap();
        let config = tls::client_verified(
            trust,
            None,
            Some(identity),
            &connect::wall_clock(),
            &[ALPN_STREAM],
        );
        let (connector, hello) = (TlsConnector::from(config.unwrap()), Hello { body: Some(body) });
        for _ in 0..200 {
            let tcp = TcpStream::connect(lab.node_addr(id)).await.unwrap();
            let mut wire = Wire(
                connector
                    .connect("localhost".try_into().unwrap(), tcp)
                    .await
                    .unwrap(),
            );
            wire.send(&u32::try_from(hello.encoded_len()).unwrap().to_be_bytes())
                .await;
            wire.send(&hello.encode_to_vec()).await;
            let welcome = wire.welcome().await;
            if !["E1010", "E1011"].contains(&welcome.code.as_str()) {
                return (wire, welcome);
            }
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
        panic!("replica {id} has no quorum");
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
        self.0.flush().await.unwrap();
    }

    async fn welcome(&mut self) -> Welcome {
        loop {
            let mut message = vec![0; self.0.read_u32().await.unwrap() as usize];
            self.0.read_exact(&mut message).await.unwrap();
            let welcome = Welcome::decode(message.as_slice()).unwrap();
            if !welcome.pending {
                return welcome;
            }
        }
    }

    /// Returns the bytes that arrive until the connection ends.
    async fn rest(mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        drop(self.0.read_to_end(&mut bytes).await);
        bytes
    }
}

/// Starts an upload, and sends the bytes up to `end`. Returns the offset that the replica asked for.
async fn send(lab: &Lab, who: &Credential, id: u64, file: &File, end: usize) -> (Wire, usize) {
    let (mut wire, welcome) = Wire::open(lab, who, id, file.put()).await;
    assert_eq!(welcome.code, "", "{welcome:?}");
    let offset = usize::try_from(welcome.offset).unwrap();
    wire.send(&file.bytes[offset..end]).await;
    (wire, offset)
}

/// Uploads the rest of a file. Returns the offset that the replica asked for, and the code of its last answer.
async fn put(lab: &Lab, who: &Credential, id: u64, file: &File) -> (usize, String) {
    let (mut wire, offset) = send(lab, who, id, file, file.bytes.len()).await;
    (offset, wire.welcome().await.code)
}

async fn assert_served(lab: &Lab, id: u64, file: &File, offset: usize) {
    let (wire, welcome) = Wire::open(lab, &lab.operator(), id, file.get("", offset)).await;
    assert_eq!(
        (&*welcome.code, welcome.size),
        ("", file.bytes.len() as u64),
        "{welcome:?}"
    );
    assert!(
        wire.rest().await == file.bytes[offset..],
        "r{id} sent other bytes"
    );
}

fn stored(offset: usize) -> (usize, String) {
    (offset, String::new())
}

fn cluster(replicas: u64) -> Lab {
    let lab = Lab::new(replicas);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    lab
}

/// Restarts a replica with these lines as its `[blobs]` section.
fn configure(lab: &mut Lab, id: u64, lines: &str) {
    let path = lab.path().join(format!("r{id}/palyrad.toml"));
    let old = fs::read_to_string(&path).unwrap();
    fs::write(
        path,
        format!("{}\n[blobs]\n{lines}\n", old.split("\n[blobs]").next().unwrap()),
    )
    .unwrap();
    lab.terminate(id);
    lab.start_replica(id);
}

fn flip_byte(path: &Path, at: usize) {
    let (file, mut byte) = (
        fs::File::options().read(true).write(true).open(path).unwrap(),
        [0],
    );
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[!byte[0]], at as u64).unwrap();
}

fn metric(lab: &Lab, id: u64, name: &str) -> u64 {
    let address = format!("127.0.0.1:{}", lab.port(id, 5));
    block(Metrics::fetch(&address)).unwrap().get(name)
}

fn upkeep(lab: &Lab, id: u64, event: &str) -> u64 {
    metric(lab, id, &format!("blob_upkeep_total{{event=\"{event}\"}}"))
}

fn add_operator(lab: &Lab, name: &str, role: &str) -> Credential {
    lab.ok(format!("operator add {name} --role {role} --out {name}.json"));
    Credential::from_json(&fs::read_to_string(lab.path().join(format!("{name}.json"))).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn record_needs_a_majority_and_the_last_copy_keeps_its_replica() {
    let mut lab = cluster(3);
    let (admin, file) = (lab.operator(), File::random(&lab, "file", MIB + 5));
    let full = r#"min_free = "1000000GiB""#;
    configure(&mut lab, 2, full);
    configure(&mut lab, 3, full);
    let (_, refused) = Wire::open(&lab, &admin, 2, file.put()).await;
    assert!(refused.code == "E2522" && refused.retry, "{refused:?}");
    let refused = send(&lab, &admin, 1, &file, file.bytes.len())
        .await
        .0
        .welcome()
        .await;
    assert!(refused.code == "E2523" && refused.retry, "{refused:?}");
    assert!(refused.message.contains("r3: ") && refused.message.contains("blobs.min_free"));
    assert_eq!(lab.json("blob ls")["items"].to_string(), "[]");

    // r1 knows who sent its copy, so the retry sends at most the last piece, which the refusal may have overtaken.
    configure(&mut lab, 2, "");
    let retried = put(&lab, &admin, 1, &file).await;
    assert!(
        [MIB, file.bytes.len()].map(stored).contains(&retried),
        "{retried:?}"
    );
    assert!(file.is_on(&lab, 1) && file.is_on(&lab, 2) && !file.path(&lab, 3).exists());
    assert_served(&lab, 3, &file, 300_001).await;

    fs::remove_file(file.path(&lab, 2)).unwrap();
    configure(&mut lab, 2, full);
    let removal = "cluster remove-replica r1";
    lab.repeat(format!("{removal} --force"), |it| {
        it.has("r1 has the only copy of 1 blob")
    });
    lab.kill(1);
    let (_, refused) = Wire::open(&lab, &admin, 3, file.get("", 0)).await;
    assert!(refused.code == "E2520" && refused.retry, "{refused:?}");
    lab.repeat(removal, |it| {
        it.has("r1 does not respond, and may have the only copy")
    });
    lab.start_replica(1);
    configure(&mut lab, 3, "");
    file.await_on(&lab, &[3]);
    lab.retry(format!("{removal} --force"));
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_resumes_at_any_replica_after_kills_and_damage() {
    let mut lab = cluster(3);
    let (admin, file) = (lab.operator(), File::random(&lab, "file", 12 * MIB + 7));
    lab.kill(3);
    let (_first, _) = send(&lab, &admin, 1, &file, 4 * MIB).await;
    file.await_partial(&lab, 2, 4 * MIB);
    lab.kill(1);
    lab.start_replica(3);

    // r3 has seen nothing of the upload, and fetches its start from r2.
    let (_second, offset) = send(&lab, &admin, 3, &file, 8 * MIB).await;
    assert_eq!(offset, 4 * MIB);
    file.await_partial(&lab, 2, 8 * MIB);
    lab.lose(&[3, 2]);
    // After a power cut, a file can have its length but not all its bytes.
    flip_byte(&file.partial(&lab, 2).unwrap().0, 7 * MIB + 1);
    flip_byte(&file.partial(&lab, 3).unwrap().0, 6 * MIB + 1);
    (1..=3).for_each(|id| lab.start_replica(id));
    let (_silent, offset) = send(&lab, &admin, 3, &file, 9 * MIB).await;
    assert_eq!(offset, 7 * MIB);
    file.await_partial(&lab, 3, 9 * MIB);

    // The client comes back while r3 still holds its silent connection.
    assert_eq!(put(&lab, &admin, 2, &file).await, stored(9 * MIB));
    file.await_on(&lab, &[1, 2, 3]);

    // Wrong bytes are discarded on every replica, so the next attempt does not build on them.
    let mut other = File::random(&lab, "other", 2 * MIB);
    other.bytes[5] ^= 1;
    assert_eq!(put(&lab, &admin, 1, &other).await, (0, "E2521".to_owned()));
    other.bytes[5] ^= 1;
    assert_eq!(put(&lab, &admin, 2, &other).await, stored(0));

    // Two uploads of one file at once both succeed.
    let (twice, empty) = (
        File::random(&lab, "twice", 3 * MIB),
        File::random(&lab, "empty", 0),
    );
    let both = tokio::join!(put(&lab, &admin, 1, &twice), put(&lab, &admin, 2, &twice));
    assert_eq!((&*both.0.1, &*both.1.1), ("", ""));
    assert_eq!(put(&lab, &admin, 1, &empty).await, stored(0));
    assert_served(&lab, 3, &empty, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_are_repaired_and_collected_but_not_without_a_quorum() {
    let mut lab = cluster(3);
    let (admin, file) = (lab.operator(), File::random(&lab, "file", 2 * MIB + 9));
    configure(&mut lab, 1, "collect_after = \"1s\"\nscrub_every = \"1s\"");
    lab.kill(3);
    assert_eq!(put(&lab, &admin, 2, &file).await, stored(0));
    lab.start_replica(3);
    file.await_on(&lab, &[1, 2, 3]);

    // A read finds the damage before it sends the chunk, and continues from a peer.
    flip_byte(&file.path(&lab, 2), MIB + 3);
    assert_served(&lab, 2, &file, 11).await;
    file.await_on(&lab, &[2]);
    assert_eq!(upkeep(&lab, 2, "damaged"), 1);
    // Wrong checksums alone are no reason to discard a file.
    flip_byte(&file.path(&lab, 3).with_extension("crc"), 5);
    assert_served(&lab, 3, &file, 0).await;
    assert_eq!(upkeep(&lab, 3, "damaged"), 0);
    flip_byte(&file.path(&lab, 1), 0);
    file.await_on(&lab, &[1]);
    fs::remove_dir_all(lab.path().join("r1/blobs")).unwrap();
    file.await_on(&lab, &[1]);

    // r1 restarts with a state that has no record of a file that is committed.
    let (late, stale) = (
        File::random(&lab, "late", 10),
        lab.path().join("r1/blobs/partial/stale"),
    );
    lab.kill(1);
    assert_eq!(put(&lab, &admin, 2, &late).await, stored(0));
    lab.lose(&[2, 3]);
    fs::write(late.path(&lab, 1), &late.bytes).unwrap();
    lab.start_replica(1);
    for _ in 0..2 {
        lab.sh("touch -d '2 days ago' r1/blobs/partial/stale").ok();
        wait_for("a sweep", || !stale.exists());
    }
    assert!(late.is_on(&lab, 1));
    lab.start_replica(2);
    lab.retry(format!("blob rm {}", file.digest));
    wait_for("the collection", || upkeep(&lab, 1, "collected") == 1);
    assert!(!file.path(&lab, 1).exists() && late.is_on(&lab, 1) && file.is_on(&lab, 2));

    let token = lab.field("cluster join-token --name r4", "token");
    assert_eq!(lab.join(&token, "r4", 4).code, 0);
    lab.start_replica(4);
    late.await_on(&lab, &[4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn digest_gives_no_access_and_revocation_ends_a_transfer() {
    let lab = cluster(1);
    let [ann, bob] = ["ann", "bob"].map(|name| add_operator(&lab, name, "operator"));
    let (viewer, file) = (
        add_operator(&lab, "vic", "viewer"),
        File::random(&lab, "file", 24 * MIB),
    );
    let size = file.bytes.len();
    assert_ne!(Wire::open(&lab, &viewer, 1, file.put()).await.1.code, "");
    let (mut upload, _) = send(&lab, &ann, 1, &file, 2 * MIB).await;
    file.await_partial(&lab, 1, 2 * MIB);
    assert_eq!(send(&lab, &bob, 1, &file, 0).await.1, 0);
    upload.send(&file.bytes[2 * MIB..]).await;
    assert_eq!(upload.welcome().await.code, "");
    assert_eq!(put(&lab, &ann, 1, &file).await, stored(size));
    for owner in ["", "ann"] {
        assert_eq!(
            Wire::open(&lab, &bob, 1, file.get(owner, 0)).await.1.code,
            "E2500"
        );
    }
    assert_eq!(
        Wire::open(&lab, &ann, 1, file.get("", size + 1)).await.1.code,
        "E1014"
    );

    let (mut upload, offset) = send(&lab, &bob, 1, &file, MIB).await;
    assert_eq!(offset, 0);
    lab.ok("operator remove bob --yes");
    assert_ne!(upload.welcome().await.code, "");

    // Uploads of one file wait for each other, so these name different digests.
    let mut open = Vec::new();
    let refused = loop {
        let (digest, bytes) = (format!("{:064}", open.len()), vec![0]);
        let (wire, welcome) = Wire::open(&lab, &lab.operator(), 1, File { bytes, digest }.put()).await;
        if !welcome.code.is_empty() || open.len() > 64 {
            break welcome;
        }
        open.push(wire);
    };
    assert!(
        open.len() == 64 && refused.code == "E1095" && refused.retry,
        "{refused:?}"
    );

    let (download, welcome) = Wire::open(&lab, &ann, 1, file.get("", 0)).await;
    assert_eq!(welcome.code, "");
    lab.ok("operator remove ann --yes");
    let received = download.rest().await;
    assert!(received.len() < size && file.bytes.starts_with(&received));

    // The replica still has ann's file and the start of bob's. New operators with these names inherit neither.
    for name in ["ann", "bob"] {
        fs::remove_file(lab.path().join(format!("{name}.json"))).unwrap();
        let namesake = add_operator(&lab, name, "operator");
        let (_, welcome) = Wire::open(&lab, &namesake, 1, file.put()).await;
        assert_eq!((&*welcome.code, welcome.offset), ("", 0), "{name}");
    }
}

#[test]
fn curl_uploads_and_downloads_ranges() {
    let lab = cluster(1);
    let (file, other) = (
        File::random(&lab, "file", MIB + 3),
        File::random(&lab, "other", 10),
    );
    let token = lab.field("token create ci --role operator", "token");
    let url = format!(
        "https://127.0.0.1:{}/v1/blobs/{}/content",
        lab.port(1, 0),
        file.digest
    );
    let curl = |rest: &str| {
        lab.sh(format!(
            "curl -sSk -D - -H 'Authorization: Bearer {token}' {rest}"
        ))
    };
    curl(&url).exits(0, "E2500");
    curl(&format!("-T other {url}")).exits(0, &format!("digest {}, not", other.digest));
    curl(&format!("--http1.1 -T - {url} <other")).exits(0, "needs Content-Length");
    for version in ["--http1.1", "--http2"] {
        curl(&format!("{version} -T file {url}")).exits(0, &format!("\"size\":{}", MIB + 3));
        let got = curl(&format!("{version} -o got {url} && cmp file got"));
        got.exits(0, "content-disposition: attachment");
        assert!(got.has("x-content-type-options: nosniff") && got.has("application/octet-stream"));
    }
    curl(&url.replace(&file.digest, "%ff")).exits(0, "E1014");
    lab.sh(format!("curl -sSk {url}")).exits(0, "E1004");
    curl(&format!("'{url}?holder=x'")).exits(0, "holder.kind");
    curl(&format!("-I '{url}?holder.kind=upload&holder.id=admin'")).exits(0, "content-length: 1048579");

    let size = file.bytes.len();
    for (range, expected) in [
        ("0-0", 0..1),
        ("262143-262145", 262_143..262_146),
        ("1000000-", 1_000_000..size),
        ("-5", size - 5..size),
        ("7-99999999999999999999999", 7..size),
    ] {
        let header = format!(
            "content-range: bytes {}-{}/{size}",
            expected.start,
            expected.end - 1
        );
        curl(&format!("-r {range} -o got {url}")).exits(0, &header);
        assert!(
            fs::read(lab.path().join("got")).unwrap() == file.bytes[expected],
            "{range}"
        );
    }
    for ignored in [
        "-r 0-1,5-6",
        "-H 'Range: bytes=9-2'",
        "-r 0-1 -H 'If-Range: \"other\"'",
    ] {
        curl(&format!("{ignored} -o got {url} && cmp file got")).exits(0, "HTTP/* 200");
    }
    curl(&format!("-r {size}- {url}")).exits(0, "HTTP/* 416");

    let guide = fs::read_to_string("../docs/guides/blobs.md").unwrap();
    let section = guide.split("## Use curl").nth(1).unwrap();
    let commands = section
        .split("```sh\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    let setup = format!(
        "palyra ca export >ca.pem; TOKEN={token}; API=https://127.0.0.1:{}",
        lab.port(1, 0)
    );
    lab.sh(format!(
        "{setup}; cp other hello.txt\n{commands}cmp other copy.txt"
    ))
    .ok();
}
