//! An authority that ended while its replica was off.
//!
//! The cluster renews authorities through its log. That takes a leader, a leader takes replicas that talk to each
//! other, and they talk with certificates that their authorities issue: a cluster that was off for longer than these
//! live could never begin. So a replica signs its ended authority anew, with the root's key in its own state.
//!
//! Invariants: the authority keeps its key and its name; what is signed here is in memory only, and the log has a new
//! authority soon after there is a leader.

use std::sync::Arc;

use palyra_pki::{Authority, KeyPair, Keyring, Purpose, Root, layout};
use palyra_replica::View;
use palyra_state::{ca, vault};
use palyra_storage::{Options, RocksEngine};

use crate::config::Config;
use crate::exit::Failure;
use crate::files::ReplicaFiles;
use crate::startup;

/// Replaces the certificates of an authority that is over. One whose replica has no state yet stays as it is.
pub(crate) fn sign_anew(config: &Config, files: &mut ReplicaFiles) -> Result<(), Failure> {
    let now = palyra_platform::wall_ms();
    let ended = files.authority.not_after_ms();
    let db = config.replica.data_dir.join(layout::DB);
    if now < ended || !db.join("CURRENT").exists() {
        return Ok(());
    }
    let mut keks = files.keks.ring();
    let roots = {
        let engine = RocksEngine::open(&db, Options::default()).map_err(startup::engine_failure)?;
        let view = View::of(&engine).map_err(|error| startup::open_failure(&error))?;
        keks.add_predecessors(&vault::keks(&view).predecessors);
        ca::trusted_roots(&view)
    };
    let own = roots
        .iter()
        .map(|root| signed_by(root, &keks, config, files, now));
    let own = own.collect::<anyhow::Result<Vec<_>>>()?;
    if let Some(first) = own.first() {
        let key = Arc::clone(files.authority.key());
        files.authority = Authority::new(first.clone(), key).map_err(anyhow::Error::from)?;
        files.own = own;
        tracing::warn!(
            ended_ms = ended,
            "the authority has ended, and is signed anew until the cluster renews it; is the clock right?"
        );
    }
    Ok(())
}

fn signed_by(
    root: &ca::Root,
    keks: &Keyring,
    config: &Config,
    files: &ReplicaFiles,
    now: u64,
) -> anyhow::Result<Vec<u8>> {
    let context = layout::root_context(&config.replica.cluster_id);
    let key = keks.open(Purpose::RootKey, &context, &root.key_sealed)?;
    let root = Root::open(root.der.to_vec(), KeyPair::from_pkcs8(&key)?)?;
    let signed = root.extend_authority(files.authority.der(), now, &mut palyra_platform::fill_random)?;
    Ok(signed.der)
}
