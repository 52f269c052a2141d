//! A [`Cluster`] that the harness did not start. It has addresses and an operator, but no processes, so every
//! operation on a process fails.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;

use palyra_pki::Credential;
use palyra_proto::cluster::v1::ReplicaStatus;
use palyra_testkit::Programs;

use super::{Cluster, namespaces};
use crate::clock::Clocks;
use crate::disk::{Disks, Medium};
use crate::net::Net;

/// How to reach an existing cluster.
pub(super) struct Existing {
    pub(super) operator: Credential,
    /// The voters at the start of the run, by id. Other replicas get no load, because they may refuse nodes.
    pub(super) voters: BTreeMap<u64, ReplicaStatus>,
}

impl Cluster {
    /// Describes an existing cluster by the `replicas` of its status.
    pub(crate) fn existing(operator: Credential, replicas: &[ReplicaStatus]) -> Cluster {
        let voters = replicas
            .iter()
            .filter(|replica| replica.status == "voter")
            .map(|replica| (replica.id, replica.clone()))
            .collect();
        Cluster {
            existing: Some(Existing { operator, voters }),
            data: PathBuf::new(),
            logs: PathBuf::new(),
            programs: Programs {
                palyrad: PathBuf::new(),
                palyra: PathBuf::new(),
            },
            settings: toml::Table::new(),
            net: Net::new(None),
            clocks: Clocks::default(),
            disks: Disks::new(Medium::Dir, 0),
            // Unused. Unlike the loopback network, this one reserves no ports.
            network: namespaces(),
            members: Mutex::default(),
            turns: Mutex::default(),
            ended: Mutex::default(),
        }
    }

    /// Returns whether the cluster belongs to somebody else, so that a workload may use only its own records.
    pub(crate) fn is_existing(&self) -> bool {
        self.existing.is_some()
    }

    /// Returns a voter of an existing cluster.
    pub(super) fn voter(&self, id: u64) -> Option<&ReplicaStatus> {
        self.existing.as_ref()?.voters.get(&id)
    }

    /// Names a replica for messages. The history calls it `rID`, which need not be its name in an existing cluster.
    pub(crate) fn describe(&self, id: u64) -> String {
        match self.voter(id) {
            Some(voter) => format!("replica {id} ({}, {})", voter.name, voter.node_addr),
            None => format!("r{id}"),
        }
    }
}
