//! Tests of the certificate lifecycle on one replica: first use, clone detection, recovery, rotation and renewal.

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use palyra_control::{Caller, ConnectionGuard, End, Error, Outbound, RecoverRequest, Renewal};
use palyra_pki::{KeyPair, PeerIdentity, Recovery, sha256};
use palyra_proto::access::v1::{
    AddOperatorRequest, ConfirmCertificateRequest, RenewCertificateRequest, RevokeCertificateRequest,
};
use palyra_proto::node::v1::{
    ClearCloneRequest, GetCertificatePolicyRequest, GetDeviceRequest, RevokeDeviceRequest,
    RotateDeviceRequest, SetCertificatePolicyRequest, WatchRevocationRequest,
};
use palyra_state::rights::permissions::READ;

use crate::requests::{LOCAL, VIEWER, origin, request};
use crate::support::{Cluster, Machine, next, soon, source};

fn key() -> KeyPair {
    let mut rng = palyra_platform::fill_random;
    KeyPair::generate(&mut rng).unwrap()
}

fn renewal(key: &KeyPair, counter: u64) -> Renewal {
    Renewal {
        csr: key.make_csr().unwrap().into(),
        counter,
        ..Renewal::default()
    }
}

fn code(error: &Error) -> String {
    error.code().to_string()
}

/// Renews the machine's certificate, and returns a copy of the machine that uses the new one.
async fn renew(cluster: &Cluster, machine: &Machine, key: KeyPair, counter: u64) -> Result<Machine, Error> {
    let caller = cluster.control.admit_node(machine.peer())?;
    let brought = cluster.control.renew(&caller, renewal(&key, counter)).await?;
    let mut renewed = Machine::new(&machine.name);
    renewed.device_id = machine.device_id;
    renewed.csr = key.make_csr().unwrap().into();
    renewed.key = key;
    renewed.identity = Some(PeerIdentity::from_der(&brought.chain[0]).unwrap());
    Ok(renewed)
}

#[tokio::test]
async fn first_use_of_a_renewed_certificate_invalidates_the_old_one() {
    let cluster = Cluster::found().await;
    let old = cluster.node("m").await;
    let session = old.attach(&cluster, &[]).await.unwrap();
    let guard = cluster.control.accept(old.peer(), "192.0.2.7:1").unwrap();
    let new = renew(&cluster, &old, key(), 1).await.unwrap();
    assert!(
        cluster.control.admit_node(old.peer()).is_ok(),
        "nothing was used yet"
    );
    let newer = new.attach(&cluster, &[]).await.unwrap();
    assert!(
        newer.attached().certificate.is_some(),
        "it is told how long it lives"
    );
    assert_eq!(soon(guard.closed()).await, End::Replaced);
    let goodbye = next(&session.outgoing()).await;
    assert!(matches!(
        goodbye,
        Some(Outbound::Goodbye {
            end: End::Superseded,
            ..
        })
    ));
    let refused = cluster.control.admit_node(old.peer()).unwrap_err();
    assert_eq!(code(&refused), "E0312");
    assert_eq!(code(&old.attach(&cluster, &[]).await.unwrap_err()), "E0312");
}

#[tokio::test]
async fn revocation_also_closes_connections_that_were_already_refused() {
    let cluster = Cluster::found().await;
    let old = cluster.node("m").await;
    let new = renew(&cluster, &old, key(), 1).await.unwrap();
    let session = new.attach(&cluster, &[]).await.unwrap();
    let refused = cluster.control.accept(old.peer(), "192.0.2.7:1").unwrap_err();
    assert_eq!(code(&refused.error), "E0312");
    let stays = refused.stays.unwrap();
    assert_eq!(cluster.control.connection_count(), 1);
    assert!(stays.closed().now_or_never().is_none(), "it is told why");

    let revoked = soon(cluster.control.revoke_device(
        &cluster.operator(),
        request!(RevokeDeviceRequest, device_id = "m", wait_ms = 1),
    ))
    .await;
    let revoked = revoked.unwrap();
    until_enforced(&cluster, revoked.index).await;
    assert_eq!(stays.closed().now_or_never(), Some(End::Revoked));
    // New connections are refused, so reconnecting cannot delay the revocation.
    let late = cluster.control.accept(old.peer(), "192.0.2.7:2").unwrap_err();
    let mut progress = cluster
        .control
        .watch_revocation(
            origin(&cluster.admin),
            request!(WatchRevocationRequest, device_id = "m", wait_ms = 20_000),
        )
        .await
        .unwrap();
    drop((stays, session));
    let mut last = soon(progress.next()).await;
    while let Some(next) = soon(progress.next()).await {
        last = Some(next);
    }
    assert!(last.unwrap().unwrap().complete);
    drop(late);
}

#[tokio::test]
async fn per_node_limit_evicts_the_oldest_accepted_connection() {
    let cluster = Cluster::found().await;
    let old = cluster.node("m").await;
    let new = renew(&cluster, &old, key(), 1).await.unwrap();
    let session = new.attach(&cluster, &[]).await.unwrap();
    let accept = |machine: &Machine| cluster.control.accept(machine.peer(), "192.0.2.7:1");
    let open: Vec<_> = (0..16).map(|_| accept(&new).unwrap()).collect();
    let refused: Vec<_> = (0..16).map(|_| accept(&old).unwrap_err()).collect();
    let ended = |open: &[ConnectionGuard]| -> Vec<Option<End>> {
        open.iter().map(|guard| guard.closed().now_or_never()).collect()
    };
    assert_eq!(ended(&open), [None; 16], "a certificate that was replaced");

    let one_more = accept(&new).unwrap();
    let mut first = [None; 16];
    first[0] = Some(End::Superseded);
    assert_eq!(ended(&open), first);
    assert_eq!(one_more.closed().now_or_never(), None);
    drop((refused, session));
}

/// Waits until the replica has enforced the journal rows up to `index`.
async fn until_enforced(cluster: &Cluster, index: u64) {
    soon(async {
        while cluster.control.enforced_index() < index {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn cloned_device_is_detected_while_the_original_keeps_working() {
    let cluster = Cluster::found().await;
    let first = cluster.node("m").await;
    let lost = key();
    renew(&cluster, &first, key_of(&lost), 1).await.unwrap();
    let again = renew(&cluster, &first, key_of(&lost), 1).await.unwrap();
    let suspected = renew(&cluster, &first, key(), 1).await.err().unwrap();
    assert_eq!(code(&suspected), "E0314");
    let seen = cluster
        .control
        .get_device(
            &VIEWER,
            request!(
                GetDeviceRequest,
                read = LOCAL,
                device_id = &first.device_id.to_string()
            ),
        )
        .await
        .unwrap()
        .device
        .unwrap();
    let suspicion = seen.suspicion.unwrap();
    assert_eq!((suspicion.shown_counter, suspicion.counter), (1, 1));
    // The machine that renewed first keeps its session and can renew again.
    let session = again.attach(&cluster, &[]).await.unwrap();
    let third = renew(&cluster, &again, key(), 2).await.unwrap();
    assert!(session.attached().epoch > 0);
    // Recovery is refused until an operator clears the clone suspicion.
    assert_eq!(
        code(&recover(&cluster, &third, key(), 3, |_| {}).await.unwrap_err()),
        "E0314"
    );
    let device = first.device_id.to_string();
    let operator = cluster.operator();
    cluster
        .control
        .clear_clone(
            &operator,
            request!(ClearCloneRequest, device_id = &device, reason = "one"),
        )
        .await
        .unwrap();
    let taken = recover(&cluster, &third, key(), 1, |_| {}).await.unwrap();
    assert_eq!(taken, 3, "whatever counter it has, once");
}

fn key_of(key: &KeyPair) -> KeyPair {
    KeyPair::from_pkcs8(key.to_pkcs8()).unwrap()
}

/// Sends a recovery request, signed with the machine's key and then edited by `change`. Returns the counter.
async fn recover(
    cluster: &Cluster,
    machine: &Machine,
    fresh: KeyPair,
    counter: u64,
    change: impl FnOnce(&mut RecoverRequest),
) -> Result<u64, Error> {
    let hello = cluster.control.hello(&source(5))?;
    let csr = fresh.make_csr().unwrap();
    let (cluster_id, device_id) = (hello.cluster_id.to_string(), machine.device_id.to_string());
    let signed = Recovery {
        cluster_id: &cluster_id,
        device_id: &device_id,
        certificate: machine.peer().fingerprint,
        server_end_point: source(5).end_point,
        csr_sha256: sha256(&csr),
        node_nonce: [3; 32],
        server_nonce: hello.server_nonce,
        counter,
    };
    let mut request = RecoverRequest {
        chain: Vec::new(),
        device_id: device_id.clone(),
        certificate_sha256: machine.peer().fingerprint.to_vec().into(),
        csr: csr.into(),
        counter,
        node_nonce: vec![3; 32].into(),
        server_nonce: hello.server_nonce.to_vec().into(),
        signature: signed.sign(&machine.key).unwrap().into(),
    };
    change(&mut request);
    let recovered = cluster.control.recover(&source(5), request).await?;
    Ok(recovered.counter)
}

#[tokio::test]
async fn certificate_recovery_requires_the_key_of_the_newest_certificate() {
    let cluster = Cluster::found().await;
    let old = cluster.node("m").await;
    let other = cluster.node("o").await;
    let before = cluster.last_log();
    type Bend<'a> = &'a dyn Fn(&mut RecoverRequest);
    let bent: [(&str, Bend<'_>); 6] = [
        ("E0316", &|r| r.counter += 1),
        ("E0316", &|r| r.csr = key().make_csr().unwrap().into()),
        ("E0316", &|r| r.node_nonce = vec![4; 32].into()),
        ("E0316", &|r| r.signature = Bytes::from_static(b"none")),
        ("E0303", &|r| {
            r.certificate_sha256 = other.peer().fingerprint.to_vec().into()
        }),
        ("E1023", &|r| r.server_nonce = vec![9; 32].into()),
    ];
    for (expected, change) in bent {
        let refused = recover(&cluster, &old, key(), 1, change).await.unwrap_err();
        assert_eq!(code(&refused), expected, "{refused}");
    }
    assert_eq!(cluster.last_log(), before, "a stranger makes no entry");
    let new = renew(&cluster, &old, key(), 1).await.unwrap();
    new.attach(&cluster, &[]).await.unwrap();
    assert_eq!(recover(&cluster, &new, key(), 2, |_| {}).await.unwrap(), 2);
    let copy = recover(&cluster, &old, key(), 3, |_| {}).await.unwrap_err();
    assert_eq!(
        code(&copy),
        "E0314",
        "whoever has the old key is not who used the new one"
    );
    let operator = cluster.operator();
    let device = old.device_id.to_string();
    cluster
        .control
        .revoke_device(
            &operator,
            request!(
                RevokeDeviceRequest,
                device_id = &device,
                reason = "lost",
                wait_ms = 1
            ),
        )
        .await
        .unwrap();
    let revoked = recover(&cluster, &new, key(), 3, |_| {}).await.unwrap_err();
    assert_eq!(code(&revoked), "E0302");
}

#[tokio::test]
async fn recovery_window_of_zero_disables_certificate_recovery() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let operator = cluster.operator();
    cluster
        .control
        .set_certificate_policy(&operator, request!(SetCertificatePolicyRequest))
        .await
        .unwrap();
    let policy = cluster
        .control
        .certificate_policy(&VIEWER, request!(GetCertificatePolicyRequest, read = LOCAL))
        .await
        .unwrap()
        .policy
        .unwrap();
    assert_eq!((policy.recovery_ms, policy.set_by.as_str()), (0, "operator/root"));
    let refused = recover(&cluster, &node, key(), 1, |_| {}).await.unwrap_err();
    assert_eq!(code(&refused), "E0315");
}

#[tokio::test]
async fn certificate_rotation_request_is_resent_when_the_node_reconnects() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let session = node.attach(&cluster, &[]).await.unwrap();
    let operator = cluster.operator();
    let device = node.device_id.to_string();
    let asked = cluster
        .control
        .rotate_device(
            &operator,
            request!(RotateDeviceRequest, device_id = &device, reason = "spring"),
        )
        .await
        .unwrap();
    let index = asked.device.unwrap().rotation.unwrap().index;
    let is_it = |message: Option<Outbound>| match message {
        Some(Outbound::Rotate {
            index: told, reason, ..
        }) => told == index && reason == "spring",
        _ => false,
    };
    assert!(is_it(next(&session.outgoing()).await));
    let session = node.attach(&cluster, &[]).await.unwrap();
    assert!(is_it(next(&session.outgoing()).await));
    let waiting = {
        let (control, operator, device) = (cluster.control.clone(), operator.clone(), device.clone());
        palyra_platform::spawn(async move {
            control
                .rotate_device(
                    &operator,
                    request!(
                        RotateDeviceRequest,
                        device_id = &device,
                        reason = "again",
                        wait_ms = 30_000
                    ),
                )
                .await
        })
    };
    let new = renew(&cluster, &node, key(), 1).await.unwrap();
    let _session = new.attach(&cluster, &[]).await.unwrap();
    let done = soon(waiting).await.unwrap().unwrap();
    let rotation = done.device.unwrap().rotation.unwrap();
    assert!(
        rotation.used_at_ms >= rotation.fetched_at_ms && rotation.fetched_at_ms > 0,
        "{rotation:?}"
    );
}

#[tokio::test]
async fn old_operator_certificate_is_invalid_once_the_renewed_one_is_used() {
    let cluster = Cluster::found().await;
    let admin = cluster.operator();
    let (first, second) = (key(), key());
    let added = cluster
        .control
        .add_operator(
            &admin,
            request!(
                AddOperatorRequest,
                name = "vera",
                role = "viewer",
                csr = &first.make_csr().unwrap(),
                ttl_ms = 3_600_000
            ),
        )
        .await
        .unwrap();
    let old = PeerIdentity::from_der(&added.chain[0]).unwrap();
    let caller = cluster.control.admit_operator(&old, READ).unwrap();
    let renewed = cluster
        .control
        .renew_operator(
            &caller,
            request!(RenewCertificateRequest, csr = &second.make_csr().unwrap()),
        )
        .await
        .unwrap();
    let new = PeerIdentity::from_der(&renewed.chain[0]).unwrap();
    let life = |peer: &PeerIdentity| peer.not_after_ms - peer.not_before_ms;
    assert!(
        life(&new).abs_diff(life(&old)) <= 2_000,
        "as long a life as before"
    );
    assert!(cluster.control.admit_operator(&old, READ).is_ok());
    let caller = cluster.control.admit_operator(&new, READ).unwrap();
    cluster
        .control
        .confirm_certificate(&caller, request!(ConfirmCertificateRequest))
        .await
        .unwrap();
    let refused = cluster.control.admit_operator(&old, READ).unwrap_err();
    assert_eq!(code(&refused), "E0312");
    let missing = cluster
        .control
        .revoke_operator_certificate(
            &admin,
            request!(RevokeCertificateRequest, fingerprint = &"0".repeat(16)),
        )
        .await
        .unwrap_err();
    assert_eq!(code(&missing), "E1016");
    let hex: String = new.fingerprint.iter().map(|byte| format!("{byte:02x}")).collect();
    cluster
        .control
        .revoke_operator_certificate(
            &admin,
            request!(
                RevokeCertificateRequest,
                fingerprint = &hex[..12],
                reason = "lost"
            ),
        )
        .await
        .unwrap();
    let refused = cluster.control.admit_operator(&new, READ).unwrap_err();
    assert_eq!(code(&refused), "E0304");
    let Caller::Operator { name, .. } = caller else {
        panic!("it is one");
    };
    assert_eq!(name, "vera");
}
