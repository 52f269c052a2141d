//! Seed addresses given by the user, which let a node find a cluster that moved while the node was offline.
//!
//! Invariants: a seed is not trusted; the server must still verify against the node's root CAs. The cluster's own list
//! of replicas replaces the seeds.

use palyra_client::{Class, Error};
use palyra_host::error::Result;
use palyra_pki::Address;
use palyra_pki::layout::{BASE_PORT, ENROL_PORT, NODE_PORT, QUIC_PORT, usual_offset};

use crate::data_dir::{DataDir, KnownReplica, NodeRecord};
use crate::network::Ways;

/// Builds replicas from enrolment addresses (`enrol`) and node addresses (`nodes`). A missing port is the default one.
/// Each replica's other ports are derived from the given port by the default offsets. A port outside the usual
/// range may also be a public port, which serves everything.
///
/// Errors: a malformed address.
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
    let may_be_public = usual_offset(read.port()).is_none();
    let public_addr = if may_be_public {
        read.to_string()
    } else {
        String::new()
    };
    if is_https_port(&read) {
        return Ok(KnownReplica {
            replica_id: 0,
            node_addr: public_addr.clone(),
            enrol_addr: public_addr.clone(),
            quic_addr: String::new(),
            public_addr,
            passive: false,
        });
    }
    let base = read.port().checked_sub(offset);
    let Some(base) = base.filter(|base| *base <= u16::MAX - QUIC_PORT) else {
        let message = format!("{address:?} is not a valid replica address");
        return Err(refuse(message, &read.at(BASE_PORT + offset).to_string()).into());
    };
    let at = |offset| read.at(base + offset).to_string();
    Ok(KnownReplica {
        replica_id: 0,
        node_addr: at(NODE_PORT),
        enrol_addr: at(ENROL_PORT),
        quic_addr: at(QUIC_PORT),
        public_addr,
        passive: false,
    })
}

/// Whether the port is one that people choose for HTTPS, such as 443 or 8443, and so not one of a block of ports.
pub(super) fn is_https_port(address: &Address) -> bool {
    address.port() % 1000 == 443 && usual_offset(address.port()).is_none()
}

/// Adds seed replicas to the node's record. They are kept until the node reaches its cluster.
pub(crate) fn add(data: &DataDir, record: &mut NodeRecord, named: &[KnownReplica]) -> Result<()> {
    let ways = Ways::read(data);
    let is_known = |named: &KnownReplica| {
        let is_public =
            |known: &KnownReplica| !known.public_addr.is_empty() && known.public_addr == named.public_addr;
        let mut known = record.replicas.iter();
        known.any(|known| known.node_addr == named.node_addr || is_public(known))
            || ways.has_entry(&named.public_addr)
    };
    let new: Vec<KnownReplica> = named.iter().filter(|named| !is_known(named)).cloned().collect();
    if new.is_empty() {
        return Ok(());
    }
    // Remove the seed addresses from earlier runs, since the node never reached the cluster through them.
    record.replicas.retain(|known| known.replica_id != 0);
    record.replicas.extend(new);
    data.set_record(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_ports_are_derived_from_the_port_of_a_seed_address() {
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
    fn public_port_as_seed_address_serves_nodes_and_enrolment() {
        let seed = at("https://Fleet.example:443/", ENROL_PORT).unwrap();
        let addresses = [&seed.node_addr, &seed.enrol_addr, &seed.public_addr];
        assert_eq!(addresses, ["fleet.example:443"; 3]);
        assert_eq!(seed.quic_addr, "");
        assert_eq!(at("lb:9000", ENROL_PORT).unwrap().public_addr, "lb:9000");
        assert_eq!(at("r1:7442", ENROL_PORT).unwrap().public_addr, "");
    }

    #[test]
    fn new_seed_addresses_replace_old_seeds_but_not_known_replicas() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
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
            add(&data, &mut record, &[at(named, NODE_PORT).unwrap()]).unwrap();
            let stored = data.record().unwrap().unwrap().replicas;
            let addresses: Vec<_> = stored.iter().map(|known| known.node_addr.as_str()).collect();
            assert_eq!(addresses, expected);
        }
        add(&data, &mut record, &[at("old:7441", NODE_PORT).unwrap()]).unwrap();
        assert_eq!(record.replicas.len(), 2, "it is known already");
    }
}
