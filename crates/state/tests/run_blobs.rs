//! Tests of runs whose files are blobs: the feature level, placement, fencing and expiry.

use palyra_state::blobs::{self, CommitBlob, Holder};
use palyra_state::runs::{self, Manifest, ManifestEntry, Outcome, RunState};
use palyra_state::{Digest, limits};

use crate::kit::{self, World, commands, operator};

const SIZE: u64 = limits::ARTIFACT_MAX + 1;

fn digest(name: &str) -> Digest {
    Digest::of(name.as_bytes())
}

fn manifest(name: &str, size: u64) -> Manifest {
    let entry = ManifestEntry {
        path: name.to_owned(),
        digest: digest(name),
        size,
        stored: true,
        executable: false,
    };
    Manifest { entries: vec![entry] }
}

fn commit(name: &str, holder: &Holder) -> CommitBlob {
    CommitBlob {
        digest: digest(name),
        size: SIZE,
        holder: holder.clone(),
    }
}

#[test]
fn large_files_need_an_upload_a_capable_worker_and_a_live_lease_and_then_expire() {
    let (mut world, root) = (World::born(), operator("root"));
    kit::leasing::policy(&mut world, 1);
    kit::leasing::ready(&mut world, "old", &["slots 1"]);
    kit::leasing::grant(&mut world, "run", "lint");
    let run_id = world.id("run");
    let start = |size| runs::StartRun {
        run_id,
        tool: "lint".to_owned(),
        inputs: Some(manifest("input", size)),
        ..runs::StartRun::default()
    };
    world.refuse("E0853", root.clone(), start(SIZE));
    world.raise_level(5);
    world.refuse("E2544", root.clone(), start(SIZE));
    world.accept(root.clone(), commit("input", &Holder::Upload("root".to_owned())));
    world.refuse("E2544", root.clone(), start(SIZE + 1));
    world.accept(root, start(SIZE));
    let run = |world: &World| runs::run(&world.state, run_id).unwrap();
    assert_eq!(run(&world).state(), RunState::Queued);

    let node = kit::leasing::ready(&mut world, "new", &["slots 1", "blobs"]);
    let lease = runs::lease(&world.state, run(&world).lease_id.unwrap()).unwrap();
    assert_eq!(lease.worker_id, world.id("new"));
    world.accept(node.clone(), commands::accept(&lease));
    let finish = |size| runs::Finish {
        lease_id: lease.id,
        fence: lease.fence,
        outcome: Outcome::Succeeded as i32,
        outputs: Some(manifest("output", size)),
        ..runs::Finish::default()
    };
    let holder = Holder::Run(run_id);
    assert!(world.run(node.clone(), finish(SIZE)).reply.is_err());
    world.accept(node.clone(), commit("output", &holder));
    world.accept(node.clone(), commit("unlisted", &holder));
    assert!(world.run(node.clone(), finish(SIZE + 1)).reply.is_err());
    world.accept(node.clone(), finish(SIZE));
    world.refuse("E2502", node.clone(), commit("late", &holder));
    world.accept(node, commands::cleaned(&lease));

    let held = |world: &mut World, after| {
        world.advance(after);
        world.accept(kit::replica(1), blobs::Sweep {});
        ["input", "output", "unlisted"].map(|name| blobs::blob(&world.state, digest(name)).is_some())
    };
    assert_eq!(held(&mut world, 6 * limits::DAY), [true, true, false]);
    assert_eq!(held(&mut world, limits::DAY), [false; 3]);
}
