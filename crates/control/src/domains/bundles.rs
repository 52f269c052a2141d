//! The calls of the catalog of bundles: push, list, get and remove.
//!
//! Invariant: everything in a version's record was read from its head, whose signatures this replica has checked. The
//! replica does not open the archives, and does not know which keys the machines trust.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use palyra_bundle::{HEAD_MAX, Head, Version};
use palyra_platform as platform;
use palyra_proto::bundle::v1 as wire;
use palyra_proto::common::v1::PageInfo;
use palyra_state::blobs::Holder;
use palyra_state::bundles::{self, Bundle, Content, Part, Push, Remove};
use palyra_state::{Code, Digest, Id, Read, Reject, Reply, tables};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::page_size;
use crate::base::teams;
use crate::control::Control;
use crate::domains::blobs::access::parse_digest;
use crate::domains::work::rollouts::selection::trusted_name;

/// The most different versions that a list counts besides those in the catalog. Nodes can report any text.
const UNLISTED_MAX: usize = 2_000;

/// The number of nodes by name and version.
type Counts = BTreeMap<String, BTreeMap<String, u32>>;

fn parse_name(typed: &str) -> Result<String, Error> {
    let name = typed.trim().to_ascii_lowercase();
    palyra_bundle::check_name(&name).map_err(|why| Error::invalid("name", why, "run `palyra bundle ls`"))?;
    Ok(name)
}

fn version_of(it: &Bundle) -> Option<Version> {
    it.content.version.parse().ok()
}

/// Finds a version in any spelling, such as `v1.4` for `1.4.0`. Without a version, finds the highest release.
pub(crate) fn find(view: &dyn Read, name: &str, version: &str) -> Result<Bundle, Error> {
    let (name, version) = (parse_name(name)?, version.trim());
    let all = bundles::versions(view, &name).into_iter();
    let (found, wanted) = if version.is_empty() || version.eq_ignore_ascii_case("latest") {
        let wanted = match all.len() {
            0 => name,
            _ => format!("{name} that is not a pre-release"),
        };
        let releases = all.filter(|it| version_of(it).is_some_and(|it| !it.is_pre_release()));
        (releases.max_by_key(version_of), wanted)
    } else {
        let invalid = |why: String| Error::invalid("version", why, format!("run `palyra bundle ls {name}`"));
        let parsed = Some(version.parse().map_err(invalid)?);
        let found = all.into_iter().find(|it| version_of(it) == parsed);
        (found, format!("{name}@{version}"))
    };
    Ok(found.ok_or_else(|| Reject::new(Code::NoSuchBundle, [&wanted]))?)
}

/// Decodes a head and checks its signatures.
fn content_of(bytes: &[u8], digest: Digest) -> Result<Content, Error> {
    let invalid = |error: palyra_bundle::Error| Error::invalid("head", error.message, error.next);
    let head = Head::decode(bytes).map_err(invalid)?;
    let (manifest, signers) = (head.manifest(), head.signers().map_err(invalid)?);
    let mut archives = Vec::new();
    for archive in &manifest.archives {
        archives.push(Part {
            platform: archive.platform.clone(),
            digest: parse_digest(&archive.digest)?,
            size: archive.size,
        });
    }
    Ok(Content {
        name: manifest.name.clone(),
        version: manifest.version.to_string(),
        manifest: parse_digest(&head.manifest_digest())?,
        head: Part {
            platform: String::new(),
            digest,
            size: bytes.len() as u64,
        },
        archives,
        capabilities: manifest.capability_names(),
        settings: manifest.settings.encode(),
        secrets: Vec::from_iter(manifest.credentials()),
        oldest_agent: manifest.oldest_agent().unwrap_or_default().to_owned(),
        signers: signers
            .iter()
            .map(palyra_bundle::PublicKey::fingerprint)
            .collect(),
    })
}

fn info(view: &dyn Read, it: Bundle) -> wire::BundleInfo {
    let content = it.content;
    let (digest, size) = (content.head.digest, content.head.size);
    let input = content.install_input();
    let archives = content.archives.into_iter().map(|part| wire::ArchiveInfo {
        platform: part.platform,
        digest: part.digest.to_string(),
        size: part.size,
    });
    wire::BundleInfo {
        owner: bundles::owner(view, &content.name).unwrap_or_default(),
        teams: teams::names(bundles::teams(view, &content.name).as_ref()),
        name: content.name,
        version: content.version,
        manifest_digest: content.manifest.to_string(),
        head_digest: digest.to_string(),
        head_size: size,
        archives: archives.collect(),
        capabilities: content.capabilities,
        signers: content.signers,
        pushed_by: it.pushed_by,
        pushed_by_token: it.token,
        pushed_at_ms: it.pushed_at,
        nodes: 0,
        install_input: input.into(),
        settings: palyra_bundle::Rules::decode(&content.settings)
            .0
            .into_keys()
            .collect(),
        secrets: content.secrets,
    }
}

/// Counts the trusted nodes that report each version of the wanted names.
fn count_nodes(view: &dyn Read, is_wanted: &dyn Fn(&str) -> bool) -> Counts {
    let (mut counts, mut unlisted) = (Counts::new(), 0);
    tables::FACTS.visit(view, (), None, &mut |key, value| {
        let facts = tables::FACTS.decode(value);
        let mut reported = facts.bundles().filter(|(name, _)| is_wanted(name)).peekable();
        if reported.peek().is_none()
            || Id::from_slice(key)
                .and_then(|id| trusted_name(view, id))
                .is_none()
        {
            return ControlFlow::Continue(());
        }
        for (name, version) in reported {
            let is_new = !counts.get(name).is_some_and(|seen| seen.contains_key(version));
            if is_new && bundles::bundle(view, name, version).is_none() {
                unlisted += 1;
                if unlisted > UNLISTED_MAX {
                    continue;
                }
            }
            let of_name = counts.entry(name.to_owned()).or_default();
            *of_name.entry(version.to_owned()).or_default() += 1;
        }
        ControlFlow::Continue(())
    });
    counts
}

/// Lists whole names after `after` until the page has `limit` versions. Returns the cursor of the next page too.
fn list(view: &dyn Read, only: &str, after: &str, limit: usize) -> (Vec<wire::BundleInfo>, String) {
    let is_wanted = |name: &str| name > after && (only.is_empty() || name == only);
    let mut counts = count_nodes(view, &is_wanted);
    let mut names = BTreeSet::from_iter(counts.keys().cloned());
    names.extend(bundles::names(view).into_iter().filter(|name| is_wanted(name)));
    let mut page: Vec<wire::BundleInfo> = Vec::new();
    for name in names {
        if let Some(last) = page.last().filter(|_| page.len() >= limit) {
            let next = last.name.clone();
            return (page, next);
        }
        let mut nodes = counts.remove(&name).unwrap_or_default();
        let first = page.len();
        page.extend(
            bundles::versions(view, &name)
                .into_iter()
                .map(|it| wire::BundleInfo {
                    nodes: nodes.remove(&it.content.version).unwrap_or(0),
                    ..info(view, it)
                }),
        );
        page.extend(nodes.into_iter().map(|(version, nodes)| wire::BundleInfo {
            name: name.clone(),
            version,
            nodes,
            ..wire::BundleInfo::default()
        }));
        page[first..].sort_by_cached_key(|it| std::cmp::Reverse(it.version.parse::<Version>().ok()));
    }
    (page, String::new())
}

impl Control {
    /// Reads and checks a head that the caller has uploaded.
    async fn read_head(&self, caller: &Caller, digest: &str) -> Result<Content, Error> {
        let (holder, digest): (Holder, _) = Control::parse_blob(caller, digest, None)?;
        if self.own_upload(caller, &holder, digest).await?.size > HEAD_MAX {
            let cause = format!("it has more than {HEAD_MAX} bytes, so it is not the head of a bundle");
            return Err(Error::invalid("head", cause, "use `palyra bundle push FILE`"));
        }
        let store = self.blob_store();
        let read = platform::blocking(move || {
            let bytes = store.and_then(|store| store.read(&digest.to_bytes()));
            // A majority has the blob, so the client finds a good copy at another replica.
            let bytes = bytes.filter(|bytes| palyra_bundle::digest(bytes) == digest.to_string());
            content_of(&bytes.ok_or(Error::Unavailable { leader_hint: None })?, digest)
        });
        read.await
    }

    /// Adds a version to the catalog, or further signatures to a version.
    pub async fn push_bundle(
        &self,
        caller: &Caller,
        request: wire::PushBundleRequest,
    ) -> Result<wire::BundleChange, Error> {
        let command = Push {
            content: self.read_head(caller, &request.head_digest).await?,
            owner: request.owner.trim().to_owned(),
            teams: teams::parse(&request.teams)?,
        };
        let (new, view) = (command.content.clone(), self.replica().view());
        bundles::check_push(&view, &caller.actor(), &command)
            .map_err(|it| self.refused(&caller.actor(), it))?;
        let known = find(&view, &new.name, &new.version).ok();
        // Apply compares the text of versions, but to a machine `1.4` and `1.4.0` are the same.
        if let Some(old) = known.as_ref().filter(|old| old.content.version != new.version) {
            return Err(Reject::new(Code::BundleDiffers, [&old.content.label(), &old.pusher()]).into());
        }
        if request.dry_run {
            return Ok(wire::BundleChange {
                bundle: known.map(|it| info(&view, it)),
                ..wire::BundleChange::default()
            });
        }
        drop(view);
        let request_id = self.request_id(&request.request_id)?;
        let written = self.write(request_id, caller.actor(), command).await?;
        let stored = |state: &dyn Read| Some(info(state, bundles::bundle(state, &new.name, &new.version)?));
        Ok(wire::BundleChange {
            bundle: self.replica().look(stored),
            changed: matches!(written.reply, Reply::Counted(changes) if changes.count > 0),
            write: Some(written.info),
        })
    }

    /// Removes one version from the catalog.
    pub async fn remove_bundle(
        &self,
        caller: &Caller,
        request: wire::RemoveBundleRequest,
    ) -> Result<wire::BundleChange, Error> {
        let (name, typed) = (parse_name(&request.name)?, request.version.trim());
        let next =
            format!("list the versions with `palyra bundle ls {name}`, and name one as {name}@VERSION");
        let version: Version = typed
            .parse()
            .map_err(|why: String| Error::invalid("version", why, next))?;
        let (view, _) = self.read(None).await?;
        // A retried request finds nothing, and gets its first reply from apply.
        let found = find(&view, &name, typed).ok().map(|it| info(&view, it));
        drop(view);
        let bundle = found.unwrap_or_else(|| wire::BundleInfo {
            name: name.clone(),
            version: version.into(),
            ..wire::BundleInfo::default()
        });
        let (request_id, version) = (self.request_id(&request.request_id)?, bundle.version.clone());
        let written = self
            .write(request_id, caller.actor(), Remove { name, version })
            .await?;
        Ok(wire::BundleChange {
            bundle: Some(bundle),
            changed: true,
            write: Some(written.info),
        })
    }

    /// Returns one version of the catalog.
    pub async fn get_bundle(
        &self,
        _: &Caller,
        request: wire::GetBundleRequest,
    ) -> Result<wire::GetBundleResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        Ok(wire::GetBundleResponse {
            bundle: Some(info(&view, find(&view, &request.name, &request.version)?)),
            read: Some(read),
        })
    }

    /// Lists the versions that the catalog or a node has. It reads the facts of every node, on a blocking thread.
    pub async fn list_bundles(
        &self,
        _: &Caller,
        request: wire::ListBundlesRequest,
    ) -> Result<wire::ListBundlesResponse, Error> {
        let only = match request.name.as_str() {
            "" => String::new(),
            name => parse_name(name)?,
        };
        let (_, read) = self.read(request.read).await?;
        let limit = page_size(request.page.as_ref()).min(bundles::VERSIONS);
        let after = request.page.unwrap_or_default().after;
        let (bundles, next) = self
            .evaluate(move |view, _| list(view, &only, &after, limit))
            .await;
        Ok(wire::ListBundlesResponse {
            bundles,
            page: Some(PageInfo {
                next,
                ..PageInfo::default()
            }),
            read: Some(read),
        })
    }
}
