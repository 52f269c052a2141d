//! Teams: a device belongs to at most one, and an operator or token may be limited to some ([`Restriction`]).
//!
//! `records` says which teams a record belongs to. With that, `gate` checks every command of a limited caller, and a
//! [`Lens`] hides the other records from every read. Both are closed by default.
//!
//! Invariants: a limited caller neither sees nor changes a record unless all its teams are theirs, and a record without
//! teams is the cluster's; an admin is never limited; the entry that takes a team from a person, or a device from a
//! team, stops the work that depended on it.

mod gate;
pub(crate) mod hooks;
mod lens;
pub(crate) mod records;
mod rules;

use std::collections::BTreeSet;
use std::fmt;

pub(crate) use gate::{absent_or, admit};
pub use gate::{check_device, check_record};
pub use lens::{Lens, node_totals};
pub use records::may_see_row;
pub(crate) use rules::{
    apply, check_restriction, forget_device, introduce, move_device, put_device, restrict,
};

use crate::actor::Actor;
pub use crate::commands::teams::{Action, Command};
use crate::ids::{Fingerprint, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::tables::{DEVICE_TEAMS, OPERATORS, TEAM_DEVICES, TEAMS, TOKENS, Text};
use crate::{Feature, access, check, limits};

/// A set of teams. Where it is optional, `None` stands for the whole cluster.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Teams {
    /// The names, in order.
    #[prost(string, repeated, tag = "1")]
    names: Vec<String>,
}

impl Teams {
    /// The teams with these names. Empty names are left out, and `None` is returned if no other remains.
    pub fn of<T: Into<String>>(names: impl IntoIterator<Item = T>) -> Option<Teams> {
        let names = BTreeSet::from_iter(names.into_iter().map(Into::into).filter(|name| !name.is_empty()));
        (!names.is_empty()).then(|| Teams {
            names: Vec::from_iter(names),
        })
    }

    /// The names, in order.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Whether this team is one of them.
    #[must_use]
    pub fn has(&self, team: &str) -> bool {
        self.names.iter().any(|name| name == team)
    }

    /// Whether a record of the teams `of` lies within these.
    #[must_use]
    pub fn covers(&self, of: Option<&Teams>) -> bool {
        of.is_some_and(|of| !of.names.is_empty() && of.names.iter().all(|name| self.has(name)))
    }

    /// The teams that both limits allow. There may be none.
    #[must_use]
    pub fn both(one: Option<Teams>, other: Option<&Teams>) -> Option<Teams> {
        let Some(mut both) = one else {
            return other.cloned();
        };
        both.names
            .retain(|name| other.is_none_or(|other| other.has(name)));
        Some(both)
    }

    /// Checks the names, and that a journal row can list them.
    ///
    /// # Errors
    /// [`Code::BadTeamName`], [`Code::FieldInvalid`].
    pub fn check(&self) -> Result<(), Reject> {
        if let Some(name) = self.names.iter().find(|name| !check::is_short_name(name)) {
            return Err(Reject::new(Code::BadTeamName, [&check::quoted(name)]));
        } else if !self.names.is_sorted_by(|one, next| one < next) {
            return Err(check::invalid("the list of teams", &"it is not in order"));
        }
        check::filled("the list of teams", &self.to_string(), limits::DETAIL_VALUE)
    }
}

impl fmt::Display for Teams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names.join(","))
    }
}

/// The limits of an operator or token beyond those of its role.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Restriction {
    /// The only teams whose devices and records it sees and changes.
    #[prost(message, optional, tag = "1")]
    pub teams: Option<Teams>,
    /// Whether it may not enrol, revoke or remove devices.
    #[prost(bool, tag = "2")]
    pub work_only: bool,
}

impl Restriction {
    /// The form that is stored: `None` if it restricts nothing.
    #[must_use]
    pub fn if_any(self) -> Option<Restriction> {
        (self.teams.is_some() || self.work_only).then_some(self)
    }

    /// Both restrictions together.
    #[must_use]
    pub fn and(self, other: Option<&Restriction>) -> Restriction {
        Restriction {
            teams: Teams::both(self.teams, other.and_then(|other| other.teams.as_ref())),
            work_only: self.work_only || other.is_some_and(|other| other.work_only),
        }
    }

    /// The details of a journal row. They are not named `teams`, which says who may see the row.
    pub(crate) fn details(restriction: Option<&Restriction>) -> [(&'static str, String); 2] {
        let teams = restriction
            .and_then(|restriction| restriction.teams.as_ref())
            .map(Teams::to_string);
        let work_only = restriction
            .is_some_and(|restriction| restriction.work_only)
            .then(|| "true".to_owned());
        [
            ("limited_to", teams.unwrap_or_default()),
            ("work_only", work_only.unwrap_or_default()),
        ]
    }
}

/// A team. It is never removed, so that no later team gets its history.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Team {
    /// The team's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// When it was first named.
    #[prost(uint64, tag = "2")]
    pub created_at: u64,
    /// The actor that first named it.
    #[prost(string, tag = "3")]
    pub created_by: String,
}

/// Moves a device into a team, which may be new. Actor: admin. Reply: `Done` or `Stopped`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Assign {
    /// The device.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The team; empty for none.
    #[prost(string, tag = "2")]
    pub team: String,
    /// The reason for the change; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Changes an operator's restriction. Actor: an admin who may issue credentials. Reply: `Done` or `Stopped`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Restrict {
    /// The operator's name.
    #[prost(string, tag = "1")]
    pub operator: String,
    /// The new teams, which may be new themselves. If `None`, they stay.
    #[prost(message, optional, tag = "2")]
    pub teams: Option<Teams>,
    /// Ends the limit to teams.
    #[prost(bool, tag = "3")]
    pub all_teams: bool,
    /// See [`Restriction::work_only`]. If `None`, it stays.
    #[prost(bool, optional, tag = "4")]
    pub work_only: Option<bool>,
    /// The reason for the change; may be empty.
    #[prost(string, tag = "5")]
    pub reason: String,
    /// The operator's new list of rights, expiry or pipeline. Needs feature level 7.
    #[prost(message, optional, tag = "6")]
    pub terms: Option<access::Terms>,
}

/// The one field of an operator or a token that holds its restriction.
#[derive(Clone, PartialEq, prost::Message)]
struct Restricted {
    #[prost(message, optional, tag = "20")]
    restriction: Option<Restriction>,
}

/// The restriction of an operator who presents the credential with this fingerprint. A token may narrow it.
#[must_use]
pub fn restriction_of(r: &dyn Read, operator: &str, credential: Fingerprint) -> Restriction {
    let own = OPERATORS
        .part::<Restricted>(r, operator)
        .and_then(|stored| stored.restriction);
    own.unwrap_or_default().and(of_token(r, credential).as_ref())
}

/// The restriction of the credential itself, if it is a token.
pub(crate) fn of_token(r: &dyn Read, credential: Fingerprint) -> Option<Restriction> {
    if !access::is_token_key(credential) {
        return None;
    }
    TOKENS.part::<Restricted>(r, credential)?.restriction
}

/// The teams to which an actor is limited.
#[must_use]
pub fn limit_of(r: &dyn Read, actor: &Actor) -> Option<Teams> {
    match actor {
        Actor::Operator { name, fingerprint } => restriction_of(r, name, *fingerprint).teams,
        _ => None,
    }
}

/// Stands in a message for the name of a record that its reader may not see.
pub const NOT_SHOWN: &str = "(not shown)";

/// The name of a record of the teams `of`, for a message to a reader with this limit.
#[must_use]
pub fn shown(limit: Option<&Teams>, of: Option<&Teams>, name: String) -> String {
    match limit.is_none_or(|limit| limit.covers(of)) {
        true => name,
        false => NOT_SHOWN.to_owned(),
    }
}

/// The team of a device, even a removed one; empty if it has none.
#[must_use]
pub fn of_device(r: &dyn Read, device_id: Id) -> String {
    DEVICE_TEAMS.get(r, device_id).unwrap_or_default()
}

/// Whether work for these teams may reach the device.
#[must_use]
pub fn reaches(r: &dyn Read, teams: Option<&Teams>, device_id: Id) -> bool {
    teams.is_none_or(|teams| teams.has(&of_device(r, device_id)))
}

/// The ids of a team's devices, including removed ones.
#[must_use]
pub fn devices(r: &dyn Read, team: &str) -> Vec<Id> {
    TEAM_DEVICES.ids(r, Text(team), None, usize::MAX)
}

/// All teams, by name.
#[must_use]
pub fn all(r: &dyn Read) -> Vec<Team> {
    TEAMS.list(r, (), usize::MAX)
}

/// Those of the teams that do not exist yet.
#[must_use]
pub fn unknown(r: &dyn Read, teams: Option<&Teams>) -> Vec<String> {
    let names = teams.into_iter().flat_map(|teams| &teams.names);
    names
        .filter(|name| !TEAMS.has(r, name.as_str()))
        .cloned()
        .collect()
}

/// Checks that the teams exist.
///
/// # Errors
/// [`Code::NoSuchTeam`], or an invalid name.
pub fn check_known(r: &dyn Read, teams: Option<&Teams>) -> Result<(), Reject> {
    if let Some(teams) = teams {
        teams.check()?;
    }
    match unknown(r, teams).first() {
        Some(name) => Err(Reject::new(Code::NoSuchTeam, [name])),
        None => Ok(()),
    }
}

/// The feature level that the fields for teams need in the commands of other domains.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    use crate::Command::{Access, Bundles, Pairing, Rollouts};
    Feature::Teams.level_if(match command {
        Access(command) => match &command.action {
            Some(access::Action::AddOperator(add)) => add.restriction.is_some(),
            Some(access::Action::CreateToken(create)) => create.restriction.is_some(),
            Some(access::Action::CompanySignIn(sign_in)) => sign_in.restriction.is_some(),
            _ => false,
        },
        Pairing(command) => match &command.action {
            Some(crate::pairing::Action::CreateKey(create)) => !create.team.is_empty(),
            _ => false,
        },
        Bundles(command) => match &command.action {
            Some(crate::bundles::Action::Push(push)) => push.teams.is_some(),
            _ => false,
        },
        Rollouts(command) => match &command.action {
            Some(crate::rollouts::Action::Start(start)) => start.selection.teams.is_some(),
            _ => false,
        },
        _ => false,
    })
}
