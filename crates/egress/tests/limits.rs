//! Tests a lease's limits and its termination.

use crate::kit::Rig;

#[tokio::test]
async fn ending_lease_closes_tunnels_and_streams() {
    let rig = Rig::new().await;
    let (near, far) = rig.relayed().await;
    let mut tool = rig.tool();
    tool.send("GET http://www.example/ HTTP/1.1\n\n").await;
    let mut server = rig.server().await;
    server.head().await;
    server.send("HTTP/1.1 200 OK\n\nfirst").await;
    tool.until("first\n").await;
    let (decrypted, silent) = (
        rig.decrypted("http/1.1").await,
        rig.tunnel("www.example:443").await,
    );
    rig.lease.end();
    for mut peer in [near, far, tool, server, decrypted, silent] {
        assert_eq!(peer.rest().await, "");
    }
}

#[tokio::test]
async fn open_tunnel_counts_towards_connection_limit() {
    let rig = Rig::new().await;
    rig.change(|terms| terms.allowlist.max_connections = 1);
    let (mut near, far) = rig.relayed().await;
    let mut tool = rig.tool();
    tool.send("CONNECT www.example:443 HTTP/1.1\n\n").await;
    assert!(tool.response(429).await.contains("max_connections"));
    drop(far);
    near.rest().await;
    drop(near);
    crate::kit::soon(async {
        loop {
            let mut tool = rig.tool();
            tool.send("CONNECT www.example:443 HTTP/1.1\n\n").await;
            if tool.head().await.contains(" 200 ") {
                break;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn byte_limits_apply_per_direction_across_connections() {
    for (upward, status, code) in [(true, 413, "E1314"), (false, 403, "E1315")] {
        let rig = Rig::new().await;
        rig.change(|terms| {
            (terms.allowlist.max_sent_bytes, terms.allowlist.max_received_bytes) = (20_000, 20_000)
        });
        let mut tool = rig.tool();
        tool.send("PUT http://www.example/ HTTP/1.1\nContent-Length: 20001\n\n")
            .await;
        tool.response(413).await;
        assert_eq!(rig.refusals(), [("E1314", false)]);
        for fits in [true, false] {
            let (near, far) = rig.relayed().await;
            let (mut from, mut to) = if upward { (near, far) } else { (far, near) };
            from.send(&("x".repeat(10_000) + ".")).await;
            if fits {
                to.until(".").await;
            } else {
                assert_eq!(to.rest().await, "");
            }
        }
        let mut tool = rig.tool();
        tool.send("GET http://www.example/ HTTP/1.1\n\n").await;
        tool.response(status).await;
        assert_eq!(rig.refusals(), [(code, false); 2]);
    }
}

#[tokio::test]
async fn idle_connection_is_closed() {
    let rig = Rig::new().await;
    let (mut near, mut far) = rig.relayed().await;
    let mut tool = rig.tool();
    tool.send("GET http://www.example/ HTTP/1.1\n\n").await;
    let mut server = rig.server().await;
    server.head().await;
    let skip = async |seconds| {
        tokio::time::pause();
        tokio::time::sleep(std::time::Duration::from_secs(seconds)).await;
        tokio::time::resume();
    };
    for _ in 0..2 {
        skip(400).await;
        far.send("alive").await;
        near.until("alive").await;
    }
    tool.response(504).await;
    skip(601).await;
    assert_eq!([near.rest().await, far.rest().await, tool.rest().await], [""; 3]);
}

#[tokio::test(start_paused = true)]
async fn abandoned_lookups_do_not_pile_up() {
    let rig = Rig::new().await;
    let mut tool = rig.tool();
    for _ in 0..20 {
        tool.send("GET http://silent.example/ HTTP/1.1\n\n").await;
        tool.response(502).await;
    }
    assert_eq!(rig.state().lookups, 16);
}
