//! Creates one record of each [`Kind`], and finds out whether that record can still start work.

use palyra_state::approvals::{self, GrantState};
use palyra_state::rights::Kind;
use palyra_state::{Actor, dispatch, pairing, runs};

use super::{actor, run, schedule_verb, set_schedule};
use crate::kit::schedules::{self as tick, tick};
use crate::kit::{self, World, commands, operator, replica};

/// Resumes a rollout or schedule that bob has made and paused, and returns its id.
fn resume(world: &mut World, by: Actor, kind: Kind) -> String {
    let id = make(world, "bob", kind);
    for (actor, verb) in [
        (Actor::System, "enlist"),
        (operator("bob"), "pause"),
        (by, "resume"),
    ] {
        let command = match kind {
            Kind::Rollout => kit::rollouts::command(world, verb),
            _ if verb == "enlist" => continue,
            _ => tick::command(world, verb, "n0"),
        };
        world.accept(actor, command);
    }
    id
}

/// Has n0 save a copy, asks for its restore, and returns the id of that.
fn request_restore(world: &mut World, by: Actor) -> String {
    run(world, "root deployments.set");
    world.accept(operator("root"), kit::saved_data::schedule());
    let node = world.node("n0");
    world.accept(node, kit::saved_data::upload("copy", 10));
    let device_id = world.id("n0");
    world.accept(by, kit::saved_data::command(world, "request_restore", device_id));
    format!("{device_id}/shop")
}

/// Creates one record of this kind as `who`, and returns its id.
pub(crate) fn make(world: &mut World, who: &str, kind: Kind) -> String {
    let by = actor(world, who);
    let script = match kind {
        Kind::JoinToken => "ME cluster.mint_join_token token=it name=r4",
        Kind::PairingCode => "ME pairing.mint_code code=it method=ticket",
        Kind::EnrolmentKey => "ME pairing.create_key key=it",
        Kind::PairingRequest => {
            run(world, &format!("{who} pairing.mint_code code=code method=ticket"));
            let prove = commands::prove(world, "it", "code", None, "n1");
            world.accept(replica(1), prove);
            ""
        }
        Kind::Schedule => {
            set_schedule(world, by);
            return "tick".to_owned();
        }
        Kind::Receiver => {
            world.accept(by, kit::notify::set("ops"));
            return "ops".to_owned();
        }
        Kind::DataRestore => return request_restore(world, by),
        Kind::Silence => "ME health.silence",
        Kind::Connection => "ME ports.open",
        Kind::PortAccess => "root ports.guard\n ME ports.request_access",
        Kind::Grant => "ME approvals.create_grant grant=it run=run tool=sum approval=asked",
        Kind::Job => "ME dispatch.submit id=it device=n0 capability=echo timeout=86400000",
        Kind::Run => {
            "ME approvals.create_grant grant=grant run=it tool=sum approval=asked
             bob approvals.decide approval=asked say=allow
             ME leases.start_run run=it tool=sum"
        }
        Kind::Occurrence => {
            set_schedule(world, operator("bob"));
            schedule_verb(world, by, "trigger").reply.unwrap();
            return format!("tick@{}", tick(world).waiting[0].at);
        }
        Kind::Task => {
            world.accept(by, kit::tasks::start(world));
            return kit::tasks::newest(world).id.to_string();
        }
        Kind::Rollout => {
            let start = kit::rollouts::command(world, "start");
            world.accept(by, start);
            return kit::rollouts::newest(world).id.to_string();
        }
        Kind::Resumption => return resume(world, by, Kind::Rollout),
        Kind::ResumedSchedule => return resume(world, by, Kind::Schedule),
        Kind::Extension => "bob pairing.create_key key=it\n ME pairing.extend_key key=it",
        Kind::Decision => {
            "bob approvals.create_grant grant=grant run=run tool=sum approval=it
             ME approvals.decide approval=it say=allow scope=timeboxed"
        }
    };
    for line in script.lines() {
        run(world, &line.replace("ME", who));
    }
    world.id("it").to_string()
}

/// Whether the record that [`make`] created can still start work. It checks the record itself, not the rights table.
pub(crate) fn is_live(world: &mut World, kind: Kind) -> bool {
    let (id, grant) = (world.id("it"), world.id("grant"));
    let (state, now) = (&world.state, world.at);
    let grant_status = |id| approvals::grant_status(state, &approvals::grant(state, id).unwrap(), now);
    match kind {
        Kind::JoinToken => {
            let mut trial = world.clone();
            let allocate = commands::allocate(&mut trial, "it", "r4");
            trial.run(replica(1), allocate).reply.is_ok()
        }
        Kind::PairingCode => !pairing::open_codes(state, now).is_empty(),
        Kind::EnrolmentKey | Kind::Extension => {
            pairing::key(state, id).unwrap().status(now) == pairing::KeyStatus::Active
        }
        Kind::PairingRequest => !pairing::pending(state, now).is_empty(),
        Kind::Schedule | Kind::ResumedSchedule => tick(world).paused.is_empty(),
        Kind::Silence => !palyra_state::health::silences(state, now).is_empty(),
        Kind::Connection => !palyra_state::ports::connection(state, id).unwrap().is_revoked,
        Kind::PortAccess => {
            approvals::approval(state, id).unwrap().state() == approvals::ApprovalState::Pending
        }
        Kind::DataRestore => {
            !palyra_state::saved_data::all(state)[0]
                .restore
                .unwrap()
                .is_suspended
        }
        Kind::Receiver => kit::notify::ops(world).is_active(),
        Kind::Grant => grant_status(id) == GrantState::Pending,
        Kind::Job => !dispatch::dispatch(state, id).unwrap().state().is_terminal(),
        Kind::Run => !runs::run(state, id).unwrap().state().is_terminal(),
        Kind::Occurrence => !tick(world).waiting.is_empty(),
        Kind::Task => kit::tasks::newest(world).is_open(),
        Kind::Rollout => kit::rollouts::newest(world).state().is_open(),
        Kind::Resumption => kit::rollouts::newest(world).state() == palyra_state::rollouts::State::Running,
        Kind::Decision => grant_status(grant) == GrantState::Active,
    }
}
