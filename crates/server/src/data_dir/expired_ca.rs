//! Lets a replica start although its intermediate CA is not valid, and extends an expired root CA.
//!
//! The cluster normally renews its CAs through its log. That needs a leader, and an election needs valid certificates
//! from those CAs, so a cluster that was down for longer than their lifetime could never start. The replica therefore
//! signs its CA again, with the root key from its own state. It does the same for a CA that a wrong clock signed for
//! the future, once a person has confirmed the clock.
//!
//! The CA keeps its key and name. The new certificate exists only in memory; the log installs a new CA soon after a
//! leader is elected. A root's expiry is its owner's decision, so only [`extend_roots`] overrides it. That command
//! writes the replica's file of roots, from which the replica later proposes the new certificate.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use nix::unistd::{geteuid, setgid, setuid};
use palyra_pki::ca::describe;
use palyra_pki::moment::date;
use palyra_pki::{Authority, KeyPair, Keyring, Purpose, Root, layout};
use palyra_platform::{fill_random, wall_ms};
use palyra_replica::View;
use palyra_state::{Read, ca, vault};
use palyra_storage::{Options, RocksEngine};

use crate::base::config::Config;
use crate::base::exit::{Code, Failure, engine_failure, open_failure};
use crate::data_dir::files::{self, DataDirLock, ReplicaFiles};
use crate::data_dir::time_confirmation::Confirmation;

/// Re-signs the replica's intermediate CA if it is not valid now. Does nothing if the replica has no state yet.
pub(crate) fn renew_if_invalid(config: &Config, files: &mut ReplicaFiles) -> Result<(), Failure> {
    let dir = &config.replica.data_dir;
    let now = wall_ms();
    let own = describe(files.authority.der()).map_err(anyhow::Error::from)?;
    let is_confirmed = || Confirmation::read(dir).is_some_and(|confirmation| confirmation.covers(now));
    let is_invalid = now >= own.not_after_ms || (now < own.not_before_ms && is_confirmed());
    if !is_invalid || !dir.join(layout::DB).join("CURRENT").exists() {
        return Ok(());
    }
    let mut roots = trusted_roots(config, files)?;
    let signing_end = roots.first().map_or(u64::MAX, Root::not_after_ms);
    if now >= signing_end {
        let message = format!(
            "the root CA expired on {}, and this machine's clock shows {}; if the clock is right, run: palyrad \
             extend-root --data-dir {}",
            date(signing_end),
            date(now),
            dir.display()
        );
        return Err(Failure::new(Code::RootExpired, message));
    }
    roots.retain(|root| now < root.not_after_ms());
    let mut own = Vec::new();
    for root in &roots {
        let signed = root.extend_authority(files.authority.der(), now, &mut fill_random);
        own.push(signed.map_err(anyhow::Error::from)?.der);
    }
    if let Some(first) = own.first() {
        let key = Arc::clone(files.authority.key());
        files.authority = Authority::new(first.clone(), key).map_err(anyhow::Error::from)?;
        files.own = own;
        tracing::warn!("the intermediate CA is not valid now, and was re-signed until the cluster renews it");
    }
    Ok(())
}

/// Runs `palyrad extend-root` on the data directory of a stopped replica.
pub(crate) fn extend_roots(dir: &Path) -> Result<(), Failure> {
    files::refuse_foreign(dir)?;
    become_owner(dir).with_context(|| format!("cannot act as the owner of {}", dir.display()))?;
    let _lock = DataDirLock::take(dir)?;
    let config = Config::load(&dir.join(layout::CONFIG))?;
    let now = wall_ms();
    let roots = trusted_roots(&config, &ReplicaFiles::load(&config)?)?;
    if let Some(end) = roots
        .iter()
        .map(Root::not_after_ms)
        .min()
        .filter(|end| now < *end)
    {
        println!(
            "the root CA is valid until {}; nothing was changed. To replace it: palyra ca rotate root begin",
            date(end)
        );
        return Ok(());
    }
    let mut certificates = Vec::new();
    for root in roots {
        let root = extended_if_expired(root, now)?;
        println!("root CA  valid until {}", date(root.not_after_ms()));
        certificates.push(root.der().to_vec());
    }
    let text = layout::certificates_to_pem(&certificates);
    files::replace(&dir.join(layout::ROOT_CERT), text.as_bytes(), 0o644)?;
    println!(
        "next     remove any pin of the feature level, start this replica, and do the same on the others\n\
         then     replace the root within that time: palyra ca rotate root begin"
    );
    Ok(())
}

/// Gives up root's rights for those of the directory's owner, who controls the `kek.command` and the links in it.
fn become_owner(dir: &Path) -> std::io::Result<()> {
    let owner = dir.metadata()?;
    if !geteuid().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    println!(
        "user     {}, who owns the directory and must be able to read its files",
        owner.uid()
    );
    #[cfg(target_os = "linux")]
    match nix::unistd::User::from_uid(owner.uid().into())? {
        Some(user) => nix::unistd::initgroups(&std::ffi::CString::new(user.name)?, user.gid)?,
        None => nix::unistd::setgroups(&[])?,
    }
    setgid(owner.gid().into())?;
    Ok(setuid(owner.uid().into())?)
}

/// Returns the root, with a new certificate if its own has expired.
pub(crate) fn extended_if_expired(root: Root, now: u64) -> anyhow::Result<Root> {
    if now < root.not_after_ms() {
        return Ok(root);
    }
    Ok(root.extended(now, &mut fill_random)?)
}

/// Opens the state's trusted roots, the signing one first. The replica's file may have a later certificate for one.
fn trusted_roots(config: &Config, files: &ReplicaFiles) -> Result<Vec<Root>, Failure> {
    // Read-only, because a command that root runs must leave no files of root's in the database.
    let db = config.replica.data_dir.join(layout::DB);
    let engine = RocksEngine::open_read_only(&db, Options::default()).map_err(engine_failure)?;
    let view = View::of(&engine).map_err(|error| open_failure(&error))?;
    let mut roots = Vec::new();
    for mut record in ca::trusted_roots(&view) {
        let on_disk = files.trust.roots().iter().map(|der| der.as_ref());
        if let Some(later) = palyra_pki::ca::extension_of(&record.der, on_disk) {
            record.der = later.to_vec().into();
        }
        roots.push(open_root(
            &view,
            &record,
            &files.keks.ring(),
            &config.replica.cluster_id,
        )?);
    }
    Ok(roots)
}

/// Unseals a root's key. `cluster_id` is the id with which the cluster was bootstrapped.
pub(crate) fn open_root(
    view: &dyn Read,
    record: &ca::Root,
    keks: &Keyring,
    cluster_id: &str,
) -> anyhow::Result<Root> {
    let mut keks = keks.clone();
    keks.add_predecessors(&vault::keks(view).predecessors);
    let key = keks.open(
        Purpose::RootKey,
        &layout::root_context(cluster_id),
        &record.key_sealed,
    )?;
    Ok(Root::open(record.der.to_vec(), KeyPair::from_pkcs8(&key)?)?)
}
