//! Tests the rows `secret.delivered`: which jobs have one, and who sees it.

use palyra_state::bundles::INSTALL;
use palyra_state::dispatch::Outcome::Succeeded;
use palyra_state::journal::{self, Class, audience};
use palyra_state::vault::{self, DestroyVersion};
use palyra_state::{Actor, Command, Feature, Row, teams};

use crate::kit::deployments::{push, repair, secret, set};
use crate::kit::labels::label;
use crate::kit::teams::{assign, of};
use crate::kit::{self, World, operator};
use crate::rollouts::fleet::Fleet;

const LEVEL: u32 = Feature::SecretDeliveries.level();

/// A cluster at this feature level with `shop@1`, and one connected node for each site.
fn shops(level: u32, sites: &[&str]) -> Fleet {
    let mut fleet = Fleet { world: World::born() };
    fleet.world.raise_level(level);
    fleet.grow(sites.len());
    fleet.offer(INSTALL);
    push(&mut fleet.world, "1");
    for (number, site) in sites.iter().enumerate() {
        let command = label(fleet.device(number), &format!("site={site}"));
        as_admin(&mut fleet, command);
    }
    fleet
}

fn as_admin(fleet: &mut Fleet, command: impl Into<Command>) {
    fleet.world.advance(1);
    fleet.world.accept(operator("root"), command);
    fleet.lead();
}

fn bind(fleet: &mut Fleet, site: &str) {
    let command = secret(&fleet.world, site, &format!("site={site}"));
    as_admin(fleet, command);
}

/// Deploys `shop@1` to all nodes of these teams at once.
fn deploy(fleet: &mut Fleet, teams: &str) {
    let mut command = set("shop", "1");
    command.spec.pace.waves = vec![kit::rollouts::amount("100%")];
    command.spec.teams = of(teams);
    as_admin(fleet, command);
}

fn rows(fleet: &Fleet, action: &str) -> Vec<Row> {
    let mut rows = journal::last_rows(&fleet.world.state, usize::MAX);
    rows.retain(|row| row.action == action);
    rows
}

fn deliveries(fleet: &Fleet) -> Vec<String> {
    let line = |row: &Row| {
        format!(
            "{} {} to {}",
            row.subject,
            row.detail("version"),
            row.detail("nodes")
        )
    };
    rows(fleet, "secret.delivered").iter().map(line).collect()
}

fn last_used(fleet: &Fleet, name: &str) -> u64 {
    vault::secret(&fleet.world.state, name).unwrap().last_used_at
}

#[test]
fn entry_that_starts_jobs_has_one_row_for_each_secret() {
    let mut fleet = shops(LEVEL, &["brno", "oslo", "brno", "rome"]);
    for site in ["brno", "oslo", "lima"] {
        bind(&mut fleet, site);
    }
    deploy(&mut fleet, "");
    assert_eq!(deliveries(&fleet), ["brno 1 to n0, n2", "oslo 1 to n1"]);
    let row = rows(&fleet, "secret.delivered").remove(0);
    assert_eq!(row.index, rows(&fleet, "rollout.released")[0].index);
    assert_eq!(row.detail("deployment"), "shop");
    assert_eq!(
        row.detail("devices"),
        format!("{} {}", fleet.device(0), fleet.device(2))
    );
    assert_eq!(Class::of(&row.action), Class::Audit);
    assert!(audience::for_viewer(&row).detail.is_empty());
    assert_eq!(last_used(&fleet, "brno"), row.at_ms);
    assert_eq!(last_used(&fleet, "lima"), 0);
}

#[test]
fn rotation_and_repair_have_rows_unless_the_version_is_destroyed() {
    let mut fleet = shops(LEVEL, &["brno"]);
    bind(&mut fleet, "brno");
    deploy(&mut fleet, "");
    fleet.finish(&[0], Succeeded);
    bind(&mut fleet, "brno");
    for is_destroyed in [false, true] {
        fleet.finish(&[0], Succeeded);
        if is_destroyed {
            let destroy = DestroyVersion {
                name: "brno".to_owned(),
                version: 2,
                reason: String::new(),
            };
            as_admin(&mut fleet, destroy);
        }
        let due = repair(&fleet.world, fleet.it().id, true);
        fleet.world.accept(Actor::System, due);
        fleet.lead();
        assert_eq!(fleet.states(), "running");
        assert_eq!(
            deliveries(&fleet),
            ["brno 1 to n0", "brno 2 to n0", "brno 2 to n0"]
        );
    }
}

#[test]
fn nothing_is_recorded_below_level_7_or_without_secrets() {
    for (level, has_secret) in [(LEVEL - 1, true), (LEVEL, false)] {
        let mut fleet = shops(level, &["brno"]);
        if has_secret {
            bind(&mut fleet, "brno");
        }
        deploy(&mut fleet, "");
        assert_eq!(fleet.states(), "running");
        assert!(deliveries(&fleet).is_empty());
        assert_eq!(fleet.target(0).delivered, None);
        assert!(!fleet.it().standing.unwrap().has_delivered);
        assert!(!has_secret || last_used(&fleet, "brno") == 0);
    }
}

#[test]
fn team_sees_only_the_deliveries_of_its_own_deployments() {
    for (owner, is_seen) in [("east", true), ("", false)] {
        let mut fleet = shops(LEVEL, &["brno"]);
        let joining = assign(fleet.device(0), "east");
        as_admin(&mut fleet, joining);
        let mut command = secret(&fleet.world, "brno", "site=brno");
        command.binding.service.as_mut().unwrap().team = "east".to_owned();
        as_admin(&mut fleet, command);
        deploy(&mut fleet, owner);
        let row = rows(&fleet, "secret.delivered").remove(0);
        assert_eq!(teams::may_see_row(of("east").as_ref(), &row), is_seen);
        assert!(!teams::may_see_row(of("west").as_ref(), &row));
    }
}
