//! Tests of pairing by PIN and by ticket, including the failure cases.

use palyra_control::{BeginPin, Error, Refusal};
use palyra_pki::Ticket;
use palyra_proto::pairing::v1::{
    ApproveRequest, GetRequestRequest, ListCodesRequest, MintPinRequest, MintTicketRequest, RejectRequest,
    RevokeCodeRequest,
};
use palyra_state::Code;
use palyra_state::pairing::RequestStatus;

use crate::requests::{VIEWER, id_of, request};
use crate::support::{Cluster, Machine, soon, source};

fn code(error: &Error) -> Option<Code> {
    if let Error::Rejected(reject) = error {
        Some(reject.kind())
    } else {
        None
    }
}

async fn mint_pin(cluster: &Cluster) -> String {
    let minted = cluster
        .control
        .mint_pin(&cluster.operator(), MintPinRequest::default())
        .await
        .unwrap();
    minted.pin
}

/// Returns a PIN that differs from `pin` in the last digit.
fn wrong(pin: &str) -> String {
    let last = pin.chars().last().unwrap();
    let other = if last == '0' { '1' } else { '0' };
    format!("{}{other}", &pin[..pin.len() - 1])
}

#[tokio::test]
async fn machine_can_pair_with_a_pin() {
    let cluster = Cluster::found().await;
    let pin = mint_pin(&cluster).await;
    let mut machine = Machine::new("edge-1");
    let half = machine.begin(&cluster, 1, &pin).await.unwrap();
    assert_eq!(half.begun.tries_left, 4);
    let accepted = cluster
        .control
        .finish_pin(&source(1), half.finish.clone())
        .await
        .unwrap();
    assert!(
        half.believes(&accepted),
        "the cluster proves itself, and both screens show the same digits"
    );

    // The fetch blocks until an operator approves the request.
    let id = accepted.pairing_id.to_string();
    let (control, token) = (cluster.control.clone(), machine.fetch_token.clone());
    let waiting = {
        let id = id.clone();
        palyra_platform::spawn(async move { control.fetch(&id, &token, 20_000).await })
    };
    let operator = cluster.operator();
    let digits: String = accepted.sas.chars().filter(char::is_ascii_digit).collect();
    let approved = cluster
        .control
        .approve(&operator, request!(ApproveRequest, id = &id[..20], sas = &digits))
        .await
        .unwrap()
        .request
        .unwrap();
    assert!(matches!(&*approved.status, "approved" | "completed"));
    let fetched = soon(waiting).await.unwrap().unwrap();
    assert_eq!(fetched.chain.len(), 2, "leaf and authority");
    let peer = palyra_pki::PeerIdentity::from_der(&fetched.chain[0]).unwrap();
    assert_eq!(peer.id.id(), machine.device_id.to_string());
    assert_eq!(peer.spki_sha256, machine.key.spki_sha256());
    assert!(cluster.control.admit_node(&peer).is_ok());

    let codes = cluster
        .control
        .list_codes(&VIEWER, request!(ListCodesRequest, all = true))
        .await
        .unwrap()
        .codes;
    assert_eq!(codes[0].status, "used");
}

#[tokio::test]
async fn last_pin_pairing_message_can_be_resent_only_on_the_same_connection() {
    let cluster = Cluster::found().await;
    let pin = mint_pin(&cluster).await;
    let mut machine = Machine::new("m");
    let half = machine.begin(&cluster, 1, &pin).await.unwrap();
    let elsewhere = cluster
        .control
        .finish_pin(&source(2), half.finish.clone())
        .await
        .unwrap_err();
    assert_eq!(elsewhere, Refusal::UnknownExchange.into(), "another connection");
    let first = cluster
        .control
        .finish_pin(&source(1), half.finish.clone())
        .await
        .unwrap();
    let again = cluster
        .control
        .finish_pin(&source(1), half.finish.clone())
        .await
        .unwrap();
    assert_eq!(
        (first.pairing_id, first.server_proof),
        (again.pairing_id, again.server_proof)
    );
    let elsewhere = cluster
        .control
        .finish_pin(&source(2), half.finish.clone())
        .await
        .unwrap_err();
    assert_eq!(elsewhere, Refusal::UnknownExchange.into());
    let mut changed = half.finish.clone();
    changed.device_name = "other".to_owned();
    let changed = cluster.control.finish_pin(&source(1), changed).await.unwrap_err();
    assert_eq!(
        changed,
        Refusal::UnknownExchange.into(),
        "what proved right is not proved for something else"
    );
}

#[tokio::test]
async fn pin_is_unusable_after_five_wrong_attempts_or_one_success() {
    let cluster = Cluster::found().await;
    let pin = mint_pin(&cluster).await;
    let mut machine = Machine::new("m");
    for left in (0..5).rev() {
        let before = cluster.last_log();
        let half = machine.begin(&cluster, 1, &wrong(&pin)).await.unwrap();
        assert_eq!(half.begun.tries_left, left);
        assert!(cluster.last_log() > before, "counted before it is answered");
        let error = cluster
            .control
            .finish_pin(&source(1), half.finish)
            .await
            .unwrap_err();
        assert_eq!(error, Refusal::WrongPin.into());
    }
    let burned = machine.begin(&cluster, 1, &pin).await.err().unwrap();
    assert!(
        matches!(code(&burned), Some(Code::CodeBurned | Code::NoOpenCode)),
        "{burned:?}"
    );

    let pin = mint_pin(&cluster).await;
    let half = machine.begin(&cluster, 1, &pin).await.unwrap();
    cluster.control.finish_pin(&source(1), half.finish).await.unwrap();
    let used = machine.begin(&cluster, 1, &pin).await.err().unwrap();
    assert!(matches!(code(&used), Some(Code::NoOpenCode)), "{used:?}");
}

#[tokio::test]
async fn pairing_with_a_swapped_csr_fails_and_counts_as_an_attempt() {
    let cluster = Cluster::found().await;
    let pin = mint_pin(&cluster).await;
    let mut machine = Machine::new("m");
    let half = machine.begin(&cluster, 1, &pin).await.unwrap();
    let mut finish = half.finish.clone();
    finish.csr = Machine::new("thief").csr;
    let error = cluster.control.finish_pin(&source(1), finish).await.unwrap_err();
    assert_eq!(error, Refusal::OtherCsr.into());
    let next = machine.begin(&cluster, 1, &pin).await.unwrap();
    assert_eq!(next.begun.tries_left, 3, "the attempt stays counted");
}

#[tokio::test]
async fn malformed_pin_messages_do_not_count_as_attempts() {
    let cluster = Cluster::found().await;
    mint_pin(&cluster).await;
    let before = cluster.last_log();
    let good = BeginPin {
        code_number: 0,
        device_id: crate::support::fresh_id().to_string(),
        ke1: vec![1; 96].into(),
        csr_sha256: vec![0; 32].into(),
        node_nonce: vec![0; 32].into(),
    };
    let bad = [
        (
            "device_id",
            BeginPin {
                device_id: "not-a-ulid".to_owned(),
                ..good.clone()
            },
        ),
        (
            "ke1",
            BeginPin {
                ke1: vec![1; 95].into(),
                ..good.clone()
            },
        ),
        (
            "csr_sha256",
            BeginPin {
                csr_sha256: vec![0; 31].into(),
                ..good.clone()
            },
        ),
        (
            "node_nonce",
            BeginPin {
                node_nonce: vec![0; 33].into(),
                ..good.clone()
            },
        ),
    ];
    for (wrong, begin) in bad {
        let error = cluster.control.begin_pin(&source(1), begin).await.unwrap_err();
        assert!(
            matches!(error, Error::Invalid { field, .. } if field == wrong),
            "{wrong}: {error:?}"
        );
    }
    assert_eq!(cluster.last_log(), before, "no entry");
}

#[tokio::test]
async fn only_one_of_two_machines_can_pair_with_the_same_ticket() {
    let cluster = Cluster::found().await;
    let minted = cluster
        .control
        .mint_ticket(&cluster.operator(), MintTicketRequest::default())
        .await
        .unwrap();
    let ticket = Ticket::parse(&minted.ticket).unwrap();
    let (mut one, mut two) = (Machine::new("one"), Machine::new("two"));
    let (first, second) = tokio::join!(
        one.prove_ticket(&cluster, 1, &ticket),
        two.prove_ticket(&cluster, 2, &ticket)
    );
    let error = match (first, second) {
        (Ok(_), Err(error)) | (Err(error), Ok(_)) => error,
        both => panic!("exactly one wins: {both:?}"),
    };
    assert_eq!(code(&error), Some(Code::CodeUsed));
}

#[tokio::test]
async fn wrong_pairing_ticket_uses_up_an_attempt_and_the_nonce() {
    let cluster = Cluster::found().await;
    let minted = cluster
        .control
        .mint_ticket(&cluster.operator(), MintTicketRequest::default())
        .await
        .unwrap();
    let mut ticket = Ticket::parse(&minted.ticket).unwrap();
    let mut machine = Machine::new("m");
    let right = machine.ticket_message(&cluster, 1, &ticket);
    ticket.secret = palyra_pki::ticket::Secret::from_bytes(&[0; 16]).unwrap();
    let wrong = machine.ticket_message(&cluster, 1, &ticket);
    let error = cluster
        .control
        .prove_ticket(&source(1), wrong.clone())
        .await
        .unwrap_err();
    assert_eq!(error, Refusal::WrongTicket.into());
    let error = cluster.control.prove_ticket(&source(1), wrong).await.unwrap_err();
    assert_eq!(
        error,
        Refusal::UnknownNonce.into(),
        "a nonce is good for one proof"
    );
    let codes = cluster
        .control
        .list_codes(&VIEWER, request!(ListCodesRequest, all = true))
        .await
        .unwrap()
        .codes;
    assert_eq!(codes[0].attempts, 1);
    let error = cluster
        .control
        .prove_ticket(&source(2), right.clone())
        .await
        .unwrap_err();
    assert_eq!(error, Refusal::UnknownNonce.into(), "another connection's nonce");
    cluster.control.prove_ticket(&source(1), right).await.unwrap();
}

#[tokio::test]
async fn twenty_failed_attempts_disable_pairing_for_the_whole_cluster() {
    let cluster = Cluster::found().await;
    let mut machine = Machine::new("m");
    for _ in 0..4 {
        let pin = mint_pin(&cluster).await;
        for _ in 0..5 {
            machine.begin(&cluster, 1, &wrong(&pin)).await.unwrap();
        }
        let codes = cluster
            .control
            .list_codes(&VIEWER, request!(ListCodesRequest))
            .await
            .unwrap()
            .codes;
        for open in codes {
            let id = open.id.clone();
            cluster
                .control
                .revoke_code(&cluster.operator(), request!(RevokeCodeRequest, code = &id))
                .await
                .unwrap();
        }
    }
    let pin = mint_pin(&cluster).await;
    let closed = machine.begin(&cluster, 1, &pin).await.err().unwrap();
    assert_eq!(code(&closed), Some(Code::PairingClosed));
    let by_ticket = machine.pair_by_ticket(&cluster, 1).await.unwrap_err();
    assert_eq!(
        code(&by_ticket),
        Some(Code::PairingClosed),
        "a right proof as well: closed is closed"
    );
}

#[tokio::test]
async fn deciding_a_pairing_request_by_device_name_is_idempotent() {
    let cluster = Cluster::found().await;
    let operator = cluster.operator();
    let (mut cam, mut lamp) = (Machine::new("cam"), Machine::new("lamp"));
    cam.pair_by_ticket(&cluster, 1).await.unwrap();
    let request = crate::support::fresh_id().to_string();
    let approve = || {
        cluster.control.approve(
            &operator,
            request!(ApproveRequest, request_id = &request, id = "cam"),
        )
    };
    let first = approve().await.unwrap().request.unwrap();
    let again = approve().await.unwrap().request.unwrap();
    assert_eq!(
        (id_of(&first.id), first.certificate_fingerprint),
        (id_of(&again.id), again.certificate_fingerprint),
        "the answer was lost, and the name waits no more"
    );
    let device = cam.device_id.to_string();
    let shown = cluster
        .control
        .get_pairing(&VIEWER, request!(GetRequestRequest, id = &device))
        .await
        .unwrap()
        .request
        .unwrap();
    assert_eq!(id_of(&shown.id), id_of(&first.id), "by the device's id too");
    let error = cluster
        .control
        .approve(&operator, request!(ApproveRequest, id = "cam"))
        .await
        .unwrap_err();
    assert_eq!(
        code(&error),
        Some(Code::PairingDecided),
        "under another id it is late"
    );

    lamp.pair_by_ticket(&cluster, 1).await.unwrap();
    let request = crate::support::fresh_id().to_string();
    for _ in 0..2 {
        let rejected = cluster
            .control
            .reject(
                &operator,
                request!(
                    RejectRequest,
                    request_id = &request,
                    id = "lamp",
                    reason = "not ours"
                ),
            )
            .await
            .unwrap()
            .request
            .unwrap();
        assert_eq!(rejected.status, "rejected");
    }
    // The name now resolves to the newer request, which is pending.
    let mut second = Machine::new("lamp");
    let waiting = second.pair_by_ticket(&cluster, 1).await.unwrap();
    let found = cluster
        .control
        .get_pairing(&VIEWER, request!(GetRequestRequest, id = "lamp"))
        .await
        .unwrap()
        .request
        .unwrap();
    assert_eq!(id_of(&found.id), waiting.pairing_id);
}

#[tokio::test]
async fn machine_needs_its_fetch_token_to_learn_why_pairing_was_rejected() {
    let cluster = Cluster::found().await;
    let mut machine = Machine::new("m");
    let accepted = machine.pair_by_ticket(&cluster, 1).await.unwrap();
    let id = accepted.pairing_id.to_string();
    let error = cluster.control.fetch(&id, &[0; 32], 0).await.unwrap_err();
    assert_eq!(error, Refusal::WrongFetchToken.into());
    let nobody = crate::support::fresh_id().to_string();
    let error = cluster
        .control
        .fetch(&nobody, &machine.fetch_token, 0)
        .await
        .unwrap_err();
    assert_eq!(
        error,
        Refusal::WrongFetchToken.into(),
        "no such pairing looks like a wrong token"
    );

    let operator = cluster.operator();
    let error = cluster
        .control
        .approve(&operator, request!(ApproveRequest, id = &id, sas = "000 000"))
        .await
        .unwrap_err();
    let same = accepted.sas == "000 000";
    assert!(same || code(&error) == Some(Code::SasMismatch), "{error:?}");
    cluster
        .control
        .reject(&operator, request!(RejectRequest, id = &id, reason = "not ours"))
        .await
        .unwrap();
    let fetched = cluster
        .control
        .fetch(&id, &machine.fetch_token, 20_000)
        .await
        .unwrap();
    assert_eq!(
        (fetched.status, fetched.reason.as_str()),
        (RequestStatus::Rejected, "not ours")
    );
    assert!(fetched.chain.is_empty());
    let error = cluster
        .control
        .approve(&operator, request!(ApproveRequest, id = &id))
        .await
        .unwrap_err();
    assert_eq!(code(&error), Some(Code::PairingDecided));
}

#[tokio::test]
async fn pairing_code_creation_and_approval_are_deduplicated_by_request_id() {
    let cluster = Cluster::found().await;
    let operator = cluster.operator();
    let mint = MintPinRequest {
        request_id: crate::support::fresh_id().to_string(),
        ..MintPinRequest::default()
    };
    cluster.control.mint_pin(&operator, mint.clone()).await.unwrap();
    let error = cluster.control.mint_pin(&operator, mint).await.err().unwrap();
    assert!(
        matches!(error, Error::Refused(Refusal::ShownOnce { .. })),
        "{error:?}"
    );
    assert_eq!(
        cluster
            .control
            .list_codes(&VIEWER, request!(ListCodesRequest, all = true))
            .await
            .unwrap()
            .codes
            .len(),
        1
    );

    let mut machine = Machine::new("m");
    let accepted = machine.pair_by_ticket(&cluster, 1).await.unwrap();
    let (request, id) = (
        crate::support::fresh_id().to_string(),
        accepted.pairing_id.to_string(),
    );
    let first = cluster
        .control
        .approve(
            &operator,
            request!(ApproveRequest, request_id = &request, id = &id),
        )
        .await
        .unwrap()
        .request
        .unwrap();
    let again = cluster
        .control
        .approve(
            &operator,
            request!(ApproveRequest, request_id = &request, id = &id),
        )
        .await
        .unwrap()
        .request
        .unwrap();
    assert_eq!(
        first.certificate_fingerprint, again.certificate_fingerprint,
        "one certificate per approval"
    );
}

#[tokio::test]
async fn pairing_request_with_existing_device_id_is_flagged() {
    let cluster = Cluster::found().await;
    let known = cluster.node("cam").await;
    let mut posing = Machine::new("cam");
    posing.device_id = known.device_id;
    let accepted = posing.pair_by_ticket(&cluster, 1).await.unwrap();
    let id = accepted.pairing_id.to_string();
    let shown = cluster
        .control
        .get_pairing(&VIEWER, request!(GetRequestRequest, id = &id))
        .await
        .unwrap()
        .request
        .unwrap();
    assert!(
        shown.replaces_device,
        "the operator must hear of it before approving"
    );
    assert!(
        cluster.control.admit_node(known.peer()).is_ok(),
        "asking takes nothing from it"
    );
    posing.let_in(&cluster, &accepted).await;
    assert!(
        cluster.control.admit_node(known.peer()).is_err(),
        "approving does"
    );
    let fresh = Machine::new("lamp").pair_by_ticket(&cluster, 1).await.unwrap();
    let id = fresh.pairing_id.to_string();
    let shown = cluster
        .control
        .get_pairing(&VIEWER, request!(GetRequestRequest, id = &id))
        .await
        .unwrap()
        .request
        .unwrap();
    assert!(!shown.replaces_device);
}
