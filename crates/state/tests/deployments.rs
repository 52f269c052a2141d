//! Tests of deployments: revisions, completion, pauses, lost rights, limits, and the secrets of services.

use palyra_state::access::Role;
use palyra_state::bundles::INSTALL;
use palyra_state::deployments::{self, Deployment, Set, limits};
use palyra_state::dispatch::Outcome::{Failed, Succeeded};
use palyra_state::limits::{DAY, MINUTE};
use palyra_state::rollouts::{self, State};
use palyra_state::{Actor, Applied, Command, Reply, identity, pairing};

use crate::kit::deployments::{change, push, repair, secret, set, uploaded};
use crate::kit::labels::label;
use crate::kit::{self, World, commands, keys, operator, replica};
use crate::rollouts::fleet::Fleet;
use crate::script::parse;

/// Connected nodes, the versions 1 to 3 of `shop`, and the operator `ann`.
pub(crate) fn shops(size: usize) -> Fleet {
    let mut fleet = Fleet::of(size);
    fleet.offer(INSTALL);
    ["1", "2", "3"]
        .iter()
        .for_each(|version| push(&mut fleet.world, version));
    fleet
        .world
        .accept(operator("root"), commands::add_operator("ann", Role::Operator));
    fleet
}

#[track_caller]
fn script(world: &mut World, line: &str) {
    let (actor, command, _) = parse(world, line);
    world.accept(actor, command);
}

fn has_changed(applied: &Applied) -> bool {
    matches!(applied.reply, Ok(Reply::Counted(counted)) if counted.count > 0)
}

impl Fleet {
    /// Applies a command a moment later, so that [`Fleet::it`] is the latest revision's rollout.
    #[track_caller]
    fn by(&mut self, who: &str, command: impl Into<Command>) -> Applied {
        self.world.advance(1);
        let actor = parse(&mut self.world, &format!("{who} access.set_role")).0;
        let applied = self.world.accept(actor, command);
        self.lead();
        applied
    }

    fn shop(&self) -> Deployment {
        deployments::deployment(&self.world.state, "shop").unwrap()
    }

    /// The state of a revision's rollout.
    fn state_of(&self, number: u32) -> State {
        let revision = deployments::revision(&self.world.state, "shop", number).unwrap();
        rollouts::rollout(&self.world.state, revision.rollout_id)
            .unwrap()
            .state()
    }

    fn history(&self) -> Vec<u32> {
        deployments::revisions(&self.world.state, "shop")
            .iter()
            .map(|revision| revision.number)
            .collect()
    }

    /// Creates or rotates the secret of the nodes with `site=brno`.
    fn rotate(&mut self) {
        self.by("root", secret(&self.world, "brno", "site=brno"));
    }
}

#[test]
fn setting_the_same_spec_twice_changes_nothing() {
    let mut fleet = shops(1);
    let new = Set {
        expected: Some(0),
        ..set("shop", "1")
    };
    assert!(has_changed(&fleet.by("ann", new.clone())));
    let before = fleet.shop();
    for who in ["ann", "root"] {
        let again = fleet.by(who, new.clone());
        assert!(!has_changed(&again) && again.rows.is_empty());
        assert_eq!(fleet.shop(), before);
    }
    assert!(!has_changed(&fleet.by("ann", change("resume", "shop"))));
    let stale = Set {
        expected: Some(0),
        ..set("shop", "2")
    };
    fleet.world.refuse("E2921", operator("ann"), stale);
    let mut other = set("shop", "1");
    other.spec.bundle = "web".to_owned();
    fleet.world.refuse("E2922", operator("ann"), other);
}

#[test]
fn revision_supersedes_one_that_waits_and_its_completion_ends_the_earlier_rollout() {
    let mut fleet = shops(1);
    fleet.by("ann", set("shop", "1"));
    fleet.finish(&[0], Succeeded);
    fleet.detach(0);
    fleet.by("ann", set("shop", "2"));
    fleet.by("ann", set("shop", "3"));
    assert_eq!(
        [1, 2, 3].map(|number| fleet.state_of(number)),
        [State::Running, State::Failed, State::Running]
    );
    fleet.attach(0, &[]);
    assert_eq!((fleet.shop().completed, fleet.state_of(1)), (1, State::Running));
    fleet.finish(&[0], Succeeded);
    assert_eq!((fleet.shop().completed, fleet.state_of(1)), (3, State::Succeeded));
    fleet.wait(400 * DAY);
    assert_eq!(fleet.state_of(3), State::Running, "it has no time limit");
}

#[test]
fn offline_nodes_are_no_evidence_for_completion() {
    let mut fleet = shops(3);
    (0..3).for_each(|index| fleet.detach(index));
    let mut new = set("shop", "1");
    new.spec.pace.waves = vec![kit::rollouts::amount("1"), kit::rollouts::amount("3")];
    fleet.by("ann", new);
    for (node, completed) in [(0, 0), (1, 1)] {
        fleet.wait(DAY);
        assert_eq!(fleet.shop().completed, 0);
        fleet.attach(node, &[]);
        fleet.finish(&[node], Succeeded);
        assert_eq!(fleet.shop().completed, completed, "{}", fleet.states());
    }
    fleet.attach(2, &[]);
    assert_eq!(fleet.states(), "succeeded succeeded running");
}

#[test]
fn one_of_two_nodes_may_be_offline() {
    let mut fleet = shops(2);
    fleet.detach(1);
    let mut new = set("shop", "1");
    new.spec.pace.waves = vec![kit::rollouts::amount("100%")];
    fleet.by("ann", new);
    fleet.finish(&[0], Succeeded);
    assert_eq!(fleet.shop().completed, 1);
}

#[test]
fn pause_holds_a_later_revision() {
    let mut fleet = shops(1);
    fleet.by("ann", set("shop", "1"));
    fleet.finish(&[0], Succeeded);
    fleet.by("root", change("pause", "shop"));
    fleet.by("ann", set("shop", "2"));
    assert_eq!([1, 2].map(|number| fleet.state_of(number)), [State::Paused; 2]);
    assert_eq!(fleet.states(), "pending");
    fleet
        .world
        .refuse("E2925", operator("ann"), change("retry", "shop"));
    let resume = kit::rollouts::command(&mut fleet.world, "resume");
    fleet.world.refuse("E2926", operator("root"), resume);
    fleet.by("ann", change("resume", "shop"));
    assert_eq!(fleet.states(), "running");
}

#[test]
fn pause_holds_a_revision_that_awaits_approval() {
    for is_paused_first in [false, true] {
        let mut fleet = shops(1).guarded(0);
        fleet.by("ann", set("shop", "1"));
        fleet.by("root", change("pause", "shop"));
        if is_paused_first {
            fleet.by("ann", set("shop", "2"));
        }
        let mut resumed = fleet.clone();
        resumed.by("ann", change("resume", "shop"));
        assert_eq!(
            resumed.it().state(),
            State::AwaitingApproval,
            "a resume is no approval"
        );
        resumed.allow();
        assert_eq!(resumed.states(), "running");

        fleet.allow();
        assert_eq!((fleet.it().state(), &*fleet.states()), (State::Paused, "pending"));
        fleet.by("ann", change("resume", "shop"));
        assert_eq!(fleet.states(), "running");
    }
}

#[test]
fn entry_that_takes_the_authors_right_stops_the_revision_for_good() {
    const TOKEN: &str = "ann access.create_token name=ci role=operator";
    for [prepare, who, loss, regain] in [
        [
            TOKEN,
            "ann/token:ci",
            "root access.revoke_token of=ann name=ci",
            TOKEN,
        ],
        [
            "r1 access.company_sign_in sub=7 login=eve role=operator name=cookie",
            "eve/token:cookie",
            "root access.remove_operator name=eve",
            "root access.restore_operator name=eve",
        ],
    ] {
        // The revision that a rotation makes has the same origin.
        for is_rotated in [false, true] {
            let mut fleet = shops(1);
            fleet.detach(0);
            script(&mut fleet.world, prepare);
            fleet.by(who, set("shop", "1"));
            if is_rotated {
                fleet.rotate();
            }
            let before = fleet.shop();
            assert_eq!(before.latest, if is_rotated { 2 } else { 1 });
            script(&mut fleet.world, loss);
            assert_eq!(before.rollouts(&fleet.world.state), [], "{loss}");
            script(&mut fleet.world, regain);
            fleet.rotate();
            fleet.attach(0, &[]);
            assert_eq!(
                (fleet.shop(), fleet.target(0).tries),
                (before.clone(), 0),
                "{regain}"
            );
            fleet.by("ann", change("resume", "shop"));
            assert_eq!(
                (fleet.shop().latest, &*fleet.states()),
                (before.latest + 1, "running")
            );
            assert_eq!(fleet.it().owner.to_string(), "ann");
        }
    }
}

#[test]
fn expiry_of_the_authors_token_stops_nothing() {
    let mut fleet = shops(2);
    fleet.by("ann", commands::create_token("ci", 5_000));
    fleet.by("ann/token:ci", set("shop", "1"));
    fleet.wait(6_000);
    // Creating a token deletes those that have expired.
    fleet.by("ann", commands::create_token("other", 5_000));
    fleet.finish(&[0], Succeeded);
    fleet.finish(&[1], Succeeded);
    fleet.rotate();
    assert_eq!((fleet.shop().completed, fleet.shop().latest), (1, 2));
    assert_eq!(fleet.states(), "running pending");
}

#[test]
fn rotation_keeps_the_author_and_the_pause_after_a_failure() {
    let mut fleet = shops(2);
    fleet.rotate();
    fleet.by("ann", set("shop", "1"));
    fleet.finish(&[0], Failed);
    let failed = fleet.it();
    fleet.rotate();
    let [old, new] = [1, 2].map(|number| deployments::revision(&fleet.world.state, "shop", number).unwrap());
    assert_eq!((old.secrets[0].version, new.secrets[0].version), (1, 2));
    assert_eq!((new.author, fleet.it().owner), (old.author, failed.owner));
    assert_eq!(
        (fleet.it().state(), fleet.it().reason),
        (State::Paused, failed.reason)
    );
    assert_eq!(fleet.states(), "pending pending");

    let mut retried = fleet.clone();
    retried.by("ann", change("retry", "shop"));
    assert_eq!(retried.states(), "running pending");

    fleet.by("root", commands::add_operator("bob", Role::Operator));
    fleet
        .world
        .refuse("E2924", operator("bob"), change("resume", "shop"));
    fleet.by("bob", set("shop", "2"));
    assert_eq!(
        fleet.states(),
        "running pending",
        "a corrected version needs no resume"
    );
}

#[test]
fn admin_cannot_approve_their_own_rotation_also_in_a_later_revision() {
    let mut fleet = shops(1);
    fleet.rotate();
    fleet.by("ann", set("shop", "1"));
    fleet.finish(&[0], Succeeded);
    let mut fleet = fleet.guarded(0);
    let allowing = |fleet: &Fleet| palyra_state::approvals::Decide {
        approval_id: fleet.it().approval_id.unwrap(),
        allow: true,
        ..Default::default()
    };
    fleet.rotate();
    let decision = allowing(&fleet);
    fleet.world.refuse("E2070", operator("root"), decision);
    fleet.by("ann", set("shop", "2"));
    let decision = allowing(&fleet);
    fleet.world.refuse("E2070", operator("root"), decision);
    fleet.by("bob", allowing(&fleet));
    assert_eq!(fleet.states(), "running");
}

#[test]
fn rotation_that_may_correct_a_failed_rotation_starts_without_a_resume() {
    let mut fleet = shops(1);
    fleet.by("ann", set("shop", "1"));
    fleet.finish(&[0], Succeeded);
    fleet.rotate();
    fleet.finish(&[0], Failed);
    assert_eq!(fleet.it().state(), State::Paused);
    fleet.rotate();
    assert_eq!((fleet.shop().latest, &*fleet.states()), (3, "running"));
}

#[test]
fn repair_ignores_a_target_that_has_started_since_the_leader_looked() {
    let mut fleet = shops(1);
    fleet.by("ann", set("shop", "1"));
    fleet.finish(&[0], Succeeded);
    let due = repair(&fleet.world, fleet.it().id, true);
    for (expected, states) in [(true, "running"), (false, "succeeded")] {
        assert_eq!(
            has_changed(&fleet.world.accept(Actor::System, due.clone())),
            expected
        );
        fleet.lead();
        assert_eq!(fleet.states(), states);
        if expected {
            fleet.finish(&[0], Succeeded);
        }
    }
}

#[test]
fn history_is_bounded_but_keeps_the_completed_revision() {
    let mut fleet = shops(1);
    let last = limits::REVISIONS + 5;
    fleet.by("ann", set("shop", "1"));
    fleet.finish(&[0], Succeeded);
    fleet.detach(0);
    for number in 2..=last {
        fleet.world.checked = number == last;
        fleet.by("ann", set("shop", ["2", "3"][number as usize % 2]));
    }
    fleet
        .world
        .refuse("E2929", operator("root"), kit::bundles::remove("shop@1"));
    assert_eq!(fleet.history(), Vec::from_iter([1].into_iter().chain(6..=last)));
    let mut removed = fleet.clone();
    removed.by("ann", change("remove", "shop"));
    // The completed rollout still waits for the node that disconnected soon after its job.
    removed.wait(rollouts::limits::SILENCE);
    assert_eq!(
        (
            removed.history().len(),
            rollouts::open(&removed.world.state).len()
        ),
        (0, 0)
    );
    fleet.attach(0, &[]);
    fleet.finish(&[0], Succeeded);
    assert_eq!(fleet.history(), Vec::from_iter(6..=last));
}

#[test]
fn operator_and_cluster_have_a_limited_number_of_deployments() {
    let mut world = shops(0).guarded(1_000).world;
    world.checked = false;
    for who in ["ann", "bob"] {
        for number in 0..limits::OF_OPERATOR {
            world.advance(MINUTE);
            world.accept(operator(who), set(&format!("{who}-{number}"), "1"));
        }
        world.refuse("E2923", operator(who), set("more", "1"));
    }
    assert_eq!(deployments::all(&world.state).len(), limits::DEPLOYMENTS);
    world.refuse("E2923", operator("root"), set("more", "1"));
    world.refuse("E2923", operator("ann"), set("bob-0", "2"));
    world.accept(operator("ann"), set("ann-0", "2"));
    let rollout = kit::rollouts::command(&mut world, "start");
    world.accept(operator("ann"), rollout);
    world.accept(operator("ann"), change("remove", "ann-1"));
    world.accept(operator("root"), set("more", "1"));
}

#[test]
fn names_settings_rules_and_credentials_have_a_limited_size() {
    let mut world = shops(0).world;
    for excess in [1, 0] {
        let mut large = set("large", "1");
        large
            .spec
            .settings
            .insert("text".to_owned(), "x".repeat(limits::SPEC_BYTES / 2));
        let room = limits::SPEC_BYTES - prost::Message::encoded_len(&large.spec);
        *large.spec.settings.get_mut("text").unwrap() += &"x".repeat(room + excess);
        let mut rules = uploaded(&mut world, "4");
        let mut secrets = uploaded(&mut world, "5");
        rules.content.settings = "x".repeat(limits::RULES_BYTES + excess);
        secrets.content.secrets = (0..limits::CREDENTIALS + excess)
            .map(|number| format!("s{number}"))
            .collect();
        let named = set(&"x".repeat(limits::NAME + excess), "1");
        let all: [Command; 4] = [named.into(), large.into(), rules.into(), secrets.into()];
        assert_eq!(
            all.map(|command| world.run(operator("root"), command).reply.is_ok()),
            [excess == 0; 4]
        );
    }
}

#[test]
fn only_an_admin_gives_a_guarded_label() {
    let mut fleet = shops(1);
    fleet.rotate();
    let device = fleet.device(0);
    fleet
        .world
        .refuse("E2927", operator("ann"), label(device, "site=brno"));
    let (ann, rename, _) = parse(&mut fleet.world, "ann identity.rename_device device=n0 name=till");
    fleet.world.refuse("E2932", ann, rename);
    fleet.by("ann", label(device, "site=oslo"));
    fleet.by("root", label(device, "site=brno"));
    fleet.by("ann", label(device, "site=brno,role=till"));
    fleet
        .world
        .refuse("E3206", operator("ann"), label(device, "site-"));
    fleet.by("root", label(device, "site-"));
    script(&mut fleet.world, "root vault.remove_secret name=brno");
    fleet.by("ann", label(device, "site=brno"));
}

#[test]
fn only_an_admins_enrolment_key_gives_a_guarded_label() {
    for (made_as, used_as) in [
        ("operator", "operator"),
        ("admin", "operator"),
        ("admin", "admin"),
    ] {
        let mut world = shops(0).world;
        script(
            &mut world,
            &format!("root access.set_role name=ann role={made_as}"),
        );
        script(&mut world, "ann pairing.create_key key=early");
        world.accept(operator("root"), secret(&world, "brno", "site=brno"));
        script(
            &mut world,
            &format!("root access.set_role name=ann role={used_as}"),
        );
        let enrol = keys::enrol(&mut world, "early", "till");
        let till = world.id("till");
        world.accept(replica(1), enrol);
        if used_as == "operator" {
            assert_eq!(
                identity::device(&world.state, till),
                None,
                "the key of an {made_as}"
            );
            let late = keys::create(&mut world, "late");
            world.refuse("E2927", operator("ann"), late);
            let approve = commands::approve(&mut world, "till-request", "till");
            world.refuse("E2927", operator("ann"), approve.clone());
            world.accept(operator("root"), approve);
        }
        assert_eq!(
            identity::device(&world.state, till).unwrap().labels["site"],
            "brno"
        );
    }
}

#[test]
fn only_an_admin_pairs_another_machine_as_a_device_with_a_guarded_label() {
    let mut fleet = shops(1);
    fleet.rotate();
    fleet.by("root", label(fleet.device(0), "site=brno"));
    let world = &mut fleet.world;
    script(world, "ann pairing.mint_code code=again method=ticket");
    let prove = pairing::Prove {
        csr_spki: kit::key("other"),
        ..commands::prove(world, "request", "again", None, "n0")
    };
    world.accept(replica(1), prove);
    let approve = commands::approve(world, "request", "other");
    world.refuse("E2927", operator("ann"), approve.clone());
    world.accept(operator("root"), approve);
}

#[test]
fn secrets_that_one_machine_could_both_match_are_refused() {
    let mut world = shops(0).world;
    let root = || operator("root");
    world.accept(root(), secret(&world, "brno", "site=brno"));
    for labels in ["site=brno", "site=brno,role=till", "role=till"] {
        world.refuse("E2928", root(), secret(&world, "other", labels));
    }
    world.accept(root(), secret(&world, "other", "site=oslo,role=till"));
    world.refuse("E2928", root(), secret(&world, "other", "site=brno"));
    // The version that had these labels cannot come back once another secret has them.
    world.accept(root(), secret(&world, "other", "site=rome"));
    world.accept(root(), secret(&world, "oslo", "site=oslo"));
    let (actor, back, _) = parse(&mut world, "root vault.use_version name=other version=1");
    world.refuse("E2928", actor, back);
    let mut pin = secret(&world, "pin", "site=brno");
    pin.binding.service.as_mut().unwrap().credential = "pin".to_owned();
    world.accept(root(), pin);
}

#[test]
fn secret_of_a_service_needs_feature_level_6() {
    let mut world = World::born();
    world.raise_level(5);
    assert!(
        world
            .run(operator("root"), secret(&world, "brno", "site=brno"))
            .reply
            .is_err()
    );
    world.raise_level(6);
    world.accept(operator("root"), secret(&world, "brno", "site=brno"));
}

#[test]
fn restore_pauses_a_deployment_and_its_later_revisions() {
    let mut fleet = shops(1);
    fleet.by("ann", set("shop", "1"));
    fleet.finish(&[0], Succeeded);
    kit::backup::restore(&mut fleet.world, true);
    assert_ne!(fleet.shop().paused, "");
    fleet.by("restored", set("shop", "2"));
    assert_eq!([1, 2].map(|number| fleet.state_of(number)), [State::Paused; 2]);
    fleet.by("restored", change("resume", "shop"));
    // The backup's revision must not set back the machines that wait for their wave.
    assert!(fleet.state_of(1) > State::Stopping && fleet.state_of(2) == State::Running);
    assert!(!fleet.shop().is_restored);
}
