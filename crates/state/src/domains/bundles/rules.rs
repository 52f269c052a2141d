//! Applies the commands of the catalog, and decides who may change a name.

use palyra_types::names::KEYS;
use palyra_types::rights::Right;

use super::{
    AGENT, Action, Bundle, CAPABILITIES, Content, INSTALL, PARTS, Push, Remove, UPGRADE, VERSIONS, bundle,
    names, owner, versions,
};
use crate::access;
use crate::actor::Actor;
use crate::blobs::{self, Holder};
use crate::command::Envelope;
use crate::ids::{Digest, Id};
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::rights::Rights;
use crate::shares::{self, Pool, Pooled};
use crate::tables::{BUNDLE_OWNERS, BUNDLE_TEAMS, BUNDLES, Text};
use crate::txn::Txn;
use crate::{Feature, admit, check, limits, rollouts, teams};

impl Bundle {
    /// The credential that pushed the version, as `OPERATOR` or `OPERATOR/TOKEN`.
    #[must_use]
    pub fn pusher(&self) -> String {
        match self.token.as_str() {
            "" => self.pushed_by.clone(),
            token => format!("{}/{token}", self.pushed_by),
        }
    }
}

impl Pooled for Bundle {
    fn takes(&self) -> impl Iterator<Item = (Pool, &str, u64)> {
        std::iter::once((Pool::Bundles, self.pushed_by.as_str(), 1))
    }
}

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Push(command) => push(txn, command)?,
        Action::Remove(command) => remove(txn, command)?,
    }
    let count = u32::from(txn.has_news());
    Ok(Reply::Counted(Counted { count }))
}

fn check_label(name: &str, version: &str) -> Result<(), Reject> {
    if !check::is_short_name(name) {
        let cause = format_args!("{} is not a valid name", check::quoted(name));
        return Err(check::invalid("the name of the bundle", &cause));
    }
    check::filled("the version", version, limits::NAME_MAX)
}

fn check_content(content: &Content) -> Result<(), Reject> {
    check_label(&content.name, &content.version)?;
    check::count("the list of archives", content.archives.len(), PARTS)?;
    check::count("the list of signers", content.signers.len(), PARTS)?;
    check::count(
        "the list of capabilities",
        content.capabilities.len(),
        CAPABILITIES,
    )?;
    if content.archives.is_empty() || content.signers.is_empty() {
        return Err(check::invalid(
            "the bundle",
            &"it needs an archive and a signature",
        ));
    }
    let platforms = content.archives.iter().map(|archive| &archive.platform);
    check::count(
        "the list of secrets",
        content.secrets.len(),
        limits::deployments::CREDENTIALS,
    )?;
    check::text(
        "the settings",
        &content.settings,
        limits::deployments::RULES_BYTES,
    )?;
    let declared = content.capabilities.iter().chain(&content.secrets);
    for name in platforms.chain(&content.signers).chain(declared) {
        check::filled("a name in the bundle", name, limits::NAME_MAX)?;
    }
    check::text("the oldest agent", &content.oldest_agent, limits::NAME_MAX)?;
    check::text("the platform of the head", &content.head.platform, 0)
}

/// Checks that the actor may push and remove versions of the name, and returns the actor's name.
///
/// # Errors
/// [`Code::BundleNotYours`], [`Code::AgentBundleForAdmins`].
pub fn check_owner(r: &dyn Read, actor: &Actor, name: &str) -> Result<String, Reject> {
    let who = Principal::of(r, actor).ok_or_else(|| Reject::new(Code::NoSuchOperator, [actor]))?;
    let allowed = match owner(r, name) {
        _ if who.overrides_owners() => return Ok(who.operator),
        _ if name == AGENT => return Err(Reject::new(Code::AgentBundleForAdmins, [])),
        Some(owner) if owner.is_empty() => "admins".to_owned(),
        Some(owner) if owner != who.operator => format!("{owner} and admins"),
        _ => return Ok(who.operator),
    };
    Err(Reject::new(
        Code::BundleNotYours,
        [&name, &allowed, &who.operator],
    ))
}

/// Checks that a credential's teams may change the versions of a name.
///
/// # Errors
/// [`Code::NameOutsideTeams`].
pub fn check_name_for_teams(r: &dyn Read, rights: &Rights, name: &str) -> Result<(), Reject> {
    let push = Push {
        content: Content {
            name: name.to_owned(),
            ..Content::default()
        },
        ..Push::default()
    };
    teams::admit(r, rights, &push.into())
}

/// Lets a token remove a version, or hand over a name, only if it has pushed that version or all those of the name.
fn check_token(r: &dyn Read, actor: &Actor, name: &str, versions: &[Bundle]) -> Result<(), Reject> {
    let who = Principal::of(r, actor).unwrap_or_default();
    let is_own = |it: &Bundle| {
        let owner = access::Owner {
            operator: &it.pushed_by,
            token: &it.token,
            since: it.pushed_at,
        };
        who.token.is_empty()
            || !crate::cluster::records_tokens(r, it.pushed_at)
            || owner.yields_to(r, &who, true)
    };
    if versions.iter().all(is_own) {
        return Ok(());
    }
    let allowed = format!("{} in person and admins", who.operator);
    Err(Reject::new(
        Code::BundleNotYours,
        [&name, &allowed, &who.operator],
    ))
}

/// Refuses to give a bundle to teams if machines or deployments outside them need it.
fn check_teams(r: &dyn Read, actor: &Actor, command: &Push) -> Result<(), Reject> {
    let name = &command.content.name;
    let is_limited = || name == KEYS && teams::limit_of(r, actor).is_some();
    if [AGENT, KEYS].contains(&name.as_str()) && (command.teams.is_some() || is_limited()) {
        return Err(check::invalid(
            "the teams",
            &format_args!("every machine needs {name}"),
        ));
    }
    let is_outside = |it: &crate::deployments::Deployment| {
        let teams = it.teams.as_ref().zip(command.teams.as_ref());
        it.bundle == *name && teams.is_some_and(|(own, new)| !own.covers(Some(new)))
    };
    match crate::deployments::all(r).into_iter().find(is_outside) {
        Some(it) => {
            let deployment = teams::shown(teams::limit_of(r, actor).as_ref(), it.teams.as_ref(), it.name);
            let cause = format_args!("the deployment {deployment} could no longer see {name}");
            Err(check::invalid("the teams", &cause))
        }
        None => Ok(()),
    }
}

/// Checks everything about a push except its blobs and the actor's share, and returns the actor's name. A client asks
/// for this before it uploads.
///
/// # Errors
/// The content is invalid or differs from the pushed version, the name is another operator's, or it has no room.
pub fn check_push(r: &dyn Read, actor: &Actor, command: &Push) -> Result<String, Reject> {
    let new = &command.content;
    check_content(new)?;
    let r = r.whole();
    // A dry run has no entry, whose admission would check this.
    admit::may(r, &Envelope::new(Id::ZERO, actor.clone(), command.clone()))?;
    teams::check_known(r, command.teams.as_ref())?;
    check_teams(r, actor, command)?;
    let pusher = check_owner(r, actor, &new.name)?;
    if !command.owner.is_empty() {
        if new.name == AGENT {
            return Err(Reject::new(Code::AgentBundleForAdmins, []));
        }
        if command.owner != pusher {
            check_token(r, actor, &new.name, &versions(r, &new.name))?;
        }
        if access::active(r, &command.owner)?.role() < Right::Push.role() {
            return Err(check::invalid("the owner", &"a viewer cannot push bundles"));
        }
    }
    match bundle(r, &new.name, &new.version) {
        Some(old) if old.content.manifest != new.manifest || old.content.archives != new.archives => {
            let pusher = match crate::cluster::has(r, Feature::NamedRights) {
                true => old.pusher(),
                false => old.pushed_by,
            };
            Err(Reject::new(Code::BundleDiffers, [&new.label(), &pusher]))
        }
        None if BUNDLES.suffixes(r, Text(&new.name), VERSIONS).len() >= VERSIONS => {
            Err(Reject::new(Code::TooManyVersions, [&new.name, &VERSIONS]))
        }
        _ => Ok(pusher),
    }
}

fn push(txn: &mut Txn<'_>, command: &Push) -> Result<(), Reject> {
    let (pusher, new) = (check_push(txn, txn.actor, command)?, &command.content);
    match bundle(txn, &new.name, &new.version) {
        Some(old) => replace_head(txn, &old, new)?,
        None => {
            shares::check(txn, Pool::Bundles, 1)?;
            let added = Bundle {
                content: new.clone(),
                pushed_by: pusher.clone(),
                pushed_at: txn.now,
                earlier_heads: Vec::new(),
                token: txn.acting_token().unwrap_or_default(),
            };
            store(txn, None, &added, "bundle.pushed")?;
        }
    }
    let before = owner(txn, &new.name);
    let of_pusher = || teams::limit_of(txn, txn.actor).filter(|_| before.is_none());
    let teams = command.teams.clone().or_else(of_pusher);
    if let Some(teams) = teams.filter(|it| Some(it) != super::teams(txn, &new.name).as_ref()) {
        txn.put(&BUNDLE_TEAMS, new.name.as_str(), &teams);
        txn.emit("bundle.teams_changed", &new.name, []);
    }
    let first = if new.name == AGENT { String::new() } else { pusher };
    let after = match command.owner.as_str() {
        "" => before.clone().unwrap_or(first.clone()),
        named => named.to_owned(),
    };
    if before.as_ref() != Some(&after) {
        txn.put(&BUNDLE_OWNERS, new.name.as_str(), &after);
    }
    let before = before.unwrap_or(first);
    if before != after {
        txn.emit(
            "bundle.owner_changed",
            &new.name,
            [("from", before), ("to", after)],
        );
    }
    Ok(())
}

/// Takes the new head if it keeps every signer. A head with only some of them is an earlier push, and changes nothing.
fn replace_head(txn: &mut Txn<'_>, old: &Bundle, new: &Content) -> Result<(), Reject> {
    let lost = old.content.signers.iter().find(|key| !new.signers.contains(key));
    let gains = new.signers.iter().any(|key| !old.content.signers.contains(key));
    match lost {
        Some(key) if gains => return Err(Reject::new(Code::BundleLosesSigner, [&new.label(), key])),
        Some(_) => return Ok(()),
        None if old.content.head == new.head => return Ok(()),
        None => {}
    }
    let scheduled =
        crate::cluster::has(txn, Feature::BundleUsers).then(|| crate::extras::scheduled_inputs(txn));
    let is_scheduled = |head| scheduled.iter().flatten().any(|input| names_head(input, head));
    let is_needed =
        |head: &Digest| *head != new.head.digest && (rollout_of(txn, *head).is_some() || is_scheduled(*head));
    let after = Bundle {
        content: new.clone(),
        earlier_heads: old.heads().filter(is_needed).collect(),
        ..old.clone()
    };
    store(txn, Some(old), &after, "bundle.signed")
}

/// Stores a version, holds its blobs, and releases those that it no longer has.
fn store(txn: &mut Txn<'_>, old: Option<&Bundle>, new: &Bundle, action: &'static str) -> Result<(), Reject> {
    let (content, actor) = (&new.content, txn.actor);
    let holder = Holder::Bundle(content.label());
    for part in std::iter::once(&content.head).chain(&content.archives) {
        if blobs::hold(txn, actor, &holder, part.digest)?.size != part.size {
            return Err(check::invalid(
                "the bundle",
                &"a blob has another size than the manifest states",
            ));
        }
    }
    for digest in old.into_iter().flat_map(Bundle::heads) {
        if !new.blobs().any(|kept| kept == digest) {
            blobs::release_one(txn, &holder, digest);
        }
    }
    shares::track(txn, old, Some(new));
    txn.put(&BUNDLES, (Text(&content.name), content.version.as_str()), new);
    let detail = [
        ("manifest", content.manifest.to_string()),
        ("head", content.head.digest.to_string()),
        ("signers", content.signers.join(" ")),
    ];
    txn.emit(action, content.label(), detail);
    Ok(())
}

fn names_head(input: &[u8], head: Digest) -> bool {
    let text = head.to_string();
    let mut parts = input.windows(text.len());
    parts.any(|part| part.eq_ignore_ascii_case(text.as_bytes()))
}

/// An open rollout that installs this head.
fn rollout_of(r: &dyn Read, head: Digest) -> Option<rollouts::Rollout> {
    let installs = |it: &rollouts::Rollout| {
        [INSTALL, UPGRADE].contains(&it.capability.as_str())
            && rollouts::input(r, it.id).is_some_and(|input| names_head(&input, head))
    };
    rollouts::open(r).into_iter().find(installs)
}

fn remove(txn: &mut Txn<'_>, Remove { name, version }: &Remove) -> Result<(), Reject> {
    check_label(name, version)?;
    let label = format!("{name}@{version}");
    let old = bundle(txn, name, version).ok_or_else(|| Reject::new(Code::NoSuchBundle, [&label]))?;
    check_owner(txn, txn.actor, name)?;
    check_token(txn, txn.actor, name, std::slice::from_ref(&old))?;
    let limit = teams::limit_of(txn, txn.actor);
    if let Some(it) = crate::deployments::user_of(txn, name, version) {
        let deployment = teams::shown(limit.as_ref(), it.teams.as_ref(), it.name);
        return Err(Reject::new(Code::BundleDeployed, [&label, &deployment]));
    } else if let Some(it) = old.heads().find_map(|head| rollout_of(txn, head)) {
        let rollout = teams::shown(limit.as_ref(), it.teams.as_ref(), it.name);
        return Err(Reject::new(Code::BundleInUse, [&label, &rollout]));
    }
    let detail = [
        ("manifest", old.content.manifest.to_string()),
        ("pushed_by", old.pushed_by.clone()),
    ];
    txn.emit("bundle.removed", &label, detail);
    shares::track(txn, Some(&old), None);
    txn.delete(&BUNDLES, (Text(name), version.as_str()));
    blobs::release(txn, &Holder::Bundle(label));
    if BUNDLES.suffixes(txn, Text(name), 1).is_empty() {
        txn.delete(&BUNDLE_OWNERS, name.as_str());
        if BUNDLE_TEAMS.has(txn, name.as_str()) {
            txn.delete(&BUNDLE_TEAMS, name.as_str());
        }
    }
    Ok(())
}

/// Gives the names of the operator `from` to `to`, as far as that operator `may_push` them.
pub(crate) fn hand_over(txn: &mut Txn<'_>, from: &str, to: &str, may_push: &dyn Fn(&dyn Read, &str) -> bool) {
    let mut owned = names(txn);
    owned.retain(|name| owner(txn, name).is_some_and(|owner| owner == from) && may_push(txn, name));
    for name in &owned {
        txn.put(&BUNDLE_OWNERS, name.as_str(), &to.to_owned());
    }
    if !owned.is_empty() {
        let detail = [("from", from.to_owned()), ("to", to.to_owned())];
        txn.emit("bundle.owner_changed", owned.join(" "), detail);
    }
}

/// Leaves a removed operator's names to the admins. The versions stay, because machines and rollouts depend on them.
pub(super) fn on_operator_removed(txn: &mut Txn<'_>, operator: &str) {
    let mut owned = names(txn);
    owned.retain(|name| owner(txn, name).is_some_and(|owner| owner == operator));
    for name in &owned {
        txn.put(&BUNDLE_OWNERS, name.as_str(), &String::new());
    }
    if !owned.is_empty() {
        // One row, because an operator may own many names.
        txn.emit(
            "bundle.owner_changed",
            owned.join(" "),
            [("from", operator.to_owned())],
        );
    }
}

/// Releases earlier heads. A restore cancels the rollouts that needed them, and no push could replace their bytes.
pub(super) fn on_restore(txn: &mut Txn<'_>, _reason: &str) {
    for name in names(txn) {
        for mut it in versions(txn, &name)
            .into_iter()
            .filter(|it| !it.earlier_heads.is_empty())
        {
            let holder = Holder::Bundle(it.content.label());
            for digest in std::mem::take(&mut it.earlier_heads) {
                if !it.blobs().any(|kept| kept == digest) {
                    blobs::release_one(txn, &holder, digest);
                }
            }
            txn.put(&BUNDLES, (Text(&name), it.content.version.as_str()), &it);
        }
    }
}
