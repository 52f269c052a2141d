//! Reads the teams and restrictions in requests, and writes those in responses.

use palyra_state::Read;
use palyra_state::teams::{self, Restriction, Teams};

use crate::base::error::Error;
use crate::base::selector::name_of;

/// Parses a list of teams, whose entries may be lists with commas. An entry without a name is refused, because an
/// empty variable in a script must not end a limit.
pub(crate) fn parse(typed: &[String]) -> Result<Option<Teams>, Error> {
    let names = Vec::from_iter(typed.iter().flat_map(|entry| entry.split(',')).map(name_of));
    if names.iter().any(String::is_empty) {
        return Err(Error::invalid(
            "teams",
            "a name is empty",
            "list the teams with `palyra team ls`",
        ));
    }
    let teams = Teams::of(names);
    teams.as_ref().map_or(Ok(()), Teams::check)?;
    Ok(teams)
}

/// The teams of a new record: those that are named, which must exist for the caller, or else the caller's.
pub(crate) fn of_record(view: &dyn Read, typed: &[String]) -> Result<Option<Teams>, Error> {
    let named = parse(typed)?;
    teams::check_known(view, named.as_ref())?;
    Ok(named.or_else(|| view.teams().cloned()))
}

pub(crate) fn restriction(teams: &[String], work_only: bool) -> Result<Option<Restriction>, Error> {
    let teams = parse(teams)?;
    Ok(Restriction { teams, work_only }.if_any())
}

pub(crate) fn names(teams: Option<&Teams>) -> Vec<String> {
    teams.map(|teams| teams.names().to_vec()).unwrap_or_default()
}

/// The teams of a restriction, and whether it allows only work.
pub(crate) fn parts(restriction: Option<&Restriction>) -> (Vec<String>, bool) {
    match restriction {
        Some(restriction) => (names(restriction.teams.as_ref()), restriction.work_only),
        None => (Vec::new(), false),
    }
}
