//! Makes every call in the table of calls with each kind of credential. The outcome must be the one that `can-i`
//! predicts, and for the credentials of release 0.4.0 the one that its server gives.

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_client::context::read_credential;
use palyra_client::{ApiTrust, Client, ConnectOptions, Endpoints, Limits, Repeat};
use palyra_pki::KeyPair;
use palyra_proto::access::v1::{AddOperatorRequest, CheckRightsRequest};
use palyra_proto::{
    approval::v1 as approval, connection::v1 as connection, egress::v1 as egress, pairing::v1 as pairing,
    policy::v1 as policy,
};
use palyra_state::rights::Right;
use palyra_tests::cluster::block;
use palyra_tests::lab::Lab;
use palyra_tests::released::V0_4;
use palyra_tests::skip;
use prost::Message as _;
use tonic::client::Grpc;
use tonic::{Request, Status};

use super::add_operator;
use crate::pairing::Raw;

/// The error codes with which a credential is refused a call, whatever its objects.
const REFUSALS: [&str; 8] = [
    "E0206", "E0213", "E0934", "E3000", "E3001", "E3100", "E3101", "E3200",
];

/// The options of `operator add` and of `token create` for each kind of credential that release 0.4.0 has.
const RELEASED_OPERATORS: [&str; 6] = [
    "--role admin",
    "--role operator",
    "--role viewer",
    "--role operator --work-only",
    "--role operator --team north",
    "--role viewer --team north",
];
const RELEASED_TOKENS: [&str; 9] = [
    "--role viewer",
    "--role operator",
    "--role operator --no-approve",
    "--role operator --connect",
    "--role operator --connect --work-only --no-approve",
    "--role operator --team north",
    "--role admin",
    "--role admin --no-approve",
    "--role admin --issue-credentials",
];

/// The kinds of credential with a list, besides one token for each right.
const LISTED_OPERATORS: [&str; 3] = [
    "--allow read,push=shop,deploy=shop",
    "--allow read,jobs,approve --team north",
    "--allow read,configure=receivers",
];
const LISTED_TOKENS: [&str; 4] = [
    "--allow connect=metrics",
    "--allow devices,approve",
    "--allow configure=policies,approve",
    "--role admin --allow read",
];

/// The calls whose outcome may differ from that of release 0.4.0, for the credentials whose options contain the text.
const DIFFERENCES: [(&str, &str); 1] = [("ConfigService/ApplyConfig", "--role operator --team")];

/// The paths of all calls in the table of calls.
fn paths() -> Vec<String> {
    let mut service = "";
    let mut paths = Vec::new();
    let rows = include_str!("../../../crates/proto/calls.txt").lines();
    for row in rows.filter(|row| !row.is_empty() && !row.starts_with('#')) {
        let name = row.split_whitespace().next().unwrap();
        if row.starts_with(' ') {
            paths.push(format!("/{service}/{name}"));
        } else {
            service = name;
        }
    }
    assert!(paths.len() > 200, "the table of calls was not read");
    paths
}

/// The encoded requests, by `SERVICE/METHOD`. Any other call gets an empty request.
struct Requests(BTreeMap<&'static str, Vec<u8>>);

impl Requests {
    /// An empty request would remove the policy, on which the right to connect depends.
    fn harmless() -> Requests {
        let removal = policy::RemoveAccessPolicyRequest {
            request_id: "invalid".to_owned(),
            ..Default::default()
        };
        Requests([("PolicyService/RemoveAccessPolicy", removal.encode_to_vec())].into())
    }

    /// Release 0.4.0 checks a token's options only when it applies a command. These requests come that far, and are
    /// then refused for their content, so they can be repeated.
    fn that_reach_apply(lab: &mut Lab) -> Requests {
        std::fs::write(
            lab.path().join("node.toml"),
            "[[port]]\nname = 'ssh'\naddress = 9\n",
        )
        .unwrap();
        lab.pair("n1", "node run --capabilities node.toml");
        lab.await_job_on("n1");
        lab.ok("team assign north n1");
        lab.ok("pairing key create north --team north --uses 1 --file north.key");
        lab.spawn(
            "n2",
            "palyra node run --name n2 --data-dir n2 --ticket-file north.key",
        );
        let first_id = |line: &str| {
            let list = lab.until(line, |list| list["items"][0]["id"].is_string());
            list["items"][0]["id"].as_str().unwrap().to_owned()
        };
        let pairing_id = first_id("pairing ls --status pending_approval");
        let too_long = "x".repeat(2_000);
        let decision = approval::DecideRequest {
            id: first_id("approval ls"),
            decision: "deny".to_owned(),
            reason: too_long.clone(),
            ..Default::default()
        };
        let approval = pairing::ApproveRequest {
            id: pairing_id.clone(),
            reason: too_long.clone(),
            ..Default::default()
        };
        let rejection = pairing::RejectRequest {
            id: pairing_id,
            reason: too_long.clone(),
            ..Default::default()
        };
        let access = connection::RequestAccessRequest {
            nodes: vec!["n1".to_owned()],
            ports: vec!["ssh".to_owned()],
            duration_ms: 60_000,
            reason: too_long.clone(),
            ..Default::default()
        };
        let proxy = egress::TrustProxyRequest {
            device: "n1".to_owned(),
            builds: vec!["0".repeat(64)],
            name: too_long,
            ..Default::default()
        };
        let key = KeyPair::generate(&mut palyra_client::fill_random).unwrap();
        let duplicate = AddOperatorRequest {
            name: "admin".to_owned(),
            role: "viewer".to_owned(),
            csr: key.make_csr().unwrap().into(),
            ..Default::default()
        };
        let mut requests = Requests::harmless();
        requests.0.extend([
            ("ApprovalService/Decide", decision.encode_to_vec()),
            ("PairingService/Approve", approval.encode_to_vec()),
            ("PairingService/Reject", rejection.encode_to_vec()),
            ("ConnectionService/RequestAccess", access.encode_to_vec()),
            ("EgressService/TrustProxy", proxy.encode_to_vec()),
            ("AccessService/AddOperator", duplicate.encode_to_vec()),
        ]);
        requests
    }

    fn of(&self, path: &str) -> Vec<u8> {
        self.0
            .get(path.rsplit('.').next().unwrap())
            .cloned()
            .unwrap_or_default()
    }
}

/// Makes a call, and returns the error code if the credential is refused.
async fn refusal(client: &Client, path: &str, requests: &Requests) -> Option<String> {
    let timeout = Duration::from_secs(60);
    let limits = Limits {
        total: timeout,
        attempt: timeout,
    };
    let send = |channel| async move {
        let mut grpc = Grpc::<tonic::transport::Channel>::new(channel);
        grpc.ready()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        // A unary response is a stream of one message, and every refusal comes before the first message.
        grpc.server_streaming(Request::new(requests.of(path)), path.parse().unwrap(), Raw)
            .await
    };
    let error = client.pool().call(Repeat::Once, limits, send).await.err()?;
    assert!(error.exit_code() != 4, "{path} got no response: {error:?}");
    REFUSALS.contains(&error.code.as_str()).then_some(error.code)
}

/// The error code of each refused call, by credential and path.
type Refusals = BTreeMap<(String, String), Option<String>>;

/// The credentials of a cluster, by the command that made each.
#[derive(Default)]
struct Credentials(BTreeMap<String, Client>);

impl Credentials {
    fn add_operators(&mut self, lab: &Lab, kinds: &[&str]) {
        for options in kinds {
            let name = format!("operator-{}", self.0.len());
            add_operator(lab, &name, options);
            let credential = read_credential(&lab.path().join(format!("{name}.json"))).unwrap();
            let client = Client::new(&credential, None, ConnectOptions::default()).unwrap();
            self.0.insert(format!("operator add {options}"), client);
        }
    }

    fn add_tokens(&mut self, lab: &Lab, kinds: &[&str]) {
        for options in kinds {
            let secret = lab.ok(format!("token create token-{} {options} -o name", self.0.len()));
            let mut trust = ApiTrust::new(false);
            trust.add(&lab.ok("ca export"), "the cluster").unwrap();
            let endpoints = Endpoints::parse(&format!("127.0.0.1:{}", lab.port(1, 0))).unwrap();
            let token = palyra_client::Token::parse(&secret).unwrap();
            let client = Client::with_token(token, trust, &endpoints, ConnectOptions::default()).unwrap();
            self.0.insert(format!("token create {options}"), client);
        }
    }

    fn of_release(lab: &Lab) -> Credentials {
        let mut credentials = Credentials::default();
        credentials.add_operators(lab, &RELEASED_OPERATORS);
        credentials.add_tokens(lab, &RELEASED_TOKENS);
        credentials
    }

    /// Makes every call with every credential. The credentials work at the same time.
    fn outcomes(&self, paths: &[String], requests: &Requests) -> Refusals {
        self.collect(paths, |client, path| refusal(client, path, requests))
    }

    fn collect<'a, F>(
        &'a self,
        paths: &'a [String],
        ask: impl Fn(&'a Client, &'a str) -> F + Sync,
    ) -> Refusals
    where
        F: Future<Output = Option<String>> + Send,
    {
        let ask = &ask;
        let each = self.0.iter().map(|(kind, client)| async move {
            let mut answers = Vec::new();
            for path in paths {
                answers.push(((kind.clone(), path.clone()), ask(client, path).await));
            }
            answers
        });
        block(futures::future::join_all(each))
            .into_iter()
            .flatten()
            .collect()
    }

    /// Asserts that each call is refused exactly as `can-i --call` predicts, and that these codes occur.
    fn compare_with_can_i(&self, codes: &[&str]) -> Refusals {
        let paths = paths();
        let outcomes = self.outcomes(&paths, &Requests::harmless());
        let predictions = self.collect(&paths, prediction);
        let mut faults = Vec::new();
        for (case, outcome) in &outcomes {
            let predicted = &predictions[case];
            if predicted != outcome {
                faults.push(format!(
                    "{case:?} is refused with {outcome:?}, but can-i says {predicted:?}"
                ));
            }
        }
        assert!(faults.is_empty(), "{}", faults.join("\n"));
        for code in codes {
            let has_occurred = outcomes.values().flatten().any(|refusal| refusal == code);
            assert!(has_occurred, "no credential was refused with {code}");
        }
        outcomes
    }
}

/// The error code with which `can-i --call` says that a call would be refused.
async fn prediction(client: &Client, path: &str) -> Option<String> {
    let question = CheckRightsRequest {
        call: path.to_owned(),
        read: Some(client.clone().with_local_reads().read_options()),
        ..CheckRightsRequest::default()
    };
    let decision = client.check_rights(question).await.unwrap().decisions.remove(0);
    (decision.decision == "refused").then_some(decision.code)
}

#[test]
fn every_call_agrees_with_can_i_for_roles_and_options() {
    let lab = Lab::new(1);
    let codes = ["E0206", "E0213", "E0934", "E3000", "E3001", "E3100", "E3101"];
    let outcomes = Credentials::of_release(&lab).compare_with_can_i(&codes);
    let mut of_admin = outcomes
        .iter()
        .filter(|((kind, _), _)| kind == "operator add --role admin");
    assert_eq!(of_admin.find(|(_, refusal)| refusal.is_some()), None);
}

#[test]
fn every_call_agrees_with_can_i_for_lists() {
    let lab = Lab::new(1);
    let mut credentials = Credentials::default();
    credentials.add_operators(&lab, &LISTED_OPERATORS);
    credentials.add_tokens(&lab, &LISTED_TOKENS);
    credentials.compare_with_can_i(&["E3100", "E3200"]);
}

#[test]
fn every_call_agrees_with_can_i_for_each_right() {
    let lab = Lab::new(1);
    let mut credentials = Credentials::default();
    for right in Right::ALL.into_iter().filter(|right| *right != Right::Issue) {
        credentials.add_tokens(&lab, &[&format!("--allow {}", right.as_str())]);
    }
    credentials.compare_with_can_i(&["E3200"]);
}

#[test]
fn released_credentials_keep_what_they_may_do() {
    let released = match V0_4.programs() {
        Ok(dir) => dir,
        Err(reason) => return skip(&reason),
    };
    let mut lab = Lab::new(1);
    lab.kill(1);
    lab.sh("rm -r r1 operator").ok();
    lab.use_programs(Some(&released));
    let port = lab.port(1, 0);
    lab.ok(format!(
        "cluster init --data-dir r1 --context local --name r1 --base-port {port}"
    ));
    lab.start_replica(1);
    lab.until("cluster status", |now| now["feature_level"] == V0_4.level);
    // With a policy, a connection depends on the token's option and no longer on the role.
    let rules =
        r#"permit (principal, action, resource); permit (principal, action == Action::"connect", resource);"#;
    lab.ok(format!("policy set -f - --yes <<<'{rules}'"));
    let credentials = Credentials::of_release(&lab);
    let requests = Requests::that_reach_apply(&mut lab);
    let declared = include_str!("../../released/ddfb04c/calls.txt");
    let mut paths = paths();
    paths.retain(|path| declared.lines().any(|line| line == path));
    assert_eq!(
        paths.len(),
        declared.lines().count(),
        "a released call is missing"
    );
    let before = credentials.outcomes(&paths, &requests);

    lab.terminate(1);
    lab.use_programs(None);
    lab.start_replica(1);
    lab.until("cluster status", |now| {
        now["feature_level"].as_u64() > Some(V0_4.level.into())
    });
    let mut faults = Vec::new();
    for ((kind, path), now) in credentials.outcomes(&paths, &requests) {
        let then = &before[&(kind.clone(), path.clone())];
        let is_intended = DIFFERENCES
            .iter()
            .any(|(call, options)| path.ends_with(call) && kind.contains(options));
        if (*then != now) != is_intended {
            faults.push(format!(
                "{kind}: {path} was refused with {then:?}, and now with {now:?}"
            ));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
