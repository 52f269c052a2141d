//! [`Trust`]: the keys that a machine's owner trusts, and the decision whether a [`Head`] has enough signatures.
//!
//! Invariants: a name needs at least one signature; a key counts once, however often it is listed or has signed; an
//! invalid list is refused as a whole, so a typo never lowers a requirement.

mod choices;
mod grants;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::Path;

use serde::Deserialize;
use toml::Spanned;

pub use self::choices::Choices;
use self::grants::{Grants, Need, PathPattern};
use crate::names::is_word;
use crate::{AGENT, Error, Head, KEYS, Manifest, PublicKey, Result, SIGNATURES_MAX, Signature, code};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    #[serde(default)]
    key: Vec<Entry>,
    #[serde(default)]
    signatures: BTreeMap<String, Spanned<usize>>,
    machine: Option<Choices>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    public_key: Spanned<String>,
    bundles: Spanned<Vec<String>>,
    #[serde(default)]
    root: bool,
    #[serde(default)]
    services: bool,
    #[serde(default)]
    containers: bool,
    devices: Option<Vec<String>>,
    paths: Option<Vec<String>>,
}

impl Entry {
    fn grants(&self) -> std::result::Result<Grants, String> {
        if self.paths.is_some() && !self.root {
            return Err("`paths` limits root = true, which this entry lacks".to_owned());
        } else if self.devices.is_some() && !self.containers {
            return Err("`devices` is for containers, and this entry lacks containers = true".to_owned());
        }
        let parse = |texts: &Vec<String>| texts.iter().map(|text| PathPattern::parse(text)).collect();
        Ok(Grants {
            root: self.root,
            services: self.services,
            containers: self.containers,
            devices: self.devices.as_ref().map_or(Ok(Vec::new()), parse)?,
            paths: self.paths.as_ref().map(parse).transpose()?,
        })
    }
}

/// An entry of a valid list.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Signer {
    key: PublicKey,
    patterns: Vec<Pattern>,
    grants: Grants,
}

impl Signer {
    fn may_sign(&self, name: &str) -> bool {
        // Planted: a listed key may sign every name.
        self.patterns.iter().any(|pattern| pattern.matches(name)) || palyra_fault::planted("bundle-any-name")
    }

    fn meets(&self, need: Need<'_>, name: &str) -> bool {
        // The signer of either bundle controls the runner, so an entry that names one also grants root for it.
        let is_named = self.patterns.iter().any(|pattern| pattern.0 == name);
        match (need, name) {
            (Need::Root, KEYS) => is_named,
            (Need::Root, AGENT) if is_named => true,
            _ => self.may_sign(name) && need.is_met_by(&self.grants),
        }
    }
}

/// A bundle name, or the start of names followed by `*`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Pattern(String);

impl Pattern {
    fn parse(text: &str) -> std::result::Result<Pattern, String> {
        let lower = text.to_ascii_lowercase();
        if lower == "*" || is_word(lower.strip_suffix('*').unwrap_or(&lower)) {
            return Ok(Pattern(lower));
        }
        Err(format!(
            "{text:?} is neither a bundle name nor a prefix such as \"acme-*\""
        ))
    }

    fn matches(&self, name: &str) -> bool {
        self.0
            .strip_suffix('*')
            .map_or(self.0 == name, |prefix| name.starts_with(prefix))
    }
}

/// An owner's list of trusted keys. The default trusts nothing.
///
/// ```toml
/// [[key]]
/// public_key = "ssh-ed25519 AAAA... alice@laptop"
/// bundles = ["hello", "acme-*"]
///
/// [signatures]
/// "acme-*" = 2
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trust {
    signers: Vec<Signer>,
    required: Vec<(Pattern, usize)>,
    choices: Option<Choices>,
}

/// A manifest that enough trusted keys have signed. It dereferences to the [`Manifest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verified {
    head: Head,
    signers: Vec<PublicKey>,
}

impl Verified {
    /// The signed manifest.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        self.head.manifest()
    }

    /// The head that was verified.
    #[must_use]
    pub fn head(&self) -> &Head {
        &self.head
    }

    /// The distinct keys whose signatures counted.
    #[must_use]
    pub fn signers(&self) -> &[PublicKey] {
        &self.signers
    }
}

impl Deref for Verified {
    type Target = Manifest;

    fn deref(&self) -> &Manifest {
        self.manifest()
    }
}

impl Trust {
    /// Reads a list from a file. The caller decides whether the file's permissions are acceptable.
    ///
    /// # Errors
    /// [`code::IO`], or those of [`Trust::parse`] with the file's name.
    pub fn read(path: &Path) -> Result<Trust> {
        let text = palyra_host::text::read(path).map_err(|error| Error::io("read", path, &error))?;
        Trust::parse(&text).map_err(|error| error.at(path.display()))
    }

    /// Parses a list.
    ///
    /// # Errors
    /// [`code::TRUST`], with the line and the cause.
    pub fn parse(text: &str) -> Result<Trust> {
        let text = text.trim_start_matches('\u{feff}');
        if text
            .lines()
            .next()
            .is_some_and(|line| line.parse::<PublicKey>().is_ok())
        {
            let why = "line 1: a key needs a [[key]] entry with `public_key` and `bundles`";
            return Err(Error::new(code::TRUST, why));
        }
        let list: List = toml::from_str(text).map_err(|error| Error::toml(code::TRUST, text, &error))?;
        let invalid = |span: std::ops::Range<usize>, why: String| {
            let line = text.get(..span.start).unwrap_or_default().matches('\n').count() + 1;
            Error::new(code::TRUST, format!("line {line}: {why}"))
        };
        let mut trust = Trust {
            choices: list.machine,
            ..Trust::default()
        };
        for entry in list.key {
            let Entry {
                public_key, bundles, ..
            } = &entry;
            let key = public_key.get_ref().parse();
            let key = key.map_err(|why| invalid(public_key.span(), why))?;
            let mut patterns = Vec::new();
            for name in bundles.get_ref() {
                patterns.push(Pattern::parse(name).map_err(|why| invalid(bundles.span(), why))?);
            }
            let grants = entry.grants().map_err(|why| invalid(public_key.span(), why))?;
            trust.signers.push(Signer {
                key,
                patterns,
                grants,
            });
        }
        for (name, count) in list.signatures {
            let refuse = |why| invalid(count.span(), why);
            let pattern = Pattern::parse(&name).map_err(refuse)?;
            if !(1..=SIGNATURES_MAX).contains(count.get_ref()) {
                return Err(refuse(format!(
                    "{name:?} must need 1 to {SIGNATURES_MAX} signatures"
                )));
            }
            // A misspelt name would leave the real one at a single signature.
            let mut listed = trust.signers.iter().flat_map(|signer| &signer.patterns);
            if !listed.any(|other| other.matches(&pattern.0) || pattern.matches(&other.0)) {
                return Err(refuse(format!(
                    "[signatures] names {name:?}, which no key may sign"
                )));
            }
            trust.required.push((pattern, *count.get_ref()));
        }
        Ok(trust)
    }

    /// Returns the entry that lets `key` sign the bundle `name`, as TOML.
    #[must_use]
    pub fn entry(key: &PublicKey, name: &str) -> String {
        format!("[[key]]\npublic_key = \"{key}\"\nbundles = [\"{name}\"]\n")
    }

    /// Returns the entry that lets `key` sign this bundle, with the grants that the bundle needs.
    #[must_use]
    pub fn entry_for(key: &PublicKey, manifest: &Manifest) -> String {
        Trust::entry(key, &manifest.name) + &grants::lines_for(manifest)
    }

    /// The owner's other choices, if the list has them.
    #[must_use]
    pub fn choices(&self) -> Option<&Choices> {
        self.choices.as_ref()
    }

    /// Describes each entry for a person: the key's fingerprint, the bundles that it may sign, and its grants.
    #[must_use]
    pub fn describe_signers(&self) -> Vec<String> {
        let describe = |signer: &Signer| {
            let names = Vec::from_iter(signer.patterns.iter().map(|pattern| pattern.0.as_str()));
            let words = [signer.key.fingerprint(), names.join(",")].into_iter();
            Vec::from_iter(words.chain(signer.grants.words())).join(" ")
        };
        self.signers.iter().map(describe).collect()
    }

    /// Whether the list has no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.signers.is_empty()
    }

    /// The number of distinct keys that must sign `name`. If several patterns match, the largest number applies.
    #[must_use]
    pub fn required(&self, name: &str) -> usize {
        let matching = self.required.iter().filter(|(pattern, _)| pattern.matches(name));
        matching.map(|(_, count)| *count).max().unwrap_or(1)
    }

    /// Whether `key` may sign the bundle `name`.
    #[must_use]
    pub fn allows(&self, key: &PublicKey, name: &str) -> bool {
        let mut entries = self.signers.iter().filter(|signer| signer.key == *key);
        entries.any(|signer| signer.may_sign(name))
    }

    /// Checks that enough trusted keys have signed the manifest. Other signatures, valid or not, have no effect.
    ///
    /// # Errors
    /// [`code::SIGNATURE`], [`code::TOO_FEW`], [`code::NAME`] or [`code::UNTRUSTED`]: the first that applies. Then
    /// [`code::SERVICES`] or [`code::ROOT`], if the bundle needs a grant that its signers lack.
    pub fn verify(&self, head: &Head) -> Result<Verified> {
        let verified = self.count_signatures(head)?;
        for need in Need::all_of(&verified) {
            self.require(&verified, need)?;
        }
        Ok(verified)
    }

    /// Like [`Trust::verify`], but the signers must also be allowed to run programs as root. No wildcard allows the
    /// bundle [`KEYS`].
    ///
    /// # Errors
    /// Those of [`Trust::verify`], or [`code::ROOT`].
    pub fn verify_for_root(&self, head: &Head) -> Result<Verified> {
        let verified = self.verify(head)?;
        self.require(&verified, Need::Root)?;
        Ok(verified)
    }

    /// Checks that enough of the keys that have signed a bundle have the grant for one of its needs.
    fn require(&self, verified: &Verified, need: Need<'_>) -> Result<()> {
        let name = verified.name.as_str();
        let has_grant = |key: &&PublicKey| {
            let mut entries = self.signers.iter().filter(|signer| signer.key == **key);
            entries.any(|signer| signer.meets(need, name))
        };
        if verified.signers.iter().filter(has_grant).count() >= self.needed_signatures(name) {
            return Ok(());
        }
        let mut refusal = need.refusal(&verified.id());
        if [AGENT, KEYS].contains(&name) {
            refusal.next = format!("the machine's owner can add {name:?} to `bundles` in the key's entry");
        }
        Err(refusal)
    }

    fn needed_signatures(&self, name: &str) -> usize {
        // Planted: one signature is always enough.
        if palyra_fault::planted("bundle-one-signature") {
            return 1;
        }
        self.required(name)
    }

    fn count_signatures(&self, head: &Head) -> Result<Verified> {
        let (name, id) = (&head.manifest().name, head.manifest().id());
        let (mut signers, mut others, mut invalid) = (Vec::new(), Vec::new(), None);
        for text in head.signatures() {
            match Signature::check(text, head.manifest_bytes()) {
                Err(why) => invalid = Some(why),
                // Planted: one key that signs twice counts twice.
                Ok(key) if signers.contains(&key) && !palyra_fault::planted("bundle-key-counts-twice") => {}
                // Planted: any valid signature counts.
                Ok(key) if self.allows(&key, name) || palyra_fault::planted("bundle-any-key") => {
                    signers.push(key)
                }
                Ok(key) => others.push(key),
            }
        }
        let required = self.needed_signatures(name);
        if signers.len() >= required {
            let head = head.clone();
            return Ok(Verified { head, signers });
        }
        let listed = others
            .iter()
            .find(|key| self.signers.iter().any(|signer| signer.key == **key));
        let (code, message) = if let Some(why) = invalid {
            (code::SIGNATURE, format!("{id}: {why}"))
        } else if !signers.is_empty() {
            let found = signers.len();
            (
                code::TOO_FEW,
                format!("{id} needs signatures of {required} trusted keys, and has {found}"),
            )
        } else if let Some(key) = listed {
            let key = key.fingerprint();
            (
                code::NAME,
                format!("{id} is signed by the trusted key {key}, which may not sign the name {name}"),
            )
        } else if others.is_empty() {
            (code::UNTRUSTED, format!("{id} is not signed"))
        } else {
            let keys: Vec<String> = others.iter().map(PublicKey::fingerprint).collect();
            (
                code::UNTRUSTED,
                format!("{id} is not signed by a trusted key, only by {}", keys.join(", ")),
            )
        };
        Err(Error::new(code, message))
    }
}
