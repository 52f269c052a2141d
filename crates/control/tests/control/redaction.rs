//! Walks the descriptors of all responses, and tests that viewers get no field that `proto/viewer.proto` marks.

use std::collections::BTreeSet;

use futures::{StreamExt as _, TryStreamExt as _};
use palyra_control::{Caller, redact, redact_each};
use palyra_proto::access::v1::{CreateSignInResponse, ListSessionsResponse, SessionInfo, WhoAmIResponse};
use palyra_proto::approval::v1::{ApprovalInfo, Prompt};
use palyra_proto::dispatch::v1::DispatchInfo;
use palyra_state::bundles::INSTALL;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, Value,
};

use crate::requests::{VIEWER, request};
use crate::support::Cluster;

/// The text that a viewer must not get.
const CANARY: &str = "canary";

macro_rules! responses {
    ($($name:literal $response:ty;)*) => {
        /// Returns an encoded response as the caller gets it.
        fn sent_to(caller: &Caller, response: &DynamicMessage) -> Vec<u8> {
            match prost_reflect::ReflectMessage::descriptor(response).full_name() {
                $($name => redact(caller, response.transcode_to::<$response>().unwrap()).encode_to_vec(),)*
                other => panic!("{other} is no response"),
            }
        }
    };
}

palyra_proto::with_responses!(responses);

/// A message in which one marked field has the [`CANARY`].
struct Sample {
    path: String,
    message: DynamicMessage,
}

fn mark_of(field: &FieldDescriptor) -> String {
    let option = field
        .parent_pool()
        .get_extension_by_name("palyra.viewer.v1.hidden");
    let option = option.unwrap();
    let number = field.options().get_extension(&option).as_enum_number().unwrap();
    let value = option.kind().as_enum().unwrap().get_value(number).unwrap();
    value.name().to_owned()
}

/// The type of the field's values, also for a list or a map.
fn value_kind(field: &FieldDescriptor) -> Kind {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => entry.map_entry_value_field().kind(),
        other => other,
    }
}

/// A message whose only content is `value` in `field`.
fn message_with(field: &FieldDescriptor, value: Value) -> DynamicMessage {
    let whole = if field.is_map() {
        Value::Map([(MapKey::String("address".to_owned()), value)].into())
    } else if field.is_list() {
        Value::List(vec![value])
    } else {
        value
    };
    let mut message = DynamicMessage::new(field.parent_message().clone());
    message.set_field(field, whole);
    message
}

/// A value that contains the [`CANARY`]; `None` if the type cannot hold a text.
fn canary(kind: &Kind) -> Option<Value> {
    match kind {
        Kind::String => Some(Value::String(format!("fact.address={CANARY}"))),
        Kind::Bytes => Some(Value::Bytes(CANARY.into())),
        Kind::Message(inner) => inner.fields().find_map(|field| {
            let value = canary(&value_kind(&field))?;
            Some(Value::Message(message_with(&field, value)))
        }),
        _ => None,
    }
}

/// A message that the rule of its type must redact; `None` if the type has no rule.
fn sample_for_rule(message: &MessageDescriptor) -> Option<Sample> {
    let option = message
        .parent_pool()
        .get_extension_by_name("palyra.viewer.v1.has_rule");
    if !message.options().has_extension(&option.unwrap()) {
        return None;
    }
    let encoded = match message.name() {
        "ApprovalInfo" => {
            let prompt = request!(Prompt, summary = &format!("cam; from {CANARY}"));
            request!(ApprovalInfo, subject = "pairing", prompt = prompt).encode_to_vec()
        }
        "DispatchInfo" => {
            let result = format!(r#"{{"service_output":"{CANARY}"}}"#);
            request!(DispatchInfo, capability = INSTALL, result = &result).encode_to_vec()
        }
        other => panic!("add a sample for the rule of {other}"),
    };
    Some(Sample {
        path: "(rule)".to_owned(),
        message: DynamicMessage::decode(message.clone(), encoded.as_slice()).unwrap(),
    })
}

/// One sample for each path from `message` to a mark. `outer` has the enclosing types, to end recursion.
fn samples(message: &MessageDescriptor, outer: &mut Vec<MessageDescriptor>) -> Vec<Sample> {
    if outer.iter().filter(|other| *other == message).count() > 1 {
        return Vec::new();
    }
    outer.push(message.clone());
    let mut found = Vec::from_iter(sample_for_rule(message));
    for field in message.fields() {
        match (mark_of(&field).as_str(), value_kind(&field)) {
            ("HIDDEN_UNSPECIFIED", Kind::Message(inner)) => {
                found.extend(samples(&inner, outer).into_iter().map(|sample| Sample {
                    path: format!("{}.{}", field.name(), sample.path),
                    message: message_with(&field, Value::Message(sample.message)),
                }));
            }
            ("HIDDEN_UNSPECIFIED" | "HIDDEN_NEVER", _) => {}
            (_, kind) => found.push(Sample {
                path: field.name().to_owned(),
                message: message_with(&field, canary(&kind).expect("add a sample for a marked number")),
            }),
        }
    }
    outer.pop();
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_marked_field_of_every_response_is_hidden_from_viewers_only() {
    let admin = Cluster::found().await.operator();
    let pool = DescriptorPool::decode(palyra_proto::SCHEMA).unwrap();
    let mut checked = BTreeSet::new();
    for service in pool.services() {
        for rpc in service.methods() {
            for Sample { path, message } in samples(&rpc.output(), &mut Vec::new()) {
                let place = format!("{}/{} {path}", service.name(), rpc.name());
                for (caller, is_shown) in [(&VIEWER, false), (&admin, true)] {
                    let sent = sent_to(caller, &message);
                    let has_canary = String::from_utf8_lossy(&sent).contains(CANARY);
                    assert_eq!(has_canary, is_shown, "{place}");
                }
                checked.insert(place);
            }
        }
    }
    // Removing one of these marks must fail a test.
    for place in [
        "ApprovalService/Wait approval.(rule)",
        "BackupService/GetBackups status.schedule.s3_access_key",
        "CheckService/ListFailures failures.log",
        "CheckService/ListSilences silences.selector",
        "ClusterService/Status replicas.peer_addr",
        "ConnectionService/ListConnections connections.source",
        "DeploymentService/GetDeployment nodes.service_output",
        "DeploymentService/GetDeployment revisions.spec.rollout.selector",
        "DispatchService/Logs dispatch.(rule)",
        "FleetService/GetDevice device.counter_source",
        "FleetService/GetDevice device.suspicion.refused_from",
        "FleetService/GetDevice device.suspicion.taken_from",
        "FleetService/GetNodes found.node.facts",
        "NotifyService/GetReceiver receiver.spec.selector",
        "PairingService/ListRequests requests.source",
        "RolloutService/ListRolloutTargets targets.files.outputs.digest",
        "ScheduleService/GetSchedule schedule.notes",
        "ScheduleService/GetSchedule schedule.target",
        "ScheduleService/GetSchedule schedule.task.instructions",
        "ScheduleService/GetSchedule schedule.task.prompt",
        "SecretService/GetSecret holders",
    ] {
        assert!(checked.contains(place), "{place} is not in {checked:#?}");
    }
}

#[test]
fn viewer_sees_the_address_of_the_calling_session_but_none_in_a_list() {
    let session = request!(SessionInfo, id = "s", source = CANARY);
    let own = request!(WhoAmIResponse, session = session.clone());
    assert_eq!(redact(&VIEWER, own.clone()), own);
    let new = request!(CreateSignInResponse, session = session.clone());
    assert_eq!(redact(&VIEWER, new.clone()), new);
    let listed = redact(&VIEWER, request!(ListSessionsResponse, sessions = vec![session]));
    assert_eq!(listed.sessions, [request!(SessionInfo, id = "s")]);
}

#[tokio::test]
async fn each_message_of_a_stream_is_redacted() {
    let session = request!(SessionInfo, source = CANARY);
    let stream = futures::stream::iter([Ok(session.clone()), Ok(session)]).boxed();
    let sent: Vec<SessionInfo> = redact_each(&VIEWER, stream).try_collect().await.unwrap();
    assert_eq!(sent, [SessionInfo::default(), SessionInfo::default()]);
}
