//! Renews an intermediate CA that expired while its replica was down.
//!
//! The cluster normally renews intermediate CAs through its log. That needs a leader, and an election needs valid
//! certificates from those CAs, so a cluster that was down for longer than their lifetime could never start. The
//! replica therefore signs its expired CA again, with the root key from its own state.
//!
//! The CA keeps its key and name. The new certificate exists only in memory; the log installs a new CA soon after a
//! leader is elected.

use std::sync::Arc;

use palyra_pki::{Authority, KeyPair, Keyring, Purpose, Root, layout};
use palyra_replica::View;
use palyra_state::{ca, vault};
use palyra_storage::{Options, RocksEngine};

use crate::base::config::Config;
use crate::base::exit::{Failure, engine_failure, open_failure};
use crate::data_dir::files::ReplicaFiles;

/// Re-signs the replica's intermediate CA if it has expired. Does nothing if the replica has no state yet.
pub(crate) fn renew_if_expired(config: &Config, files: &mut ReplicaFiles) -> Result<(), Failure> {
    let now = palyra_platform::wall_ms();
    let ended = files.authority.not_after_ms();
    let db = config.replica.data_dir.join(layout::DB);
    if now < ended || !db.join("CURRENT").exists() {
        return Ok(());
    }
    let mut keks = files.keks.ring();
    let roots = {
        let engine = RocksEngine::open(&db, Options::default()).map_err(engine_failure)?;
        let view = View::of(&engine).map_err(|error| open_failure(&error))?;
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
            "the intermediate CA has expired and was re-signed until the cluster renews it; check the clock"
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
