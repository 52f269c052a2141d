//! The read-only capabilities that every node has: `echo`, `system.health` and `system.identity`.

use std::path::Path;

use palyra_capability::text::is_json;
use palyra_capability::{Builtin, Outcome};
use serde_json::{Value, json};

use crate::base::status::AgentStatus;
use crate::base::sys;

/// Runs a built-in capability. `system.health` reports on the disk that holds `data`.
pub(crate) fn run(builtin: Builtin, input: &[u8], data: &Path, status: &AgentStatus) -> Outcome {
    let mut answer = match builtin {
        Builtin::Echo if is_json(input) => return Outcome::Succeeded(input.to_vec()),
        Builtin::Echo => return Outcome::failed("input_not_json", "the payload is not one JSON value"),
        Builtin::SystemReload => return Outcome::failed("reload_failed", "only a running agent can reload"),
        Builtin::SystemHealth => health(data),
        Builtin::SystemIdentity => identity(status),
        _ => return Outcome::failed("not_running", "only a running agent has this capability"),
    };
    if builtin == Builtin::SystemHealth && !status.mcp.is_empty() {
        answer["mcp"] = json!(status.mcp);
    }
    answer.sort_all_objects();
    Outcome::Succeeded(answer.to_string().into_bytes())
}

fn health(data: &Path) -> Value {
    let (total, available) = sys::memory();
    json!({
        "load": sys::load(),
        "cpus": std::thread::available_parallelism().map_or(0, |count| count.get()),
        "memory": { "total_bytes": total, "available_bytes": available },
        "disk": disk(data),
        "uptime_seconds": sys::uptime(),
    })
}

fn disk(data: &Path) -> Value {
    sys::disk(data).map_or(Value::Null, |(total, available)| {
        json!({ "path": data.display().to_string(), "total_bytes": total, "available_bytes": available })
    })
}

fn identity(status: &AgentStatus) -> Value {
    json!({
        "device_id": status.device_id,
        "name": status.name,
        "certificate_fingerprint": status.fingerprint,
        "certificate_not_after_ms": status.not_after_ms,
        "replica_id": status.replica_id,
        "endpoint": status.endpoint,
        "session_epoch": status.epoch,
        "transport": status.transport,
        "transport_fallback": status.fallback,
        "agent_version": crate::base::version::version(),
        "platform": platform(),
    })
}

/// Returns the OS and architecture, such as `linux/x86_64`.
pub(crate) fn platform() -> String {
    format!("{}/{}", std::env::consts::OS, std::env::consts::ARCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_capability_reports_load_memory_disk_and_uptime() {
        let Outcome::Succeeded(bytes) = run(
            Builtin::SystemHealth,
            b"",
            Path::new("/"),
            &AgentStatus::default(),
        ) else {
            panic!("health failed")
        };
        let value: Value = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(value["load"].as_array().map(Vec::len), cfg!(unix).then_some(3));
        assert!(value["memory"]["total_bytes"].as_u64().unwrap() > 1 << 20);
        assert!(value["disk"]["total_bytes"].as_u64() >= value["disk"]["available_bytes"].as_u64());
        assert!(value["uptime_seconds"].as_f64().unwrap() > 0.0);
    }

    #[test]
    fn echo_capability_returns_its_input() {
        let got = run(Builtin::Echo, b"[1,2]", Path::new("/"), &AgentStatus::default());
        assert_eq!(got, Outcome::Succeeded(b"[1,2]".to_vec()));
    }
}
