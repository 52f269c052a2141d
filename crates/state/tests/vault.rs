//! Tests which secrets a run receives, re-encryption under a new key, and the vault's limits.

use palyra_state::{Code, Reject, Reply, limits, runs, vault};

use crate::kit::World;
use crate::script::{self, runs_script};

const GIT: &str = "root vault.set_secret name=git hosts=a,b header=k tools=lint";

fn run(world: &mut World, line: &str) -> Result<Reply, Reject> {
    let (actor, command, _) = script::parse(world, line);
    world.run(actor, command).reply
}

fn with_secret() -> World {
    let mut world = World::new();
    for given in ["cluster born", "policy 4", "lax policy", "worker w1 slots 4"] {
        runs_script::given(&mut world, given);
    }
    world.raise_level(limits::FEATURE_LEVEL);
    run(&mut world, GIT).unwrap();
    world
}

#[test]
fn run_receives_an_updated_secret_only_for_the_hosts_that_were_approved() {
    let mut world = with_secret();
    runs_script::given(&mut world, "grant a lint");
    run(
        &mut world,
        "root vault.set_secret name=late hosts=z header=k tools=lint",
    )
    .unwrap();
    for (line, expected) in [
        ("root leases.start_run run=a tool=lint", "git 1 a,b"),
        ("root vault.set_secret name=git version=1", "git 2 a,b"),
        (
            "root vault.set_secret name=git version=2 hosts=b,c plain=yes",
            "git 3 b",
        ),
        ("root vault.set_secret name=git version=3 hosts=c", ""),
        ("root vault.use_version name=git version=1", "git 1 a,b"),
        ("root vault.set_secret name=git version=1 tools=echo", ""),
        ("root vault.use_version name=git version=2", "git 2 a,b"),
        ("root vault.destroy_version name=git version=2", ""),
        ("root vault.remove_secret name=git", ""),
        (GIT, ""),
    ] {
        run(&mut world, line).unwrap();
        let id = world.id("a");
        let mut found = String::new();
        for secret in vault::secrets_of_run(&world.state, &runs::run(&world.state, id).unwrap()) {
            let binding = &secret.live().unwrap().binding;
            assert!(!binding.plain);
            found += &format!("{} {} {}", secret.name, secret.current, binding.hosts.join(","));
        }
        assert_eq!(found, expected, "after {line}");
    }
}

#[test]
fn key_rotation_re_encrypts_all_secrets_except_destroyed_ones() {
    let mut world = with_secret();
    run(&mut world, "root vault.set_secret name=git version=1").unwrap();
    run(&mut world, "root cluster.mint_join_token token=t name=r2").unwrap();
    run(&mut world, "root vault.begin_rekey from=a kek=b").unwrap();
    let (actor, late, _) = script::parse(&mut world, "r1 vault.reseal kek=a");
    run(&mut world, "root vault.destroy_version name=git version=1").unwrap();
    world.accept(actor, late);
    let blobs = vault::sealed(&world.state);
    assert_eq!(blobs.len(), 5, "one of each kind: {blobs:?}");
    assert!(blobs.iter().all(|(_, blob)| blob.starts_with(b"new ")));
    let born = palyra_state::cluster::cluster(&world.state).unwrap();
    assert!(born.root_key_sealed.starts_with(b"new "));
}

#[test]
fn vault_limits_the_versions_per_secret_and_the_secrets_per_tool() {
    let mut world = with_secret();
    let seed = vault::keks(&world.state).seed_sealed;
    for version in 1..=limits::SECRET_VERSIONS {
        run(
            &mut world,
            &format!("root vault.set_secret name=git version={version}"),
        )
        .unwrap();
    }
    let secret = vault::secret(&world.state, "git").unwrap();
    assert_eq!(
        (
            secret.versions[0].number,
            vault::sealed_value(&world.state, &secret, 1)
        ),
        (2, None)
    );
    assert_eq!(vault::keks(&world.state).seed_sealed, seed);
    for other in 1..=limits::SECRETS_PER_TOOL {
        let line = format!("root vault.set_secret name=s{other} hosts=a header=k{other} tools=lint");
        let refused = run(&mut world, &line).err().map(|reject| reject.kind());
        assert_eq!(
            refused,
            (other == limits::SECRETS_PER_TOOL).then_some(Code::TooManySecrets)
        );
    }
}
