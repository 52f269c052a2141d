//! Tests `desktop.open_url` on a real agent, with a script in place of `xdg-open`.

use std::os::unix::fs::PermissionsExt;

use palyra_node::mediation;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_tests::cluster::{Cluster, eventually};
use palyra_tests::node::identity;

use crate::dispatch::{invoke, request, retire};

/// Records its arguments. Then it fails, or runs like a browser until the test removes the file `hold`.
const XDG_OPEN: &str = "#!/bin/sh\ncd \"${0%/*}\"\necho \"$# $1 $DISPLAY ${SECRET:-none}\" >>opened\n\
                        case $1 in *fail) exit 4 ;; esac\nwhile [ -e hold ]; do /bin/sleep 0.1; done\necho >closed\n";

#[tokio::test(flavor = "multi_thread")]
async fn url_is_opened_only_if_valid_and_allowed_locally() {
    let cluster = &mut Cluster::bootstrap(3);
    let (dir, bin) = (cluster.pair_node("desktop").await, tempfile::tempdir().unwrap());
    let (device_id, _) = identity(&dir);
    let file = |name: &str| bin.path().join(name);
    std::fs::write(
        file("caps.toml"),
        "[[capability]]\nbuiltin = \"desktop.open_url\"\n",
    )
    .unwrap();
    let path = bin.path().to_str().unwrap();
    let env = [("PATH", path), ("DISPLAY", ":7"), ("SECRET", "leaked")];
    let agent = cluster.start_node_with(&dir, &file("caps.toml"), &env);
    cluster.online(&device_id).await;
    let open = |url: &str| request(&device_id, "desktop.open_url", &format!("{{\"url\":{url:?}}}"));
    for (url, code, cause) in [
        ("file:///etc/passwd", "invalid_url", "must begin with http"),
        ("https://bank.test@other.test/", "invalid_url", "user or password"),
        ("https://a.test/", "no_desktop", "xdg-utils"),
    ] {
        let job = invoke(cluster, 1, open(url)).await;
        assert!(
            job.error_code == code && job.error_message.contains(cause),
            "{job:?}"
        );
    }
    std::fs::write(file("hold"), "").unwrap();
    std::fs::write(file("xdg-open"), XDG_OPEN).unwrap();
    std::fs::set_permissions(file("xdg-open"), PermissionsExt::from_mode(0o755)).unwrap();
    for (url, shown, allow, state) in [
        ("https://a.test/no", "https://a.test/no", false, "rejected"),
        ("https://a.test/fail", "https://a.test/fail", true, "failed"),
        (
            "HTTP://A.test/$(id); ö",
            "http://a.test/$(id);%20%C3%B6",
            true,
            "succeeded",
        ),
    ] {
        let job = invoke(
            cluster,
            1,
            InvokeRequest {
                wait_ms: 0,
                ..open(url)
            },
        )
        .await;
        let asked = eventually("the prompt", async || mediation::list(&dir).await.ok()?.pop()).await;
        assert_eq!(asked.payload, format!("{{\"url\":\"{shown}\"}}"));
        mediation::decide(&dir, &job.id, allow).await.unwrap();
        let ended = cluster.client().wait_dispatch(&job.id, 20_000).await.unwrap();
        assert_eq!(ended.dispatch.unwrap().state, state);
    }
    // The browser outlives the job and the agent.
    agent.stop();
    std::fs::remove_file(file("hold")).unwrap();
    eventually("the browser's exit", async || {
        file("closed").exists().then_some(())
    })
    .await;
    assert_eq!(
        std::fs::read_to_string(file("opened")).unwrap(),
        "1 https://a.test/fail :7 none\n1 http://a.test/$(id);%20%C3%B6 :7 none\n"
    );
    retire(cluster, &device_id).await;
}
