//! Pairing with PINs and tickets: the normal flow, and each way in which it is rejected.

use std::time::Duration;

use palyra_client::{ConnectOptions, connect};
use palyra_node::PairMethod;
use palyra_pki::tls::SeenServer;
use palyra_proto::cluster::v1::JoinRequest;
use palyra_proto::pairing::v1::{
    ApproveRequest, BeginPinRequest, FetchRequest, FinishPinRequest, ListCodesRequest, MintPinRequest,
    MintTicketRequest, ProveTicketRequest, RejectRequest, RevokeCodeRequest,
};
use palyra_tests::cluster::Cluster;
use palyra_tests::node::{PairLog, by_pin, identity, pair_dir, refusal};
use prost::Message as _;
use prost::bytes::{Buf, BufMut};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status};
use zeroize::Zeroizing;

const LONG: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread")]
async fn pin_pairing_works_across_three_replicas() {
    let cluster = &mut Cluster::bootstrap(3);
    let (pin, code) = cluster.mint(1).await;
    let ui = PairLog::default();
    let dir = cluster.path().join("by-pin");
    // Nothing listens at the first address, so the node tries the next.
    let endpoints = ["127.0.0.1:1".to_owned(), cluster.enrol_addr(2)];
    let approve = async {
        let request = cluster.request_of("by-pin", 3).await;
        assert_eq!((request.method.as_str(), request.served_by), ("pin", 2));
        assert_eq!(request.sas, ui.sas().await, "both screens show the same digits");
        let client = cluster.client_at(3);
        let other = if request.sas == "000 000" {
            "000 001"
        } else {
            "000 000"
        };
        let wrong = ApproveRequest {
            id: request.id.clone(),
            sas: other.to_owned(),
            ..Default::default()
        };
        assert_eq!(client.approve(wrong).await.unwrap_err().code, "E0416");
        let sas = request.sas.clone();
        client
            .approve(ApproveRequest {
                id: request.id,
                sas,
                ..Default::default()
            })
            .await
            .unwrap();
    };
    let (paired, ()) = tokio::join!(pair_dir(&dir, by_pin(&pin, code, &endpoints), LONG, &ui), approve);
    let paired = paired.unwrap();
    let (device_id, credential) = identity(&dir);
    assert_eq!(device_id, paired.device_id);
    assert_eq!(credential.identity().unwrap().id.id(), device_id);
    assert_eq!(credential.endpoints.len(), 3, "the node knows all replicas");
    let used = pair_dir(
        &cluster.path().join("late"),
        by_pin(&pin, code, &endpoints),
        LONG,
        &PairLog::default(),
    )
    .await;
    assert_eq!(used.unwrap_err().code, "E0402");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_pairs_with_ticket() {
    let cluster = &mut Cluster::bootstrap(3);
    let minted = cluster
        .client_at(2)
        .mint_ticket(MintTicketRequest::default())
        .await
        .unwrap();
    let method = || PairMethod::Ticket(Zeroizing::new(minted.ticket.clone()));
    let ui = PairLog::default();
    let dir = cluster.path().join("by-ticket");
    let approve = async {
        let request = cluster.request_of("by-ticket", 1).await;
        assert_eq!(
            (request.method.as_str(), request.sas.clone()),
            ("ticket", ui.sas().await)
        );
        cluster
            .client_at(1)
            .approve(ApproveRequest {
                id: request.id,
                ..Default::default()
            })
            .await
            .unwrap();
    };
    let (paired, ()) = tokio::join!(pair_dir(&dir, method(), LONG, &ui), approve);
    paired.unwrap();
    let again = pair_dir(&cluster.path().join("late"), method(), LONG, &PairLog::default())
        .await
        .unwrap_err();
    assert_eq!(again.code, "E0402", "{again}");
    let mut bent = minted.ticket.clone();
    let last = if bent.pop() == Some('A') { 'B' } else { 'A' };
    bent.push(last);
    let damaged = PairMethod::Ticket(Zeroizing::new(bent));
    let error = pair_dir(&cluster.path().join("late"), damaged, LONG, &PairLog::default())
        .await
        .unwrap_err();
    assert_eq!((error.code.as_str(), error.exit_code()), ("N0205", 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_pairing_resumes() {
    let cluster = &mut Cluster::bootstrap(3);
    let (pin, code) = cluster.mint(3).await;
    let dir = cluster.path().join("slow");
    let ui = PairLog::default();
    let first = pair_dir(&dir, by_pin(&pin, code, &[cluster.enrol_addr(1)]), SHORT, &ui)
        .await
        .unwrap_err();
    assert_eq!((first.code.as_str(), first.exit_code()), ("N0210", 7), "{first}");
    let request = cluster.request_of("slow", 2).await;
    cluster
        .client_at(2)
        .approve(ApproveRequest {
            id: request.id,
            ..Default::default()
        })
        .await
        .unwrap();
    let again = PairLog::default();
    pair_dir(&dir, PairMethod::Resume, LONG, &again).await.unwrap();
    assert_eq!(again.sas().await, ui.sas().await);
    let twice = pair_dir(&dir, PairMethod::Resume, LONG, &PairLog::default())
        .await
        .unwrap_err();
    assert_eq!(twice.code, "N0105", "{twice}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_machine_receives_reason() {
    let cluster = &mut Cluster::bootstrap(3);
    let (pin, code) = cluster.mint(1).await;
    let ui = PairLog::default();
    let dir = cluster.path().join("unwanted");
    let reject = async {
        let request = cluster.request_of("unwanted", 1).await;
        let reject = RejectRequest {
            id: request.id,
            reason: "not ours".to_owned(),
            ..Default::default()
        };
        cluster.client_at(2).reject(reject).await.unwrap();
    };
    let method = by_pin(&pin, code, &[cluster.enrol_addr(3)]);
    let (refused, ()) = tokio::join!(pair_dir(&dir, method, LONG, &ui), reject);
    let error = refused.unwrap_err();
    assert!(
        error.exit_code() == 6 && error.message.contains("not ours"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn five_wrong_pins_invalidate_code() {
    let cluster = &mut Cluster::bootstrap(3);
    let (pin, code) = cluster.mint(1).await;
    let digits: String = pin.chars().filter(char::is_ascii_digit).collect();
    let wrong = if digits == "00000000" {
        "00000001"
    } else {
        "00000000"
    };
    let dir = cluster.path().join("guesser");
    for attempt in 0..5u64 {
        // Use a different replica each time: the attempt counter is cluster-wide.
        let method = by_pin(wrong, code, &[cluster.enrol_addr(1 + attempt % 3)]);
        let error = pair_dir(&dir, method, LONG, &PairLog::default())
            .await
            .unwrap_err();
        assert_eq!(
            (error.code.as_str(), error.exit_code()),
            ("N0202", 3),
            "attempt {attempt}: {error}"
        );
        let left = if attempt == 4 {
            "no attempts left".to_owned()
        } else {
            format!("{} tries", 4 - attempt)
        };
        assert!(error.message.contains(&left), "attempt {attempt}: {error}");
    }
    let right = by_pin(&pin, code, &[cluster.enrol_addr(1)]);
    let error = pair_dir(&dir, right, LONG, &PairLog::default())
        .await
        .unwrap_err();
    assert_eq!(error.code, "E0403", "the right PIN comes too late: {error}");
    let listed = cluster
        .client()
        .list_codes(ListCodesRequest {
            all: true,
            ..Default::default()
        })
        .await
        .unwrap();
    let burned = listed.codes.iter().find(|listed| listed.number == code).unwrap();
    assert_eq!((burned.status.as_str(), burned.attempts), ("burned", 5));
}

#[tokio::test(flavor = "multi_thread")]
async fn code_pairs_only_one_of_two_machines() {
    let cluster = &mut Cluster::bootstrap(3);
    let (pin, code) = cluster.mint(1).await;
    let (left, right) = (cluster.path().join("left"), cluster.path().join("right"));
    let (ui_left, ui_right) = (PairLog::default(), PairLog::default());
    let at = |id| by_pin(&pin, code, &[cluster.enrol_addr(id)]);
    let (one, other) = tokio::join!(
        pair_dir(&left, at(2), SHORT, &ui_left),
        pair_dir(&right, at(3), SHORT, &ui_right)
    );
    // The winner waits for the operator (N0210). The loser learns that the code is used (E0402).
    let mut codes = [one.unwrap_err().code, other.unwrap_err().code];
    codes.sort();
    assert_eq!(codes, ["E0402", "N0210"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_and_revoked_codes_are_rejected() {
    let cluster = &mut Cluster::bootstrap(3);
    let client = cluster.client();
    let short = MintPinRequest {
        ttl_ms: 29_999,
        ..Default::default()
    };
    assert_eq!(client.mint_pin(short).await.unwrap_err().code, "E0411");
    let (pin, code) = cluster.mint(2).await;
    let revoke = RevokeCodeRequest {
        code: code.to_string(),
        reason: "typed into a chat".to_owned(),
        ..Default::default()
    };
    client.revoke_code(revoke).await.unwrap();
    let dir = cluster.path().join("late");
    let method = by_pin(&pin, code, &[cluster.enrol_addr(1)]);
    assert_eq!(
        pair_dir(&dir, method, LONG, &PairLog::default())
            .await
            .unwrap_err()
            .code,
        "E0405"
    );
    let unknown = by_pin(&pin, 9_999, &[cluster.enrol_addr(1)]);
    assert_eq!(
        pair_dir(&dir, unknown, LONG, &PairLog::default())
            .await
            .unwrap_err()
            .code,
        "E0401"
    );
    let form = by_pin("1234", 0, &[cluster.enrol_addr(1)]);
    assert_eq!(
        pair_dir(&dir, form, LONG, &PairLog::default())
            .await
            .unwrap_err()
            .exit_code(),
        2
    );
}

/// A gRPC codec that sends raw bytes and ignores the response body.
#[derive(Clone, Copy)]
pub(crate) struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = ();
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        buffer.advance(buffer.remaining());
        Ok(Some(()))
    }
}

async fn call(channel: &Channel, method: &'static str, bytes: Vec<u8>) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client
        .ready()
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let path = method.parse().unwrap();
    client
        .unary(Request::new(bytes), path, Raw)
        .await
        .map(|answer| answer.into_inner())
}

/// Returns a well-formed request for each call, with a code and a token that do not exist.
fn honest() -> Vec<(&'static str, Vec<u8>)> {
    let id = palyra_client::new_ulid;
    let begin = BeginPinRequest {
        code_number: 9_999,
        device_id: id(),
        ke1: vec![1; 96].into(),
        csr_sha256: vec![2; 32].into(),
        node_nonce: vec![3; 32].into(),
    };
    let finish = FinishPinRequest {
        attempt_id: id(),
        ke3: vec![4; 64].into(),
        csr: vec![5; 200].into(),
        proof: vec![6; 32].into(),
        device_name: "stranger".to_owned(),
        ..Default::default()
    };
    let prove = ProveTicketRequest {
        ticket_id: id(),
        device_id: id(),
        csr: vec![5; 200].into(),
        node_nonce: vec![3; 32].into(),
        server_nonce: vec![7; 32].into(),
        proof: vec![6; 32].into(),
        device_name: "stranger".to_owned(),
        ..Default::default()
    };
    let fetch = FetchRequest {
        pairing_id: id(),
        fetch_token: vec![8; 32].into(),
        wait_ms: 0,
    };
    let join = JoinRequest {
        token_id: id(),
        proof: vec![9; 32].into(),
        name: "r9".to_owned(),
        replica_csr: vec![5; 200].into(),
        authority_csr: vec![5; 200].into(),
        peer_addr: "127.0.0.1:1".to_owned(),
        node_addr: "127.0.0.1:1".to_owned(),
        enrol_addr: "127.0.0.1:1".to_owned(),
        ..Default::default()
    };
    vec![
        ("/palyra.pairing.v1.EnrolService/BeginPin", begin.encode_to_vec()),
        (
            "/palyra.pairing.v1.EnrolService/FinishPin",
            finish.encode_to_vec(),
        ),
        (
            "/palyra.pairing.v1.EnrolService/ProveTicket",
            prove.encode_to_vec(),
        ),
        ("/palyra.pairing.v1.EnrolService/Fetch", fetch.encode_to_vec()),
        ("/palyra.cluster.v1.JoinService/Join", join.encode_to_vec()),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_frames_get_error_code() {
    let cluster = &mut Cluster::bootstrap(3);
    let tls = connect::enrol_recording(SeenServer::new()).unwrap();
    let channel = connect::connect(&cluster.enrol_addr(3), &tls, &ConnectOptions::default())
        .await
        .unwrap();
    for (method, message) in honest() {
        let mut frames = vec![
            message.clone(),
            vec![0xff; 64],
            vec![0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f],
        ];
        frames.extend((0..message.len()).step_by(7).map(|end| message[..end].to_vec()));
        frames.extend((0..message.len()).step_by(5).map(|at| {
            let mut bent = message.clone();
            bent[at] ^= 0x55;
            bent
        }));
        // A well-formed message that exceeds the size limit for unauthenticated clients.
        frames.push([&message[..], &[0x7a, 0xa0, 0x8d, 0x06], &vec![0; 100_000]].concat());
        for (case, frame) in frames.into_iter().enumerate() {
            let status = call(&channel, method, frame).await.unwrap_err();
            let code = refusal(&status).0;
            assert!(
                code.len() == 5 && code.starts_with('E') && !["E1015", "E9007"].contains(&code.as_str()),
                "{method} case {case}: {code:?} {status:?}"
            );
        }
    }
    call(&channel, "/palyra.pairing.v1.EnrolService/Hello", vec![])
        .await
        .expect("the same connection is served on");
}
