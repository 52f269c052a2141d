//! Replicas at addresses that a person names: how a node finds a cluster that has moved while it was away.
//!
//! Invariants: an address is only where to look: who answers there is believed by the roots that the node has; what the
//! cluster says of its replicas replaces what was named.

use palyra_client::{Class, Error};
use palyra_pki::Address;
use palyra_pki::layout::{BASE_PORT, ENROL_PORT, NODE_PORT, QUIC_PORT};

use crate::Result;
use crate::home::{Home, KnownReplica, NodeRecord};

/// The replicas at these addresses: `enrol` where machines enrol, `nodes` where nodes connect; without a port at the
/// usual one. The ports beside the given one are taken to be where a replica has them unless it is told otherwise.
///
/// Errors: what is no address.
pub fn replicas_at(enrol: &[String], nodes: &[String]) -> Result<Vec<KnownReplica>> {
    let enrol = enrol.iter().map(|address| (address, ENROL_PORT));
    let nodes = nodes.iter().map(|address| (address, NODE_PORT));
    enrol
        .chain(nodes)
        .map(|(address, offset)| at(address, offset))
        .collect()
}

fn at(address: &str, offset: u16) -> Result<KnownReplica> {
    let refuse = |message, right: &str| Error::local(Class::Invalid, message, format!("write {right}"));
    let read = Address::read(address, BASE_PORT + offset)
        .map_err(|error| refuse(error.to_string(), &error.right))?;
    let base = read.port().checked_sub(offset);
    let Some(base) = base.filter(|base| *base <= u16::MAX - QUIC_PORT) else {
        let message = format!("{address:?} is no address of a replica");
        return Err(refuse(message, &read.at(BASE_PORT + offset).to_string()).into());
    };
    let at = |offset| read.at(base + offset).to_string();
    Ok(KnownReplica {
        replica_id: 0,
        node_addr: at(NODE_PORT),
        enrol_addr: at(ENROL_PORT),
        quic_addr: at(QUIC_PORT),
    })
}

/// Has a node look for its cluster at these replicas too, from now on until it finds it.
pub(crate) fn add(home: &Home, record: &mut NodeRecord, named: &[KnownReplica]) -> Result<()> {
    let is_known = |named: &KnownReplica| {
        let mut known = record.replicas.iter();
        known.any(|known| known.node_addr == named.node_addr)
    };
    let new: Vec<KnownReplica> = named.iter().filter(|named| !is_known(named)).cloned().collect();
    if new.is_empty() {
        return Ok(());
    }
    // What was named before and never led to the cluster is not kept for ever.
    record.replicas.retain(|known| known.replica_id != 0);
    record.replicas.extend(new);
    home.set_record(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_other_ports_follow_from_the_one_that_is_given() {
        let texts = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let both = replicas_at(&texts(&["r1.example:7442"]), &texts(&["[::1]:7451"])).unwrap();
        assert_eq!(both[0].node_addr, "r1.example:7441");
        assert_eq!(
            (both[1].enrol_addr.as_str(), both[1].quic_addr.as_str()),
            ("[::1]:7452", "[::1]:7453")
        );
        let usual = replicas_at(&texts(&["r1.example"]), &[]).unwrap();
        assert_eq!(usual[0].enrol_addr, "r1.example:7442");
        for bad in ["r1.example:1", "r1.example:0", ":7442", "r1.example:x"] {
            assert_eq!(
                replicas_at(&texts(&[bad]), &[]).unwrap_err().exit_code(),
                2,
                "{bad}"
            );
        }
    }

    #[test]
    fn named_replicas_are_kept_until_others_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let home = Home::create(dir.path()).unwrap();
        let known = KnownReplica {
            replica_id: 1,
            ..at("old:7441", NODE_PORT).unwrap()
        };
        let mut record = NodeRecord {
            device_id: "D".to_owned(),
            name: "n".to_owned(),
            cluster_id: "C".to_owned(),
            replicas: vec![known],
        };
        for (named, expected) in [
            ("a:7441", ["old:7441", "a:7441"]),
            ("b:7441", ["old:7441", "b:7441"]),
        ] {
            add(&home, &mut record, &[at(named, NODE_PORT).unwrap()]).unwrap();
            let stored = home.record().unwrap().unwrap().replicas;
            let addresses: Vec<_> = stored.iter().map(|known| known.node_addr.as_str()).collect();
            assert_eq!(addresses, expected);
        }
        add(&home, &mut record, &[at("old:7441", NODE_PORT).unwrap()]).unwrap();
        assert_eq!(record.replicas.len(), 2, "it is known already");
    }
}
