//! Tests of replacing a machine: what its successor gets, who may replace it, and chains of replacements.

use palyra_state::deployments::{self, Override, Set};
use palyra_state::identity::{self, DeviceStatus, PurgeDevice, RemoveDevice, ReplaceDevice};
use palyra_state::{Id, Reply, nodes, schedules, teams};

use crate::deployments::shops;
use crate::kit::deployments::{secret, set};
use crate::kit::labels::label;
use crate::kit::{World, operator};

/// Four machines. The first has a label, and an override in the deployment `shop`.
fn tills() -> (World, [Id; 4]) {
    let fleet = shops(4);
    let ids = [0, 1, 2, 3].map(|number| fleet.device(number));
    let mut world = fleet.world;
    world.accept(operator("root"), label(ids[0], "site=brno"));
    world.accept(operator("root"), with_override(ids[0]));
    (world, ids)
}

fn with_override(device_id: Id) -> Set {
    let mut command = set("shop", "1");
    command.spec.overrides.push(Override {
        device_id: Some(device_id),
        settings: [("till_no".to_owned(), "2".to_owned())].into(),
        ..Override::default()
    });
    command
}

fn replace(old_id: Id, new_id: Id) -> ReplaceDevice {
    ReplaceDevice {
        old_id,
        new_id,
        reason: String::new(),
    }
}

fn remove(device_id: Id) -> RemoveDevice {
    RemoveDevice {
        device_id,
        reason: String::new(),
        revoke: true,
    }
}

fn number_of(world: &World, id: Id) -> Option<String> {
    let revision = deployments::revision(&world.state, "shop", 1).unwrap();
    let labels = nodes::operator_labels(&world.state, id);
    revision.spec.settings_of(id, &labels).remove("till_no")
}

#[test]
fn successor_gets_the_name_labels_team_overrides_and_schedules_in_one_entry() {
    let (mut world, [old, new, other, _]) = tills();
    let assign = teams::Assign {
        device_id: old,
        team: "north".to_owned(),
        reason: String::new(),
    };
    world.accept(operator("root"), assign);
    world.accept(operator("root"), label(new, "role=spare"));
    for (name, device) in [("close", "n0"), ("other", "n2")] {
        let mut command = crate::kit::schedules::set(&mut world, device);
        name.clone_into(&mut command.name);
        world.accept(operator("root"), command);
    }

    world.accept(operator("root"), replace(old, new));
    let [before, after] = [old, new].map(|id| identity::device(&world.state, id).unwrap());
    assert_eq!(
        (before.status(), before.replaced_by),
        (DeviceStatus::Revoked, Some(new))
    );
    assert!(before.name.starts_with("n0-old-"), "{}", before.name);
    assert_eq!(after.name, "n0");
    assert_eq!(after.labels, before.labels);
    assert_eq!(teams::of_device(&world.state, new), "north");
    assert_eq!(number_of(&world, new).as_deref(), Some("2"));
    let names = |id| {
        Vec::from_iter(
            schedules::of_device(&world.state, id)
                .into_iter()
                .map(|schedule| schedule.name),
        )
    };
    assert_eq!(
        [names(old), names(new), names(other)],
        [&[][..], &["close"], &["other"]]
    );

    let again = world.accept(operator("root"), replace(old, new));
    assert!(matches!(again.reply, Ok(Reply::Revoked(revoked)) if revoked.already) && again.rows.is_empty());
    // The file that names the machine still describes the deployment.
    assert!(world.accept(operator("root"), with_override(new)).rows.is_empty());
}

#[test]
fn only_an_admin_moves_a_machine_into_a_team_by_a_replacement() {
    let (mut world, [_, old, new, _]) = tills();
    let assign = |device_id| teams::Assign {
        device_id,
        team: "north".to_owned(),
        reason: String::new(),
    };
    world.accept(operator("root"), assign(old));
    assert!(world.run(operator("ann"), replace(old, new)).reply.is_err());
    world.accept(operator("root"), assign(new));
    world.accept(operator("ann"), replace(old, new));
}

#[test]
fn only_an_admin_replaces_a_machine_that_has_a_secret() {
    let (mut world, [old, new, plain, spare]) = tills();
    world.accept(operator("root"), secret(&world, "brno", "site=brno"));
    world.refuse("E2927", operator("ann"), replace(old, new));
    world.accept(operator("root"), label(new, "site=brno"));
    world.refuse("E2927", operator("ann"), replace(old, new));
    world.refuse("E3206", operator("ann"), replace(plain, new));
    world.accept(operator("ann"), replace(plain, spare));
    let renamed = identity::device(&world.state, spare).unwrap();
    assert!(
        !renamed.is_known_by_name(&world.state),
        "a file could give it a secret"
    );
    world.accept(operator("root"), replace(old, new));
}

#[test]
fn machine_that_is_revoked_or_has_its_own_settings_replaces_none() {
    let (mut world, [till, spare, other, last]) = tills();
    world.refuse("E3301", operator("root"), replace(till, till));
    world.refuse("E3301", operator("root"), replace(spare, till));
    let rename = |name: &str| identity::RenameDevice {
        device_id: other,
        name: name.to_owned(),
    };
    world.accept(operator("root"), rename("n0"));
    world.refuse("E3301", operator("root"), replace(till, spare));
    world.accept(operator("root"), rename("n2"));
    world.accept(operator("root"), replace(till, spare));
    world.refuse("E3300", operator("root"), replace(till, other));
    world.refuse("E3301", operator("root"), replace(last, till));
    world.refuse("E3301", operator("root"), replace(last, spare));
}

#[test]
fn override_follows_a_chain_through_removals_and_purges() {
    let (mut world, [first, second, third, _]) = tills();
    world.accept(operator("root"), remove(first));
    world.accept(operator("root"), label(second, "site=oslo"));
    world.accept(operator("root"), replace(first, second));
    world.accept(operator("root"), replace(second, third));
    world.accept(operator("root"), remove(second));
    assert_eq!(number_of(&world, third).as_deref(), Some("2"));
    for device_id in [second, first] {
        let purge = PurgeDevice {
            device_id,
            reason: String::new(),
            force: true,
        };
        world.accept(operator("root"), purge);
        assert_eq!(number_of(&world, third).as_deref(), Some("2"));
    }
    let last = identity::device(&world.state, third).unwrap();
    assert_eq!((&*last.name, &*last.labels["site"]), ("n0", "oslo"));
}
