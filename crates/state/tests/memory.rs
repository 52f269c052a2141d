//! Tests of memory: who may use a scope, that forgetting leaves no trace, and that vectors follow items and the model.

use palyra_state::access::Role;
use palyra_state::memory::{self, Access, Forget, Remember, Sweep};
use palyra_state::models::{self, Project, SetProject};
use palyra_state::shares::Pool;
use palyra_state::{Actor, Id, Reply, limits};

use crate::kit::memory::{items, model, note, vectors};
use crate::kit::{self, World, commands, operator};
use crate::script::parse;

#[track_caller]
fn run(world: &mut World, script: &str) {
    for line in script.lines() {
        let (actor, command, _) = parse(world, line);
        world.accept(actor, command);
    }
}

fn actor(world: &mut World, who: &str) -> Actor {
    parse(world, &format!("{who} access.set_role")).0
}

fn set_project(world: &mut World, name: &str, members: &[&str]) {
    let project = Project {
        name: name.to_owned(),
        members: members.iter().map(ToString::to_string).collect(),
    };
    world.accept(operator("root"), SetProject { project });
}

/// A cluster with the operators ann and bob, the viewer vic, the project `ops` and the model `m`.
fn cluster() -> World {
    let mut world = World::born();
    world.raise_level(5);
    for (name, role) in [
        ("ann", Role::Operator),
        ("bob", Role::Operator),
        ("vic", Role::Viewer),
    ] {
        world.accept(operator("root"), commands::add_operator(name, role));
    }
    world.accept(operator("root"), kit::models::command("set_provider", 0));
    set_project(&mut world, "ops", &["ann", "vic", "bob/bot", "bob/board"]);
    world
}

#[track_caller]
fn add(world: &mut World, who: &str, command: Remember) -> Id {
    let who = actor(world, who);
    match world.accept(who, command).reply {
        Ok(Reply::MemoryStored(stored)) => stored.id,
        other => panic!("{other:?}"),
    }
}

/// Stores `count` items as ann, checking the invariants only from the next entry on.
fn add_many(world: &mut World, scope: &str, count: usize) -> Vec<Id> {
    world.checked = false;
    let ids = (0..count)
        .map(|_| add(world, "ann", note(scope, "", "SECRET")))
        .collect();
    world.checked = true;
    ids
}

fn by_id(id: Id) -> Forget {
    Forget {
        id: Some(id),
        ..Forget::default()
    }
}

fn by_key(key: &str) -> Forget {
    Forget {
        key: key.to_owned(),
        ..Forget::default()
    }
}

fn all(scope: &str) -> Forget {
    Forget {
        scope: scope.to_owned(),
        all: true,
        ..Forget::default()
    }
}

/// Whether any key or value of the whole state contains `text`.
fn holds(world: &World, text: &str) -> bool {
    let has = |bytes: &[u8]| bytes.windows(text.len()).any(|part| part == text.as_bytes());
    world.state.iter().any(|(key, value)| has(key) || has(value))
}

/// The texts that `who` can read in a scope, or the code of the refusal.
fn texts(world: &mut World, who: &str, scope: &str) -> Result<Vec<String>, String> {
    let (who, state) = (actor(world, who), &world.state);
    let name = memory::resolve(state, &who, scope, Access::Read).map_err(|reject| reject.code())?;
    let ids = memory::scope(state, &name).map(|it| memory::newest_ids(state, &it, None, 1_000));
    let found = ids
        .into_iter()
        .flatten()
        .filter_map(|id| memory::item(state, id, world.at));
    Ok(found.map(|it| it.text).collect())
}

#[test]
fn every_way_of_deleting_an_item_removes_its_text_and_key_from_the_whole_state() {
    let remove_project = || models::Remove {
        kind: models::Kind::Project.into(),
        name: "ops".to_owned(),
    };
    for way in [
        "id", "key", "all", "admin", "replace", "expire", "operator", "project",
    ] {
        let mut world = cluster();
        world.accept(operator("root"), model("m"));
        let secret = Remember {
            ttl_ms: 1_000,
            ..note(
                if way == "project" { "ops" } else { "" },
                "SECRET key",
                "SECRET text",
            )
        };
        let id = add(&mut world, "ann", secret);
        world.accept(Actor::System, vectors(&world, [id]));
        // Refusals are stored for retries, so they must not quote the request either.
        world.refuse(
            "E2302",
            operator("bob"),
            note("operator:ann", "SECRET key", "SECRET text"),
        );
        world.refuse(
            "E2304",
            operator("ann"),
            note("", "SECRET key", &"SECRET".repeat(3_000)),
        );
        world.refuse("E2300", operator("bob"), by_key("SECRET key"));
        assert!(
            world
                .run(operator("ann"), note("", "SECRET\nkey", "SECRET"))
                .reply
                .is_err()
        );
        assert!(holds(&world, "SECRET text") && holds(&world, "SECRET key"));
        match way {
            "id" => drop(world.accept(operator("ann"), by_id(id))),
            "key" => drop(world.accept(operator("ann"), by_key("SECRET key"))),
            "all" => drop(world.accept(operator("ann"), all(""))),
            "admin" => drop(world.accept(operator("root"), all("operator:ann"))),
            "operator" => run(&mut world, "root access.remove_operator name=ann"),
            "project" => {
                world.refuse("E2305", operator("root"), remove_project());
                world.accept(operator("root"), all("ops"));
                world.accept(operator("root"), remove_project());
            }
            "replace" => {
                let other = add(&mut world, "ann", note("", "SECRET key", "other"));
                assert!(!holds(&world, "SECRET text"));
                world.accept(operator("ann"), by_id(other));
            }
            _ => {
                world.advance(999);
                assert!(!memory::needs_sweep(&world.state, world.at));
                world.advance(1);
                assert_eq!(texts(&mut world, "ann", ""), Ok(Vec::new()));
                assert!(memory::needs_sweep(&world.state, world.at));
                world.accept(Actor::System, Sweep {});
            }
        }
        assert!(!holds(&world, "SECRET"), "{way}");
        assert_eq!(Pool::MemoryBytes.held(&world.state, "ann", 0), 0, "{way}");
    }
}

#[test]
fn dry_run_gives_the_reply_and_rows_of_apply_but_stores_no_reply() {
    let world = cluster();
    let envelope = palyra_state::Envelope::new(
        palyra_state::Id::from_key(b"once"),
        operator("ann"),
        note("", "", "text"),
    );
    let next = palyra_state::Position {
        term: 1,
        index: world.index + 1,
    };
    let real = palyra_state::apply(&world.state, next, world.at, &envelope, &[]);
    let tried = palyra_state::dry_run(&world.state, next, world.at, &envelope);
    assert!(real.reply.is_ok() && real.reply == tried.reply && real.rows == tried.rows);
    let replies = palyra_state::tables::REQUESTS_SEEN.key(());
    let stores = |it: &palyra_state::Applied| it.writes.iter().any(|(key, _)| key.starts_with(&replies));
    assert_eq!([stores(&real), stores(&tried)], [true, false]);
}

#[test]
fn token_that_leaves_its_projects_does_not_gain_its_operators_memory() {
    let mut world = cluster();
    run(&mut world, "bob access.create_token name=bot role=operator");
    let bot = actor(&mut world, "bob/token:bot");
    let reads = |world: &World| {
        ["operator:bob", "project:ops"].map(|scope| memory::allows(&world.state, &bot, scope, Access::Read))
    };
    set_project(&mut world, "ops", &["bob"]);
    assert_eq!(reads(&world), [false, false]);
    set_project(&mut world, "ops", &["bob/bot"]);
    assert_eq!(reads(&world), [false, true]);
}

#[test]
fn access_to_a_scope_depends_on_owner_membership_role_and_token() {
    let mut world = cluster();
    let tokens = "ann access.create_token name=ci role=operator
        ann access.create_token name=dash role=viewer
        ann access.create_token sign_in=link role=viewer
        r1 access.open_session sign_in=link name=cookie
        bob access.create_token name=bot role=operator
        bob/token:bot access.create_token name=child role=operator
        bob access.create_token name=board role=viewer";
    run(&mut world, tokens);
    // The columns are operator:ann, operator:bob, operator:vic and project:ops: (r)ead, (w)rite, (d)elete.
    for (who, expected) in [
        ("ann", "rwd --- --- rwd"),
        ("ann/token:ci", "rwd --- --- rwd"),
        ("ann/token:dash", "--- --- --- ---"),
        ("ann/token:cookie", "--- --- --- ---"),
        ("bob", "--- rwd --- ---"),
        ("bob/token:bot", "--- --- --- rwd"),
        ("bob/token:child", "--- --- --- rwd"),
        ("bob/token:board", "--- --- --- r--"),
        ("vic", "--- --- r-d r--"),
        ("root", "--d --d --d --d"),
    ] {
        let by = actor(&mut world, who);
        let rights = ["operator:ann", "operator:bob", "operator:vic", "project:ops"].map(|scope| {
            let letters = [(Access::Read, 'r'), (Access::Write, 'w'), (Access::Delete, 'd')];
            let allows = |access| memory::allows(&world.state, &by, scope, access);
            String::from_iter(letters.map(|(access, letter)| if allows(access) { letter } else { '-' }))
        });
        assert_eq!(rights.join(" "), expected, "{who}");
    }
    let (own, shared) = (
        add(&mut world, "ann", note("", "", "own")),
        add(&mut world, "bob/token:child", note("", "", "shared")),
    );
    let it = memory::item(&world.state, shared, 0).unwrap();
    assert_eq!([it.scope, it.author, it.token], ["project:ops", "bob", "bot"]);
    world.refuse("E2300", operator("bob"), by_id(own));
    world.refuse("E2302", operator("vic"), by_id(shared));
    world.refuse("E2302", operator("bob"), all("operator:ann"));
    world.refuse(
        "E2300",
        operator("ann"),
        Forget {
            scope: "ops".to_owned(),
            ..by_id(own)
        },
    );
    assert!(world.run(operator("ann"), Forget::default()).reply.is_err());
    assert_eq!(items(&world).len(), 2);
}

#[test]
fn usual_spellings_of_a_scope_are_accepted_and_others_are_refused() {
    let mut world = cluster();
    let resolve = |world: &World, typed: &str| {
        memory::resolve(&world.state, &operator("ann"), typed, Access::Write).unwrap_or_else(|it| it.code())
    };
    for (expected, spellings) in [
        (
            "operator:ann",
            "|me|Ann|operator:ann| Operator : ANN \r\n|operator/ann|user:ann",
        ),
        (
            "project:ops",
            "ops|project:ops|PROJECT/Ops|project=ops|projects/ops",
        ),
        (
            "E2301",
            "bob|team:ops|project:|:ops|project:ops:x|operator:ann/ci|pröject:ops",
        ),
        ("E1800", "project:ann"),
    ] {
        for typed in spellings.split('|') {
            assert_eq!(resolve(&world, typed), expected, "{typed:?}");
        }
    }
    set_project(&mut world, "ann", &["ann"]);
    assert_eq!(
        [resolve(&world, "ann"), resolve(&world, "")],
        ["E2301", "operator:ann"]
    );
    // Any text gives a refusal or a canonical name, which resolves to itself.
    let pieces = ["", " ", ":", "/", "ann", "OPS", "project", "operator", "\0", "ü"];
    for number in 0..1_000 {
        let typed = [number % 10, number / 10 % 10, number / 100]
            .map(|at| pieces[at])
            .concat();
        let name = resolve(&world, &typed);
        assert!(
            name.starts_with('E') || resolve(&world, &name) == name,
            "{typed:?}"
        );
    }
}

#[test]
fn large_scope_is_deleted_in_batches_and_a_namesake_never_sees_it() {
    let mut world = cluster();
    let ids = add_many(&mut world, "", 2 * memory::DELETE_BATCH + 1);
    run(
        &mut world,
        "root access.remove_operator name=ann\nroot access.add_operator name=ann role=operator cert=new",
    );
    assert_eq!(items(&world).len(), memory::DELETE_BATCH + 1);
    add(&mut world, "ann/new", note("", "", "mine"));
    assert_eq!(texts(&mut world, "ann/new", "").unwrap(), ["mine"]);
    assert!(ids.iter().all(|id| memory::item(&world.state, *id, 0).is_none()));
    // A restore in the middle must not lose track of the remaining items.
    kit::backup::restore(&mut world, false);
    for left in [2, 1] {
        assert!(memory::needs_sweep(&world.state, world.at));
        world.accept(Actor::System, Sweep {});
        assert_eq!(items(&world).len(), left);
    }
    assert!(!holds(&world, "SECRET") && !memory::needs_sweep(&world.state, world.at));
}

#[test]
fn namesake_of_a_removed_member_reads_the_project_only_after_an_admin_confirms_it() {
    let mut world = cluster();
    add(&mut world, "ann", note("ops", "", "shared"));
    run(
        &mut world,
        "root access.remove_operator name=ann\nroot access.add_operator name=ann role=operator cert=new",
    );
    assert_eq!(texts(&mut world, "ann/new", "ops"), Err("E2302".to_owned()));
    assert_eq!(texts(&mut world, "vic", "ops").unwrap(), ["shared"]);
    set_project(&mut world, "ops", &["ann"]);
    assert_eq!(texts(&mut world, "ann/new", "ops").unwrap(), ["shared"]);
    assert_eq!(texts(&mut world, "vic", "ops"), Err("E2302".to_owned()));
}

#[test]
fn vectors_are_stored_only_for_existing_items_and_the_current_model() {
    let mut world = cluster();
    let [kept, forgotten, replaced] = ["a", "b", "c"].map(|key| add(&mut world, "ann", note("", key, "x")));
    let due = |world: &World| Vec::from_iter(memory::unembedded(&world.state, None, 9).iter().map(|it| it.1));
    assert_eq!(due(&world), []);
    world.refuse("E1800", operator("root"), model("missing"));
    world.accept(operator("root"), model("m"));
    let batch = vectors(&world, [kept, kept, forgotten, replaced]);
    world.accept(operator("ann"), by_id(forgotten));
    let new = add(&mut world, "ann", note("", "c", "y"));
    world.accept(Actor::System, batch.clone());
    assert_eq!(
        (memory::totals(&world.state).embedded, due(&world)),
        (1, vec![new])
    );

    assert!(world.accept(operator("root"), model("m")).rows.is_empty());
    kit::backup::restore(&mut world, false);
    assert_eq!(memory::vector(&world.state, kept, 1).unwrap().model, "m");
    assert!(memory::is_embedded(&world.state, kept));

    world.accept(operator("restored"), model(""));
    let change = world.accept(operator("restored"), model("m"));
    assert_eq!(change.writes.keys().filter(|key| key[0] >= 0xF0).count(), 1);
    world.accept(Actor::System, batch);
    assert_eq!(
        due(&world),
        [new, kept],
        "an item that never had a vector comes first"
    );
    assert_eq!(memory::unembedded(&world.state, Some((0, new)), 9), [(1, kept)]);
    world.accept(Actor::System, vectors(&world, [new, kept]));
    assert_eq!(due(&world), []);
}

#[test]
fn changes_of_a_scope_are_listed_until_they_are_too_many() {
    let mut world = cluster();
    let scope = |world: &World| memory::scope(&world.state, "operator:ann").unwrap();
    let since = |world: &World, version| memory::changes_since(&world.state, &scope(world), version);
    let [_, old] = ["a", "b"].map(|key| add(&mut world, "ann", note("", key, "x")));
    let seen = scope(&world).version;
    assert_eq!(since(&world, seen), Some(Vec::new()));
    let new = add(&mut world, "ann", note("", "b", "y"));
    add(&mut world, "bob", note("", "b", "elsewhere"));
    assert_eq!(since(&world, seen), Some(vec![old, new]));
    let ids = add_many(&mut world, "", memory::CHANGES_KEPT as usize);
    assert_eq!(since(&world, seen + 1), None);
    assert_eq!(since(&world, seen + 2), Some(ids));
    world.accept(operator("ann"), all(""));
}

#[test]
fn author_with_a_full_share_can_still_replace_an_item() {
    let mut world = cluster();
    let default_share = Pool::MemoryBytes.share(&world.state, "ann", Role::Operator, 0);
    assert!(default_share / memory::ITEM_BYTES_MIN > 100_000);
    world.accept(operator("root"), kit::shares::share("ann", 1));
    let large = |key: &str| note("ops", key, &"x".repeat(memory::TEXT_MAX));
    world.checked = false;
    for number in 0..limits::MEMORY_BYTES / 100 / (memory::TEXT_MAX as u64 + 3) {
        add(&mut world, "ann", large(&format!("{number:03}")));
    }
    world.checked = true;
    world.refuse("E2303", operator("ann"), large("new"));
    add(&mut world, "ann", large("000"));
}

#[test]
fn memory_needs_feature_level_5() {
    let mut world = World::born();
    world.raise_level(4);
    assert!(world.run(operator("root"), note("", "", "x")).reply.is_err());
    assert!(world.state.iter().all(|(key, _)| key[0] < 0xF0));
}

#[test]
fn items_keep_their_lifetimes_through_a_jump_of_log_time_and_its_reset() {
    let mut world = cluster();
    let lasting = |days| Remember {
        ttl_ms: days * limits::DAY,
        ..note("", "", "text")
    };
    let began = world.at;
    let short = add(&mut world, "ann", lasting(3));
    let long = add(&mut world, "ann", lasting(5));
    crate::time_jumps::jump(&mut world, 4 * limits::DAY);
    let new = add(&mut world, "ann", lasting(2));
    world.accept(Actor::System, Sweep {});
    crate::time_jumps::reset(&mut world, 4 * limits::DAY);
    for (id, days) in [(short, 3), (long, 5), (new, 2)] {
        let item = palyra_state::tables::MEMORY_ITEMS.get(&world.state, id).unwrap();
        assert_eq!(item.expires_at, began + days * limits::DAY);
    }
}
