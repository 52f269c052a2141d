//! Converts a run's file manifest, workspace scope and resource limits to and from wire messages.

use palyra_proto::run::v1 as wire;
use palyra_state::Digest;
use palyra_state::runs::{Limits, Manifest, ManifestEntry, Scope};

use crate::base::error::Error;

/// Converts a file manifest from the wire. Fails for a digest that is not 32 bytes.
pub fn manifest(manifest: wire::Manifest) -> Result<Manifest, Error> {
    let entries: Result<Vec<ManifestEntry>, Error> = manifest
        .entries
        .into_iter()
        .map(|entry| {
            let digest = Digest::from_slice(&entry.digest).ok_or_else(|| {
                let cause = format!("a digest of {} bytes", entry.digest.len());
                Error::invalid(
                    "manifest.digest",
                    cause,
                    "send the SHA-256 of each file: 32 bytes",
                )
            })?;
            Ok(ManifestEntry {
                path: entry.path,
                digest,
                size: entry.size,
                stored: entry.stored,
                executable: entry.executable,
            })
        })
        .collect();
    Ok(Manifest { entries: entries? })
}

/// Converts a file manifest to the wire type.
pub fn manifest_wire(manifest: Manifest) -> wire::Manifest {
    let entries = manifest.entries.into_iter().map(|entry| wire::ManifestEntry {
        path: entry.path,
        digest: entry.digest.to_bytes().to_vec().into(),
        size: entry.size,
        stored: entry.stored,
        executable: entry.executable,
    });
    wire::Manifest {
        entries: entries.collect(),
    }
}

/// Converts a workspace scope to the wire type.
pub fn scope(scope: Scope) -> wire::WorkspaceScope {
    wire::WorkspaceScope {
        root: scope.root,
        allowed: scope.allowed,
        read_only: scope.read_only,
    }
}

/// Converts resource limits to the wire type.
pub fn limits(limits: Limits) -> wire::Limits {
    wire::Limits {
        memory_bytes: limits.memory_bytes,
        processes: limits.processes,
        disk_bytes: limits.disk_bytes,
        cpu_percent: limits.cpu_percent,
        open_files: limits.open_files,
        network: limits.network,
    }
}

pub(crate) fn scope_of(scope: wire::WorkspaceScope) -> Scope {
    Scope {
        root: scope.root,
        allowed: scope.allowed,
        read_only: scope.read_only,
    }
}

pub(crate) fn limits_of(limits: wire::Limits) -> Limits {
    Limits {
        memory_bytes: limits.memory_bytes,
        processes: limits.processes,
        disk_bytes: limits.disk_bytes,
        cpu_percent: limits.cpu_percent,
        open_files: limits.open_files,
        network: limits.network,
    }
}
