//! Generates vault commands for random test histories.

use palyra_state::{Actor, Command, cluster, vault};

use super::Step;
use crate::kit::World;
use crate::script;

/// May pick a vault command. It runs in addition to the step's own command, so other domains lose no test coverage.
pub(crate) fn command(world: &mut World, step: &Step) -> Option<(Actor, Command)> {
    if step.actor < 236 {
        return None;
    }
    let (keks, one, two) = (vault::keks(&world.state), step.one, step.two);
    let name = format!("s{}", two % 2);
    let version = vault::secret(&world.state, &name).map_or(0, |found| found.current);
    let current = if keks.current.is_empty() {
        "first"
    } else {
        &keks.current
    };
    let line = match step.kind % 16 {
        0..5 => format!(
            "root vault.set_secret name={name} version={version} hosts=h{one} header=k tools=lint,t{two}"
        ),
        5 | 6 => format!("root vault.use_version name={name} version={}", one % 2 + 1),
        7 => format!("root vault.destroy_version name={name} version={}", one % 2 + 1),
        8 => format!("root vault.remove_secret name={name}"),
        9 => format!("root vault.export_kek kek={current}"),
        10 => format!("r1 vault.reseal kek={current}"),
        11 => "root vault.abort_rekey".to_owned(),
        _ if keks.next.is_empty() => format!("root vault.begin_rekey from={current} kek=k{}", world.index),
        _ if keks.stored.is_empty() => format!("r1 vault.acknowledge id=1 kek={}", keks.next),
        _ => "root vault.advance_rekey force=yes".to_owned(),
    };
    let (actor, command, _) = script::parse(world, &line);
    cluster::check_level(&world.state, &command).ok()?;
    Some((actor, command))
}
