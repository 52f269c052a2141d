//! The `[oidc]` section.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use http::Uri;
use palyra_state::access::Role;
use palyra_state::limits::BROWSER_SESSION_TTL_MAX;
use palyra_state::teams::{Restriction, Teams};
use serde::Deserialize;

use super::Problem;
use super::quantity::Span;

/// The identity provider for single sign-on, and the mapping from its groups to roles.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct OidcSection {
    /// The provider's issuer URL, from which its discovery document is fetched.
    pub(crate) issuer: String,
    pub(crate) client_id: String,
    /// The file that holds the client secret. Not set for a public client.
    pub(crate) client_secret_file: Option<PathBuf>,
    /// The client authentication method. Default: chosen from the key file or the provider's discovery document.
    pub(crate) client_auth_method: Option<ClientAuthMethod>,
    /// The client's private key for `private_key_jwt`, in PEM.
    pub(crate) client_key_file: Option<PathBuf>,
    /// The key id (`kid`) under which the provider knows the client's key.
    pub(crate) client_key_id: Option<String>,
    /// A PEM file of CAs to trust for the provider instead of the system's CAs.
    pub(crate) ca_file: Option<PathBuf>,
    /// The callback URL. Default: derived from the host in the browser's request.
    pub(crate) redirect_url: Option<String>,
    /// The scopes to request in addition to `openid`.
    pub(crate) scopes: Vec<String>,
    pub(crate) name_claim: String,
    pub(crate) groups_claim: String,
    /// The session lifetime, which is also the longest time before a change at the provider takes effect.
    pub(crate) session_ttl: Span<60_000, BROWSER_SESSION_TTL_MAX>,
    admin_groups: Vec<String>,
    operator_groups: Vec<String>,
    /// Operators who may not enrol, revoke or remove machines.
    work_only_groups: Vec<String>,
    viewer_groups: Vec<String>,
    /// The groups that have a role only in one team, by the team's name.
    teams: BTreeMap<String, TeamGroups>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[expect(clippy::struct_field_names, reason = "they are the keys of the file")]
struct TeamGroups {
    operator_groups: Vec<String>,
    work_only_groups: Vec<String>,
    viewer_groups: Vec<String>,
}

/// A role, whether it allows more than work, its only team if there is one, and the groups that have it.
type Grant<'a> = ((Role, bool), Option<&'a str>, &'a [String]);

/// How the client authenticates at the token endpoint (OpenID Connect Core, section 9).
#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ClientAuthMethod {
    ClientSecretBasic,
    ClientSecretPost,
    PrivateKeyJwt,
}

impl Default for OidcSection {
    fn default() -> OidcSection {
        OidcSection {
            issuer: String::new(),
            client_id: String::new(),
            client_secret_file: None,
            client_auth_method: None,
            client_key_file: None,
            client_key_id: None,
            ca_file: None,
            redirect_url: None,
            scopes: vec!["email".to_owned(), "profile".to_owned()],
            name_claim: "email".to_owned(),
            groups_claim: "groups".to_owned(),
            session_ttl: Span::ms(8 * 3_600_000),
            admin_groups: Vec::new(),
            operator_groups: Vec::new(),
            work_only_groups: Vec::new(),
            viewer_groups: Vec::new(),
            teams: BTreeMap::new(),
        }
    }
}

impl OidcSection {
    /// Resolves the file paths against the configuration file's directory.
    pub(super) fn settle(&mut self, folder: &Path) {
        for path in [
            &mut self.client_secret_file,
            &mut self.client_key_file,
            &mut self.ca_file,
        ]
        .into_iter()
        .flatten()
        {
            *path = folder.join(&*path);
        }
    }

    pub(super) fn check(&self, path_prefix: &str) -> Result<(), Problem> {
        if https_url(&self.issuer)
            .is_none_or(|url| url.query().is_some() || url.path().contains("/.well-known"))
        {
            let cause =
                "write the provider's issuer as https://HOST or https://HOST/PATH, without /.well-known";
            return Err(("oidc.issuer", cause.to_owned()));
        }
        for (key, value) in [
            ("oidc.client_id", &self.client_id),
            ("oidc.name_claim", &self.name_claim),
            ("oidc.groups_claim", &self.groups_claim),
        ] {
            if value.is_empty() || value.trim() != value {
                return Err((key, "it must be set, without spaces around it".to_owned()));
            }
        }
        self.check_client_auth()?;
        let callback = format!("{path_prefix}/console/oidc/callback");
        if let Some(given) = &self.redirect_url
            && https_url(given).is_none_or(|url| url.path() != callback)
        {
            return Err(("oidc.redirect_url", format!("write it as https://HOST{callback}")));
        }
        if let Some(name) = self
            .teams
            .keys()
            .find(|name| Teams::of([*name]).is_none_or(|it| it.check().is_err()))
        {
            let cause = format!("{name:?} is not up to 63 lower-case letters, digits, '.', '_' and '-'");
            return Err(("oidc.teams", cause));
        }
        if self.grants().all(|(.., groups)| groups.is_empty()) {
            let cause = "nobody could sign in; set admin_groups, operator_groups or viewer_groups";
            return Err(("oidc", cause.to_owned()));
        }
        Ok(())
    }

    fn check_client_auth(&self) -> Result<(), Problem> {
        let (has_secret, has_key) = (self.client_secret_file.is_some(), self.client_key_file.is_some());
        let (key, cause) = match self.client_auth_method {
            _ if has_secret && has_key => (
                "oidc.client_key_file",
                "set either this or client_secret_file, not both",
            ),
            Some(ClientAuthMethod::PrivateKeyJwt) if !has_key => {
                ("oidc.client_auth_method", "private_key_jwt needs client_key_file")
            }
            Some(ClientAuthMethod::ClientSecretBasic | ClientAuthMethod::ClientSecretPost) if !has_secret => {
                ("oidc.client_auth_method", "this method needs client_secret_file")
            }
            _ => return Ok(()),
        };
        Err((key, cause.to_owned()))
    }

    /// Returns the highest role that these groups have. It is limited to the teams in which they have that role,
    /// unless one of them has it everywhere. So leaving a group never widens a person's access.
    pub(crate) fn role_of(&self, groups: &[String]) -> (Option<Role>, Option<Restriction>) {
        let mut own = Vec::from_iter(
            self.grants()
                .filter(|it| it.2.iter().any(|group| groups.contains(group))),
        );
        let Some((role, is_full)) = own.iter().map(|it| it.0).max() else {
            return (None, None);
        };
        own.retain(|it| it.0 == (role, is_full));
        let restriction = Restriction {
            teams: own
                .iter()
                .map(|it| it.1)
                .collect::<Option<Vec<_>>>()
                .and_then(Teams::of),
            work_only: !is_full,
        };
        (Some(role), restriction.if_any())
    }

    fn grants(&self) -> impl Iterator<Item = Grant<'_>> {
        let ranks = [
            (Role::Operator, true),
            (Role::Operator, false),
            (Role::Viewer, true),
        ];
        let everywhere = (
            None,
            [&self.operator_groups, &self.work_only_groups, &self.viewer_groups],
        );
        let teams = self.teams.iter().map(|(name, it)| {
            (
                Some(name.as_str()),
                [&it.operator_groups, &it.work_only_groups, &it.viewer_groups],
            )
        });
        let others = teams.chain([everywhere]).flat_map(move |(team, lists)| {
            ranks
                .into_iter()
                .zip(lists)
                .map(move |(rank, groups)| (rank, team, groups.as_slice()))
        });
        others.chain([((Role::Admin, true), None, self.admin_groups.as_slice())])
    }
}

/// Parses an `https` URL. Returns `None` for other schemes, or if the URL has user information or a fragment.
pub(crate) fn https_url(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let is_plain = !url.authority()?.as_str().contains('@') && !text.contains('#');
    (is_plain && url.scheme_str() == Some("https")).then_some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        issuer = "https://id.example/"
        client_id = "palyra"
        redirect_url = "https://ops.example/p/console/oidc/callback"
        admin_groups = ["sre"]
    "#;

    #[test]
    fn error_for_an_invalid_oidc_section_identifies_the_wrong_key() {
        for (from, to, key) in [
            ("", "", None),
            ("https://id", "http://id", Some("oidc.issuer")),
            (
                "id.example/",
                "id.example/.well-known/openid-configuration",
                Some("oidc.issuer"),
            ),
            ("palyra", "", Some("oidc.client_id")),
            (
                "client_id",
                "client_auth_method = 'client_secret_post'\nclient_id",
                Some("oidc.client_auth_method"),
            ),
            (
                "client_id",
                "client_auth_method = 'private_key_jwt'\nclient_id",
                Some("oidc.client_auth_method"),
            ),
            (
                "client_id",
                "client_key_file = 'k'\nclient_secret_file = 's'\nclient_id",
                Some("oidc.client_key_file"),
            ),
            ("/p/", "/", Some("oidc.redirect_url")),
            ("admin_groups", "scopes", Some("oidc")),
        ] {
            let section: OidcSection = toml::from_str(&GOOD.replace(from, to)).unwrap();
            assert_eq!(section.check("/p").err().map(|problem| problem.0), key);
        }
    }

    #[test]
    fn user_gets_the_highest_role_of_their_configured_groups() {
        let section: OidcSection = toml::from_str(&format!("{GOOD}viewer_groups = ['all']")).unwrap();
        let role = |groups: [&str; 2]| section.role_of(&groups.map(str::to_owned)).0;
        assert_eq!(role(["all", "sre"]), Some(Role::Admin));
        assert_eq!(role(["all", "SRE"]), Some(Role::Viewer));
        assert_eq!(role(["admin", ""]), None);
    }

    #[test]
    fn role_is_limited_to_the_teams_whose_groups_give_it() {
        let more = "viewer_groups = ['all']\nwork_only_groups = ['helpdesk']\n\
                    teams.north = { operator_groups = ['n'], viewer_groups = ['n-read'] }\n\
                    teams.south = { operator_groups = ['s'], work_only_groups = ['s-work'] }";
        let section: OidcSection = toml::from_str(&format!("{GOOD}{more}")).unwrap();
        for (groups, role, teams, work_only) in [
            ("n s", Role::Operator, "north,south", false),
            ("n all", Role::Operator, "north", false),
            ("n s-work", Role::Operator, "north", false),
            ("s-work n-read", Role::Operator, "south", true),
            ("s-work helpdesk", Role::Operator, "", true),
            ("n-read", Role::Viewer, "north", false),
            ("n-read all", Role::Viewer, "", false),
            ("n sre", Role::Admin, "", false),
        ] {
            let teams = Teams::of(teams.split(','));
            let expected = (Some(role), Restriction { teams, work_only }.if_any());
            assert_eq!(
                section.role_of(&Vec::from_iter(groups.split(' ').map(str::to_owned))),
                expected,
                "{groups}"
            );
        }
        let wrong: OidcSection = toml::from_str(&format!("{GOOD}teams.North.viewer_groups = ['n']")).unwrap();
        assert_eq!(wrong.check("/p").unwrap_err().0, "oidc.teams");
    }
}
