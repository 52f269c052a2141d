//! Replica reports and their units, shared by `palyra debug`, `doctor` and `top`.

use palyra_client::{Class, Error};
use palyra_proto::cluster::v1::StatusResponse;
use palyra_proto::debug::v1::{ReplicaReport, ReplicaReports};

/// The replicas' reports. If the call failed, one report per replica that contains the error. A caller who is limited
/// to teams gets the refusal instead, because it says nothing about the replicas.
pub(crate) fn reports_or_cause(
    answer: std::result::Result<ReplicaReports, Error>,
    status: &StatusResponse,
) -> Result<Vec<ReplicaReport>, Error> {
    let problem = match answer {
        Ok(reports) => return Ok(reports.replicas),
        Err(error) if error.code == "E3100" => return Err(error),
        Err(error) if error.class == Class::Unsupported => {
            "the replica that responded runs an older release".to_owned()
        }
        Err(error) => error.message,
    };
    let reports = status.replicas.iter().map(|replica| ReplicaReport {
        id: replica.id,
        name: replica.name.clone(),
        problem: problem.clone(),
        ..ReplicaReport::default()
    });
    Ok(reports.collect())
}

/// Formats a byte count, such as "52MiB" or "1.5GiB".
pub(crate) fn bytes(count: u64) -> String {
    match count >> 20 {
        mebibytes @ ..1024 => format!("{mebibytes}MiB"),
        mebibytes => format!("{:.1}GiB", mebibytes as f64 / 1024.0),
    }
}

/// Formats microseconds, such as "0.4ms".
pub(crate) fn micros(us: u64) -> String {
    format!("{:.1}ms", us as f64 / 1e3)
}
