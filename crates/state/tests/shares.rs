//! Tests per-operator quotas, rate limits, child tokens and the limit on the number of operators.

use palyra_state::access::{self, CreateToken, Role};
use palyra_state::runs::{self, Manifest, ManifestEntry};
use palyra_state::shares::{Limit, Pool, Rate, SetLimit};
use palyra_state::{Actor, Command, Digest, approvals, dispatch, invariants, limits, schedules, tables};

use crate::kit::shares::{forget, jobs, remove, share};
use crate::kit::{self, World, commands, id_at, operator, replica};

const SHARE_FULL: &str = "E0240";
const TOO_FAST: &str = "E0241";

/// A cluster with the operators ann and bob, a node and a model. Invariants are checked by [`check`] only.
fn cluster(level: u32) -> World {
    let mut world = World::born();
    world.raise_level(level);
    world.pair("n1");
    for name in ["ann", "bob"] {
        world.accept(operator("root"), commands::add_operator(name, Role::Operator));
    }
    world.accept(operator("root"), kit::models::command("set_provider", 0));
    world.checked = false;
    world
}

#[track_caller]
fn check(world: &World) {
    let broken = invariants::check_records(&world.state);
    assert!(broken.is_empty(), "{broken:#?}");
}

fn token_of(name: &str, token: &str) -> Actor {
    Actor::Operator {
        name: name.to_owned(),
        fingerprint: access::token_key(token.as_bytes()),
    }
}

fn job(world: &mut World) -> dispatch::Submit {
    commands::submit(world, &format!("job-{}", world.index), "n1", "echo")
}

fn grant(world: &World) -> approvals::CreateGrant {
    let id = id_at(1, world.index);
    approvals::CreateGrant {
        grant_id: id,
        run_id: id,
        approval_id: id,
        tool: "sum".to_owned(),
        ..Default::default()
    }
}

/// Creates an approved grant for `who`, and returns the command that starts its run.
fn run(world: &mut World, who: &Actor) -> runs::StartRun {
    let grant = grant(world);
    let (run_id, approval_id) = (grant.run_id, grant.approval_id);
    world.accept(who.clone(), grant);
    world.accept(who.clone(), commands::allow(approval_id));
    runs::StartRun {
        run_id,
        tool: "sum".to_owned(),
        ..Default::default()
    }
}

/// Builds a command that makes `who` consume some of the shared resource `pool`.
fn take(world: &mut World, who: &Actor, pool: Pool) -> Command {
    let piece = bytes::Bytes::from(vec![b'1'; limits::ARTIFACT_CHUNK]);
    match pool {
        Pool::JobBytes => dispatch::Submit {
            payload: piece,
            ..job(world)
        }
        .into(),
        Pool::Runs => run(world, who).into(),
        Pool::RunBytes => runs::StartRun {
            params: piece,
            ..run(world, who)
        }
        .into(),
        Pool::FileBytes => {
            let (digest, size) = (Digest::of(&piece), piece.len() as u64);
            let file = ManifestEntry {
                path: "in".to_owned(),
                digest,
                size,
                stored: true,
                ..Default::default()
            };
            let inputs = Some(Manifest { entries: vec![file] });
            let start = runs::StartRun {
                inputs,
                ..run(world, who)
            };
            let run_id = start.run_id;
            world.accept(who.clone(), start);
            runs::PutArtifact {
                run_id,
                digest,
                size,
                chunk: piece,
                ..Default::default()
            }
            .into()
        }
        Pool::Approvals => grant(world).into(),
        Pool::Schedules => schedules::Set {
            name: format!("s{}", world.index),
            ..kit::schedules::set(world, "n1")
        }
        .into(),
        Pool::Tasks => kit::tasks::start(world).into(),
        Pool::MemoryBytes => palyra_state::memory::Remember {
            text: "x".repeat(palyra_state::memory::TEXT_MAX),
            ..Default::default()
        }
        .into(),
        Pool::BlobBytes | Pool::BlobReferences => {
            let Actor::Operator { name, .. } = who else {
                panic!("{who}")
            };
            world.accept(operator("root"), kit::blobs::quota(0, 1_000));
            let size = if pool == Pool::BlobBytes { 1 << 28 } else { 0 };
            kit::blobs::upload(name, &world.index.to_string(), size).into()
        }
        Pool::Bundles => kit::bundles::uploaded(world, who, &format!("b{}@1", world.index), "a").into(),
        Pool::Receivers => kit::notify::set(&format!("r{}", world.index)).into(),
        Pool::ConfigObjects => kit::config::label_new_node(world),
        Pool::EnrolmentKeys => kit::keys::create(world, &format!("key-{}", world.index)).into(),
        Pool::PairingCodes => commands::mint(world, &format!("code-{}", world.index), "ticket").into(),
    }
}

/// Consumes a shared resource until a command is refused. Returns how many were accepted, and the error code.
fn fill(world: &mut World, who: &Actor, pool: Pool) -> (usize, String) {
    for accepted in 0..1_000 {
        let command = take(world, who, pool);
        if let Err(reject) = world.run(who.clone(), command).reply {
            return (accepted, reject.code());
        }
    }
    panic!("{pool:?} never refused");
}

#[test]
fn operator_and_its_tokens_share_one_quota_for_each_resource() {
    // Only admins have receivers, so `notify.rs` tests their share.
    for pool in Pool::ALL.into_iter().filter(|pool| *pool != Pool::Receivers) {
        let mut world = cluster(5);
        world.accept(operator("root"), share("ann", 1));
        world.accept(operator("ann"), commands::create_token("ci", limits::DAY));
        let (accepted, code) = fill(&mut world, &operator("ann"), pool);
        let full = match pool {
            Pool::MemoryBytes => "E2303",
            Pool::BlobBytes | Pool::BlobReferences => "E2503",
            _ => SHARE_FULL,
        };
        assert_eq!((accepted > 0, code.as_str()), (true, full), "{pool:?}");
        let held = pool.held(&world.state, "ann", world.at);
        assert!(
            (1..=pool.bound().div_ceil(100)).contains(&held),
            "{pool:?}: {held}"
        );
        assert_eq!(
            fill(&mut world, &token_of("ann", "ci"), pool),
            (0, code),
            "{pool:?}"
        );
        let command = take(&mut world, &operator("bob"), pool);
        world.accept(operator("bob"), command);
        check(&world);
    }
}

#[test]
fn default_quotas_leave_capacity_for_other_operators_and_admins() {
    let mut world = cluster(5);
    world.accept(operator("root"), commands::add_operator("cy", Role::Operator));
    let taken = ["ann", "bob", "cy", "root"].map(|name| fill(&mut world, &operator(name), Pool::Tasks).0);
    assert_eq!(taken, [192, 48, 3, 12]);
    assert_eq!(
        fill(&mut cluster(5), &operator("root"), Pool::PairingCodes).0,
        limits::CODES_OPEN
    );
    let mut world = cluster(5);
    world.accept(operator("root"), share("*", 100));
    assert_eq!(
        fill(&mut world, &operator("ann"), Pool::Tasks).0,
        limits::TASKS_OPEN
    );
}

#[test]
fn records_created_before_an_upgrade_count_towards_quotas() {
    let mut old = cluster(4);
    let released = || Pool::ALL.into_iter().filter(|pool| *pool <= Pool::PairingCodes);
    for pool in released() {
        let command = take(&mut old, &operator("ann"), pool);
        old.accept(operator("ann"), command);
    }
    assert_eq!(fill(&mut old, &operator("ann"), Pool::PairingCodes).1, "E0410");
    assert_eq!(tables::SHARES.suffixes(&old.state, (), 1).len(), 0);
    old.checked = true;
    kit::backup::restore(&mut old.clone(), false);
    old.raise_level(5);
    assert!(released().all(|pool| pool.held(&old.state, "ann", old.at) > 0));
    old.advance(limits::DEADLINE);
    let ids = dispatch::due(&old.state, old.at, 9);
    old.accept(Actor::System, dispatch::Expire { ids });
    assert_eq!(Pool::JobBytes.held(&old.state, "ann", old.at), 0);
}

#[test]
fn jobs_and_runs_count_towards_the_same_rate_limit() {
    let mut world = cluster(5);
    world.accept(operator("root"), jobs("*", 2));
    let (ann, first) = (operator("ann"), job(&mut world));
    world.accept(ann.clone(), first);
    let second = run(&mut world, &ann);
    world.accept(ann.clone(), second);
    assert_eq!(fill(&mut world, &ann, Pool::Runs), (0, TOO_FAST.to_owned()));
    let third = palyra_state::Envelope::new(id_at(world.at, 7), ann.clone(), job(&mut world));
    assert_eq!(
        world.apply(&third).reply.unwrap_err().args,
        ["ann", "2/10s", "5000"]
    );
    assert_eq!(
        fill(&mut world, &operator("bob"), Pool::JobBytes),
        (2, TOO_FAST.to_owned())
    );
    world.advance(5_000);
    assert!(world.apply(&third).reply.is_ok());
    assert!(world.apply(&third).duplicate);

    assert!(
        world.accept(operator("root"), jobs("*", 2)).rows.is_empty(),
        "setting it twice changes nothing"
    );
    assert_eq!(fill(&mut world, &ann, Pool::JobBytes).0, 0);
    world.accept(operator("root"), jobs("ann", 5));
    assert_eq!(fill(&mut world, &ann, Pool::JobBytes).0, 5);
}

#[test]
fn rate_limit_of_a_token_also_applies_to_its_child_tokens_and_schedules() {
    let mut world = cluster(5);
    world.accept(operator("ann"), commands::create_token("ci", limits::DAY));
    let ci = token_of("ann", "ci");
    world.accept(ci.clone(), commands::create_token("child", limits::DAY));
    world.accept(operator("root"), jobs("ann/ci", 2));
    assert_eq!(
        fill(&mut world, &token_of("ann", "child"), Pool::JobBytes),
        (2, TOO_FAST.to_owned())
    );
    for verb in ["set", "trigger"] {
        let command = kit::schedules::command(&mut world, verb, "n1");
        world.accept(ci.clone(), command);
    }
    let fire = kit::schedules::fire(&world, 2);
    world.accept(Actor::System, fire);
    let tick = kit::schedules::tick(&world);
    assert_eq!((tick.started, tick.skipped), (0, 1), "{tick:?}");
    let own = job(&mut world);
    world.accept(operator("ann"), own);
}

#[test]
fn invalid_or_useless_rate_limits_and_quotas_are_refused() {
    let mut world = cluster(5);
    world.accept(operator("ann"), commands::create_token("ci", limits::DAY));
    world.accept(
        token_of("ann", "ci"),
        commands::create_token("child", limits::DAY),
    );
    let of_ann = |jobs| SetLimit {
        limit: Limit {
            principal: "ann".to_owned(),
            jobs,
            ..Limit::default()
        },
    };
    for (code, wrong) in [
        ("E0906", jobs("ann", 0)),
        (
            "E0906",
            of_ann(Some(Rate {
                count: 1,
                per_ms: u64::MAX,
            })),
        ),
        ("E0906", of_ann(None)),
        ("E0906", share("ann", 0)),
        ("E0906", share("ann", 101)),
        ("E0906", share("ann/ci", 50)),
        ("E0906", jobs("ann/child", 1)),
        ("E0212", jobs("ann/other", 1)),
        ("E0201", jobs("anne", 1)),
        ("E0203", jobs("", 1)),
    ] {
        world.refuse(code, operator("root"), wrong);
    }
    world.refuse("E0206", operator("ann"), share("ann", 100));
    cluster(4).refuse("E0115", operator("root"), jobs("*", 1));
}

/// Creates tokens or sessions until one is refused. Returns the number created and the error code.
fn make_tokens(world: &mut World, who: &Actor, browser: bool) -> (usize, String) {
    let mut made = 0;
    loop {
        let name = if browser {
            id_at(1, world.index).to_string()
        } else {
            format!("t{}", world.index)
        };
        let create = CreateToken {
            role: Role::Viewer as i32,
            browser,
            ..commands::create_token(&name, limits::DAY)
        };
        match world.run(who.clone(), create).reply {
            Ok(_) => made += 1,
            Err(reject) => return (made, reject.code()),
        }
    }
}

#[test]
fn read_only_token_cannot_use_up_the_token_or_session_quota_of_its_owner() {
    for (browser, full) in [(false, "E0211"), (true, "E0217")] {
        let mut world = cluster(4);
        let viewer = CreateToken {
            role: Role::Viewer as i32,
            ..commands::create_token("view", limits::DAY)
        };
        world.accept(operator("ann"), viewer);
        world.accept(operator("ann"), commands::create_token("ci", limits::DAY));
        let (view, own) = (token_of("ann", "view"), if browser { 100 } else { 98 });

        let mut old = world.clone();
        assert_eq!(make_tokens(&mut old, &view, browser), (own, full.to_owned()));
        assert_eq!(make_tokens(&mut old, &operator("ann"), browser).0, 0);
        old.raise_level(5);
        assert_eq!(make_tokens(&mut old, &operator("ann"), browser).0, own);

        world.raise_level(5);
        let child = token_of("ann", &format!("t{}", world.index));
        assert_eq!(make_tokens(&mut world, &view, browser), (75, "E0242".to_owned()));
        if !browser {
            assert_eq!(make_tokens(&mut world, &child, browser), (0, "E0242".to_owned()));
        }
        assert_eq!(make_tokens(&mut world, &token_of("ann", "ci"), browser).0, 19);
        assert_eq!(
            make_tokens(&mut world, &operator("ann"), browser),
            (own, full.to_owned())
        );
    }
}

fn sign_in(number: usize) -> access::CompanySignIn {
    let name = format!("p{number}");
    commands::company_sign_in(&name, &name, &name)
}

/// Writes many operator records directly into the state, because adding them by command would be too slow.
fn crowd(world: &mut World, numbers: std::ops::Range<usize>, are_people: bool) {
    for number in numbers {
        let record = access::Operator {
            name: format!("p{number}"),
            company: are_people.then(|| sign_in(number).identity),
            ..Default::default()
        };
        let value = Some(prost::Message::encode_to_vec(&record).into());
        world
            .state
            .absorb(&[(tables::OPERATORS.key(record.name.as_str()), value)].into());
    }
}

#[test]
fn cluster_at_its_operator_limit_can_add_admins_after_an_upgrade() {
    let mut world = cluster(4);
    crowd(&mut world, 3..limits::OPERATORS, true);
    world.refuse("E0205", replica(1), commands::recover_admin("rescue"));
    world.raise_level(5);
    world.accept(replica(1), commands::recover_admin("rescue"));
    world.accept(operator("root"), commands::add_operator("new", Role::Admin));
    for number in 0..3 {
        world.accept(replica(1), sign_in(number));
    }
    world.refuse("E0205", replica(1), sign_in(5_000));
    crowd(&mut world, 2_005..3_000, false);
    world.refuse(
        "E0205",
        operator("root"),
        commands::add_operator("more", Role::Admin),
    );
    for name in ["rescue-2", "rescue-3"] {
        world.accept(replica(1), commands::recover_admin(name));
    }

    world.accept(operator("root"), remove("p7"));
    world.accept(operator("root"), forget("p7"));
    world.accept(replica(1), sign_in(5_000));
    world.refuse("E0205", operator("root"), commands::restore_operator("p7"));
    world.refuse("E0218", replica(1), sign_in(7));
}

#[test]
fn deleted_company_account_cannot_sign_in_until_it_is_restored() {
    let mut world = cluster(5);
    world.checked = true;
    world.accept(replica(1), sign_in(1));
    world.refuse("E0243", operator("root"), forget("p1"));
    world.refuse("E0219", operator("root"), forget("ann"));
    world.accept(operator("root"), remove("p1"));
    world.accept(operator("root"), forget("p1"));
    assert!(world.accept(operator("root"), forget("p1")).rows.is_empty());
    assert_eq!(access::places(&world.state).people, 0);
    world.refuse("E0218", replica(1), sign_in(1));
    world.refuse(
        "E0906",
        operator("root"),
        commands::add_operator("p1", Role::Admin),
    );
    world.accept(replica(1), commands::company_sign_in("another", "p1", "namesake"));
    assert!(
        access::operator(&world.state, "p1").is_none(),
        "a namesake gets another name"
    );
    world.accept(operator("root"), commands::restore_operator("p1"));
    world.accept(replica(1), sign_in(1));
}

#[test]
fn removing_an_operator_deletes_its_quota_settings() {
    let mut world = cluster(5);
    for name in ["ann", "bob"] {
        let limit = Limit {
            principal: name.to_owned(),
            share_percent: Some(100),
            ..Limit::default()
        };
        world.accept(operator("root"), SetLimit { limit });
    }
    world.accept(operator("root"), remove("ann"));
    let left = palyra_state::shares::limits_in_force(&world.state).limits;
    assert_eq!(left.iter().map(|it| &it.principal).collect::<Vec<_>>(), ["bob"]);
}
