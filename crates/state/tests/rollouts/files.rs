//! Tests the files of jobs and rollouts: the declaration, who may upload, and when the references end.

use palyra_state::access::Role;
use palyra_state::blobs::{self, Holder, Sweep};
use palyra_state::dispatch::{self, Dispatch, Outcome, Submit};
use palyra_state::files::{self, File, KEPT_FOR};
use palyra_state::limits::{DAY, FEATURE_LEVEL};
use palyra_state::rollouts::{self, Pace, Report};
use palyra_state::{Actor, Command, Id, approvals, tables};

use super::Fleet;
use crate::kit::blobs::{digest, remove, upload as put};
use crate::kit::files::{declared, file, outputs, register, upload};
use crate::kit::{World, commands, operator, rollouts as kit};

/// Three nodes, of which the first two declare files for `pay`. The operator `root` has uploaded `cat`.
fn fleet() -> Fleet {
    let mut fleet = Fleet::of(3);
    for name in ["n0", "n1"] {
        let (node, register) = (
            fleet.world.node(name),
            register(&mut fleet.world, name, declared()),
        );
        fleet.world.accept(node, register);
    }
    fleet.world.accept(operator("root"), put("root", "cat", 10));
    fleet
}

fn photo() -> File {
    file("photo", "cat", 10)
}

fn submit(world: &mut World, node: &str, files: &[File]) -> Submit {
    Submit {
        files: files.to_vec(),
        ..commands::submit(world, &format!("job-{}", world.index), node, "pay")
    }
}

fn open_job(world: &mut World) -> Dispatch {
    let submit = submit(world, "n0", &[photo()]);
    world.accept(operator("root"), submit.clone());
    dispatch::dispatch(&world.state, submit.dispatch_id).unwrap()
}

fn report(job: &Dispatch, outcome: Outcome, files: &[File]) -> rollouts::NodeResult {
    let mut result = kit::result(job, outcome);
    result.complete.outputs = outputs(files);
    result
}

fn has(world: &World, content: &str) -> bool {
    blobs::blob(&world.state, digest(content)).is_some()
}

fn pass(world: &mut World, ms: u64) {
    world.advance(ms);
    world.accept(Actor::System, Sweep {});
}

#[test]
fn job_is_accepted_only_with_the_declared_files_that_its_owner_uploaded() {
    let mut world = fleet().world;
    world.accept(operator("root"), commands::add_operator("bob", Role::Operator));
    for (code, who, node, files) in [
        ("E2580", "root", "n0", vec![photo(), file("other", "cat", 10)]),
        ("E2581", "root", "n0", vec![file("mask", "cat", 10)]),
        ("E2582", "root", "n0", vec![file("photo", "cat", 101)]),
        ("E2583", "root", "n2", vec![photo()]),
        ("E2500", "root", "n0", vec![file("photo", "dog", 10)]),
        ("E2500", "bob", "n0", vec![photo()]),
    ] {
        let submit = submit(&mut world, node, &files);
        world.refuse(code, operator(who), submit);
    }
    let too_low = vec![file("photo", "cat", 9)];
    for files in [too_low, vec![photo(), photo()], vec![file("../x", "cat", 10)]] {
        let submit = submit(&mut world, "n0", &files);
        let refusal = world.run(operator("root"), submit).reply.unwrap_err();
        assert_eq!(refusal.kind(), palyra_state::Code::FieldInvalid);
    }
    open_job(&mut world);
}

#[test]
fn files_need_feature_level_5() {
    let mut world = World::born();
    let job = Dispatch::default();
    let commands: [Command; 3] = [
        register(&mut world, "n0", declared()).into(),
        submit(&mut world, "n0", &[photo()]).into(),
        report(&job, Outcome::Succeeded, &[]).complete.into(),
    ];
    assert_eq!(commands.map(|it| it.feature_level()), [5; 3]);
}

#[test]
fn node_uploads_only_the_declared_outputs_of_its_own_open_job() {
    let mut world = fleet().world;
    let (job, own, other) = (open_job(&mut world), world.node("n0"), world.node("n1"));
    let echo = commands::submit(&mut world, "echo", "n0", "echo");
    world.accept(operator("root"), echo.clone());
    world.refuse("E2502", own.clone(), upload(echo.dispatch_id, "small", 5));
    world.refuse("E2502", other, upload(job.id, "small", 5));
    world.refuse("E2502", own.clone(), upload(job.id, "large", 101));
    world.accept(own.clone(), upload(job.id, "small", 5));
    world.accept(own.clone(), upload(job.id, "small", 5));
    world.refuse("E2502", own.clone(), upload(job.id, "second", 5));
    let thumb = file("thumb", "small", 5);
    world.accept(
        own.clone(),
        report(&job, Outcome::Succeeded, std::slice::from_ref(&thumb)).complete,
    );
    world.refuse("E2502", own, upload(job.id, "small", 5));
    assert_eq!(
        files::of_job(&world.state, job.id).unwrap().outputs.files,
        [thumb]
    );

    pass(&mut world, KEPT_FOR - DAY);
    assert!(
        has(&world, "cat") && has(&world, "small"),
        "the job outlasts the upload"
    );
    pass(&mut world, DAY);
    assert!(!has(&world, "cat") && !has(&world, "small"));
}

fn finish_with_output(world: &mut World, job: &Dispatch, content: &str) {
    let node = world.node("n0");
    world.accept(node.clone(), upload(job.id, content, 5));
    let result = report(job, Outcome::Succeeded, &[file("thumb", content, 5)]);
    world.accept(node, result.complete);
}

#[test]
fn files_keep_their_lifetimes_through_a_jump_of_log_time_and_its_reset() {
    let mut world = fleet().world;
    world.raise_level(FEATURE_LEVEL);
    let longer = blobs::SetQuota {
        upload_ttl_ms: 5 * DAY,
        ..Default::default()
    };
    world.accept(operator("root"), longer);
    world.accept(operator("root"), put("root", "cat", 10));
    let began = world.at;
    let earlier = open_job(&mut world);
    finish_with_output(&mut world, &earlier, "earlier");
    crate::time_jumps::jump(&mut world, 2 * DAY);
    world.accept(operator("root"), put("root", "dog", 10));
    let later = open_job(&mut world);
    finish_with_output(&mut world, &later, "later");
    crate::time_jumps::reset(&mut world, 2 * DAY);

    let uploads = Holder::Upload("root".to_owned());
    for (holder, content, lifetime) in [
        (uploads.clone(), "cat", 5 * DAY),
        (uploads, "dog", 5 * DAY),
        (Holder::Job(earlier.id), "earlier", KEPT_FOR),
        (Holder::Job(later.id), "later", KEPT_FOR),
    ] {
        let reference = blobs::reference(&world.state, &holder, digest(content)).unwrap();
        assert_eq!(reference.expires_at, began + lifetime, "{content}");
    }
    for job in [earlier, later] {
        let listed = files::of_job(&world.state, job.id).unwrap();
        assert_eq!(listed.expires_at, began + KEPT_FOR);
    }
    pass(&mut world, KEPT_FOR - 1);
    assert!(has(&world, "earlier") && has(&world, "later"));
    pass(&mut world, 1);
    assert!(!has(&world, "earlier") && !has(&world, "later"));
}

#[test]
fn result_with_a_foreign_output_keeps_its_outcome_and_gets_no_access() {
    let mut world = fleet().world;
    world.accept(operator("root"), put("root", "secret", 5));
    let (job, node) = (open_job(&mut world), world.node("n0"));
    world.accept(node.clone(), upload(job.id, "unlisted", 5));
    let claimed = [file("thumb", "secret", 5), file("extra", "unlisted", 5)];
    world.accept(node, report(&job, Outcome::Succeeded, &claimed).complete);
    let ended = dispatch::dispatch(&world.state, job.id).unwrap();
    let outputs = files::of_job(&world.state, job.id).unwrap().outputs;
    assert_eq!(
        (ended.state(), outputs.files),
        (dispatch::State::Succeeded, vec![])
    );
    assert!(outputs.error.contains("thumb") && !has(&world, "unlisted"));
    assert_eq!(
        blobs::held_by(&world.state, &Holder::Job(job.id), 9),
        [digest("cat")]
    );
}

fn start(fleet: &mut Fleet) {
    let mut start = kit::start(&mut fleet.world, "pay", Pace::unlimited());
    start.files = vec![photo()];
    fleet.world.accept(operator("root"), start);
    fleet.lead();
}

#[test]
fn rollout_shares_its_inputs_and_its_files_end_with_a_retry_or_its_record() {
    let mut fleet = fleet();
    start(&mut fleet);
    assert_eq!(fleet.states(), "running running skipped:wrong_files");
    assert_eq!(
        blobs::blob(&fleet.world.state, digest("cat")).unwrap().references,
        2
    );
    let declared = files::allowance(
        &register(&mut fleet.world, "n0", declared()).capabilities[1],
        &[photo()],
    );
    assert!(declared > 0 && fleet.job(0).run_timeout_ms > declared);
    for (number, outcome) in [(0, Outcome::Succeeded), (1, Outcome::Rejected)] {
        let (job, content) = (fleet.job(number), format!("thumb {number}"));
        let node = fleet.world.node(&format!("n{number}"));
        fleet.world.accept(node, upload(job.id, &content, 5));
        let results = vec![report(&job, outcome, &[file("thumb", &content, 5)])];
        fleet.world.accept(Actor::System, Report { results });
    }
    let rollout_id = fleet.it().id;
    let (_, first) = files::of_target(&fleet.world.state, rollout_id, fleet.device(0)).unwrap();
    assert_eq!(files::inputs(&fleet.world.state, &first), [photo()]);
    pass(&mut fleet.world, 2 * DAY);
    assert!(has(&fleet.world, "thumb 1"));
    fleet.tell("retry");
    assert!(has(&fleet.world, "cat") && has(&fleet.world, "thumb 0") && !has(&fleet.world, "thumb 1"));
    fleet.finish(&[1], Outcome::Failed);
    fleet.world.accept(Actor::System, rollouts::Prune { rollout_id });
    assert_eq!(blobs::totals(&fleet.world.state).references, 0);
    assert_eq!(tables::JOB_FILES.list(&fleet.world.state, (), 1), []);
}

#[test]
fn entry_reads_a_bounded_number_of_the_references_to_one_blob() {
    let mut world = fleet().world;
    world.checked = false;
    world.accept(operator("root"), commands::add_operator("bob", Role::Operator));
    for _ in 0..blobs::SEARCHED {
        let (job, node) = (open_job(&mut world), world.node("n0"));
        world.accept(node, report(&job, Outcome::Failed, &[]).complete);
        world.advance(1_000);
    }
    world.accept(operator("bob"), put("bob", "cat", 10));
    let mut last = submit(&mut world, "n0", &[photo()]);
    last.dispatch_id = Id::from_bytes([0xFF; 16]);
    world.accept(operator("bob"), last.clone());
    world.accept(operator("bob"), remove("cat", false));
    assert!(blobs::may_see(
        &world.state,
        &crate::kit::blobs::person("bob"),
        digest("cat")
    ));
    assert!(!blobs::may_hold(
        &world.state,
        &crate::kit::blobs::person("bob"),
        digest("cat")
    ));

    // A purge goes batch by batch, and stops before the one with the unfinished job.
    for _ in 0..blobs::SEARCHED / blobs::BATCH {
        world.accept(operator("root"), remove("cat", true));
    }
    world.refuse("E2505", operator("root"), remove("cat", true));
    assert!(blobs::reference(&world.state, &Holder::Job(last.dispatch_id), digest("cat")).is_some());
}

#[test]
fn approver_of_a_rollout_sees_the_digests_of_its_files() {
    let mut fleet = fleet().guarded(1);
    start(&mut fleet);
    let approval = approvals::approval(&fleet.world.state, fleet.it().approval_id.unwrap()).unwrap();
    let scope = approval.rollout.unwrap();
    let terms = scope.terms(&fleet.world.state, fleet.it().id);
    assert!(terms.contains(&("files", format!("photo (10 bytes, sha256 {})", digest("cat")))));
    let without = approvals::RolloutScope {
        files: Vec::new(),
        ..(*scope).clone()
    };
    assert_ne!(scope.digest(), without.digest());
}

#[test]
fn valid_file_name_is_one_plain_path_component() {
    let pieces = [
        "a", "Z", "7", ".", "..", "/", "\\", ":", " ", "-", "\0", "é", "@", "nul", "COM1",
    ];
    let (mut seed, mut valid) = (7u64, 0);
    for _ in 0..20_000 {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let piece = |at: u64| pieces[(seed >> (16 + 8 * at)) as usize % pieces.len()];
        let name: String = (0..seed >> 62).map(piece).collect();
        if files::is_name(&name) {
            valid += 1;
            assert_eq!(std::path::Path::new(&name).file_name(), Some(name.as_ref()));
            assert!(!name.contains(['\\', ':', '\0', '@', ' ']) && !name.starts_with(['.', '-']));
            assert!(
                !["nul", "COM1"].contains(&name.split('.').next().unwrap()),
                "{name}"
            );
        }
    }
    assert!(valid > 100 && files::is_name("Report.v2.pdf") && files::is_name("common"));
}
