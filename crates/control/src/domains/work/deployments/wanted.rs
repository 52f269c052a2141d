//! [`Wanted`]: a revision with its bundle, the configuration that it gives each node, and whether a node reports it.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use palyra_bundle::{Config, Report, Rules};
use palyra_state::bundles::{self, Content};
use palyra_state::deployments::{Pinned, Revision};
use palyra_state::{Id, Read, identity, vault};

use crate::domains::work::rollouts::bundles::Reported;
use crate::domains::work::rollouts::selection::{Matcher, trusted_name};

/// A revision with its bundle. It never changes.
pub(crate) struct Wanted {
    pub(super) revision: Revision,
    /// Empty if the bundle was removed, which it can be once the revision is stopped.
    pub(super) content: Content,
    rules: Rules,
    pub(super) matcher: Matcher,
    /// The digest that a node with this version reports; `None` if the bundle was removed.
    digest: Option<String>,
    /// The names of the revoked or removed machines that have an override. Read on first use.
    orphans: OnceLock<BTreeSet<String>>,
}

impl Wanted {
    pub(super) fn new(view: &dyn Read, revision: Revision) -> Wanted {
        let spec = &revision.spec;
        let content = bundles::bundle(view, &spec.bundle, &spec.version).map(|bundle| bundle.content);
        let digest = content
            .as_ref()
            .map(|content| Report::short_digest(&content.manifest.to_string()).to_owned());
        let content = content.unwrap_or_default();
        Wanted {
            digest,
            orphans: OnceLock::new(),
            rules: Rules::decode(&content.settings),
            matcher: Matcher::new(&spec.selector, spec.teams.as_ref()),
            content,
            revision,
        }
    }

    /// The node's configuration, and the secrets in it.
    ///
    /// Errors: what the node lacks, and how to supply it.
    pub(super) fn config(&self, view: &dyn Read, id: Id) -> Result<(Config, Vec<&Pinned>), String> {
        let spec = &self.revision.spec;
        self.check_predecessor(view, id)?;
        let mut pins = Vec::new();
        let needs_labels = !spec.overrides.is_empty() || !self.content.secrets.is_empty();
        let machine = needs_labels.then(|| vault::Recipient::of(view, id));
        let machine = machine.unwrap_or_default();
        let mut config = Config {
            settings: spec.settings_of(id, &machine.labels),
            ..Config::default()
        };
        if let Some(name) = self.rules.missing(&config.settings) {
            return Err(format!(
                "no value of the setting {name} applies; run `palyra deployment set NAME --set {name}=VALUE`"
            ));
        }
        for credential in &self.content.secrets {
            // The present scope must allow it too, so that an admin's change takes effect at once.
            let pin = self.revision.secrets.iter().find(|pin| {
                pin.scope.credential == *credential
                    && pin.scope.reaches(&machine)
                    && vault::may_hold(view, (&pin.name, pin.serial), &spec.bundle, &machine).is_some()
            });
            let pin = pin.ok_or_else(|| {
                format!(
                    "no secret for the credential {credential} matches the operator labels; an admin labels the \
                     node, or runs `palyra secret set NAME --bundle {} --credential {credential} --label NAME=VALUE{}`",
                    spec.bundle,
                    spec.teams.as_ref().map_or("", |_| " --team TEAM")
                )
            })?;
            let name = &pin.name;
            let version = pin.version;
            let source = palyra_bundle::source(name, pin.serial, pin.set_at);
            let is_live = vault::secret(view, name).is_some_and(|secret| {
                secret
                    .version(version)
                    .is_some_and(|stored| stored.destroyed_at == 0)
            });
            if !is_live && !self.reported(view, id).report.secrets.contains(&source) {
                return Err(format!(
                    "version {version} of the secret {name} is destroyed; an admin sets a new one"
                ));
            }
            config.secrets.insert(credential.clone(), source);
            pins.push(pin);
        }
        Ok((config, pins))
    }

    /// The machines that have an override, and are revoked or removed without a successor.
    fn orphans<'a>(&'a self, view: &'a dyn Read) -> impl Iterator<Item = Id> + 'a {
        let overridden = self
            .revision
            .spec
            .overrides
            .iter()
            .filter_map(|layer| layer.device_id);
        overridden.filter(move |id| trusted_name(view.whole(), *id).is_none())
    }

    /// A warning about the overrides that name no machine.
    pub(super) fn orphan_warning(&self, view: &dyn Read) -> Option<String> {
        let mut orphans = self.orphans(view);
        let first = orphans.next()?;
        let (name, next) = match identity::device_name(view, first) {
            Some(name) => (
                name,
                format!("run `palyra node replace {first} NEW`, or remove it"),
            ),
            None => (first.to_string(), "remove it".to_owned()),
        };
        let others = match orphans.count() {
            0 => String::new(),
            count => format!(", like {count} more"),
        };
        Some(format!(
            "the override for {name} names no trusted machine{others}; {next}"
        ))
    }

    /// Refuses a node that has got the name of a machine with an override, and not that override. It would otherwise
    /// start with the values of other machines, such as its neighbour's number.
    fn check_predecessor(&self, view: &dyn Read, id: Id) -> Result<(), String> {
        let names = self.orphans.get_or_init(|| {
            let orphans = self.orphans(view);
            orphans
                .filter_map(|id| identity::device_name(view.whole(), id))
                .collect()
        });
        if names.is_empty() {
            return Ok(());
        }
        let Some(name) = trusted_name(view, id).filter(|name| names.contains(name)) else {
            return Ok(());
        };
        let mut overrides = self.revision.spec.overrides.iter();
        if overrides.any(|layer| layer.device_id == Some(id)) {
            return Ok(());
        }
        let mut orphans = self.orphans(view);
        let earlier = orphans.find(|id| identity::device_name(view.whole(), *id).as_ref() == Some(&name));
        earlier.map_or(Ok(()), |earlier| {
            Err(format!(
                "the override for {name} belongs to an earlier machine of that name; run `palyra node replace \
                 {earlier} {name}`, or apply the deployment's file again"
            ))
        })
    }

    pub(super) fn reported(&self, view: &dyn Read, id: Id) -> Reported {
        Reported::of(view, id, &self.revision.spec.bundle)
    }

    /// Whether a node reports this revision, with the configuration that has the digest `config`.
    pub(super) fn matches(&self, reported: &Reported, config: &str) -> bool {
        self.has_version(reported)
            && !self.has_other_manifest(reported)
            && reported.report.config == config
            && !reported.report.is_altered
    }

    fn has_version(&self, reported: &Reported) -> bool {
        reported.version == self.revision.spec.version.parse().ok()
    }

    fn has_other_manifest(&self, reported: &Reported) -> bool {
        let digest = &reported.report.digest;
        !digest.is_empty() && self.digest.as_ref().is_some_and(|wanted| wanted != digest)
    }

    /// If a node has other files under this version number, returns that cause with the remedy.
    pub(super) fn version_clash(&self, reported: &Reported) -> Option<String> {
        if !self.has_version(reported) || !self.has_other_manifest(reported) {
            return None;
        }
        let version = &self.revision.spec.version;
        Some(format!(
            "the machine has other files under the version number {version}; pack a new version, and deploy that"
        ))
    }
}
