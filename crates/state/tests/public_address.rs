//! Tests of a replica's public address, which only clusters at feature level 5 store.

use palyra_state::cluster::{self, Addresses, UpdateReplicaAddresses};

use crate::kit::{World, replica};

fn announce(world: &mut World) -> String {
    let before = cluster::replica(&world.state, 1).unwrap().addresses;
    let command = UpdateReplicaAddresses {
        replica_id: 1,
        addresses: Addresses {
            public: "fleet.example:443".to_owned(),
            ..before
        },
        ..Default::default()
    };
    world.accept(replica(1), command);
    cluster::replica(&world.state, 1).unwrap().addresses.public
}

#[test]
fn public_address_is_ignored_below_level_5_as_by_earlier_releases() {
    let mut world = World::born();
    world.raise_level(4);
    assert_eq!(announce(&mut world), "");
    world.raise_level(5);
    assert_eq!(announce(&mut world), "fleet.example:443");
}
