//! The rollouts that install, roll back and uninstall bundles.

use palyra_client::Client;
use palyra_proto::bundle::v1::GetBundleRequest;
use palyra_proto::rollout::v1::RolloutSpec;

use crate::nouns::rollout::start::RolloutArgs;
use crate::shared::failure::Result;
use crate::shared::global::Global;

/// How long each node may take by default, in addition to its download.
const BASE_TIMEOUT_MS: u64 = 30 * 60 * 1_000;
/// The slowest download that the default timeout allows for, in bytes per millisecond.
const SLOWEST_RATE: u64 = 100;

/// Starts and follows a rollout of `capability`, which is `bundle.install` or `agent.upgrade`, for a pushed version of
/// the bundle `name`. An empty `version` or `latest` means the highest version that is not a pre-release.
pub(crate) async fn start(
    global: &Global,
    client: &Client,
    capability: &str,
    (name, version): (&str, &str),
    options: RolloutArgs,
) -> Result {
    let request = GetBundleRequest {
        read: None,
        name: name.to_owned(),
        version: version.to_owned(),
    };
    let bundle = client.get_bundle(request).await?.bundle.unwrap_or_default();
    let largest = bundle.archives.iter().map(|it| it.size).max().unwrap_or(0);
    let work = RolloutSpec {
        capability: capability.to_owned(),
        input: bundle.install_input,
        timeout_ms: BASE_TIMEOUT_MS + largest / SLOWEST_RATE,
        ..RolloutSpec::default()
    };
    options.start(global, client, work).await
}

/// Starts and follows a rollout of `capability`, whose input is only the name of a bundle.
pub(super) async fn by_name(
    global: &Global,
    client: &Client,
    capability: &str,
    name: &str,
    options: RolloutArgs,
) -> Result {
    let work = RolloutSpec {
        capability: capability.to_owned(),
        input: serde_json::json!({ "name": name }).to_string().into(),
        timeout_ms: BASE_TIMEOUT_MS,
        ..RolloutSpec::default()
    };
    options.start(global, client, work).await
}
