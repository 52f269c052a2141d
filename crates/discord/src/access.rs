//! The bot's permissions in Discord, and `palyra-discord check`, which verifies them and each person's token.

use std::os::unix::fs::PermissionsExt as _;

use palyra_client::{Class, Error, wall_ms};
use palyra_proto::node::v1::GetNodeRequest;
use serde_json::Value;

use crate::config::{Config, People};
use crate::rest::{Rest, items, string};
use crate::{Result, say};

/// A permission's bit, and its name in Discord's settings.
type Permission = (u64, &'static str);

const ADMINISTRATOR: u64 = 1 << 3;
const VIEW: Permission = (1 << 10, "View Channel");
const SEND: Permission = (1 << 11, "Send Messages");
const HISTORY: Permission = (1 << 16, "Read Message History");
const CREATE_THREADS: Permission = (1 << 35, "Create Public Threads");
const SEND_IN_THREADS: Permission = (1 << 38, "Send Messages in Threads");

pub(crate) const FOR_TASKS: &[Permission] = &[VIEW, SEND, HISTORY, CREATE_THREADS, SEND_IN_THREADS];
pub(crate) const IN_THREADS: &[Permission] = &[VIEW, HISTORY, SEND_IN_THREADS];
const FOR_APPROVALS: &[Permission] = &[VIEW, SEND, HISTORY];

/// Parses a set of permissions, which Discord sends as a number in a string.
pub(crate) fn bits(value: &Value) -> u64 {
    let all = string(value).parse::<u128>().unwrap_or(0);
    u64::try_from(all & u128::from(u64::MAX)).unwrap_or(0)
}

/// Returns the names of the `needed` permissions that are not `granted`, if there are any.
pub(crate) fn missing(granted: u64, needed: &[Permission]) -> Option<String> {
    let lacking = needed
        .iter()
        .filter(|(bit, _)| granted & (bit | ADMINISTRATOR) == 0);
    let names: Vec<_> = lacking.map(|(_, name)| *name).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns the hint that adds the bot to the server.
pub(crate) fn invitation(application: &str) -> String {
    let permissions: u64 = FOR_TASKS.iter().map(|(bit, _)| bit).sum();
    format!(
        "check `server`, or add the bot: https://discord.com/oauth2/authorize?client_id={application}\
         &scope=bot+applications.commands&permissions={permissions}"
    )
}

/// Returns the ids of the application and of its bot user.
pub(crate) async fn identify(rest: &Rest) -> Result<(String, String)> {
    let get = async |path| {
        let found = rest.get(path).await;
        found.map_err(|failure| failure.explain("read the bot's settings", "check `api` and bot_token_file"))
    };
    let (application, bot) = (get("/applications/@me").await?, get("/users/@me").await?);
    if !string(&application["interactions_endpoint_url"]).is_empty() {
        let message = "Discord sends this application's commands to a web address, so the bot would get none";
        let next = "clear Interactions Endpoint URL under General Information in Discord's Developer Portal";
        return Err(Error::local(Class::Precondition, message, next));
    }
    Ok((
        string(&application["id"]).to_owned(),
        string(&bot["id"]).to_owned(),
    ))
}

/// Returns an approval channel. Fails unless it is a text channel of the configured server.
pub(crate) async fn channel(rest: &Rest, config: &Config, id: &str) -> Result<Value> {
    let next = "check `channel` in [[approvals]], and that the bot may view that channel";
    let found = rest.get(&format!("/channels/{id}")).await;
    let found = found.map_err(|failure| failure.explain(&format!("read the channel {id}"), next))?;
    if found["guild_id"] != config.server.as_str() || !matches!(found["type"].as_u64(), Some(0 | 5)) {
        let message = format!("{id} is not a text channel of the server {}", config.server);
        return Err(Error::local(Class::Invalid, message, next));
    }
    Ok(found)
}

/// Computes the bot's permissions in a channel: those of its roles, changed by the channel's rules for everybody, then
/// for its roles, then for the bot itself.
fn permissions(server: &Value, roles: &[Value], bot: &str, channel: &Value) -> u64 {
    // The role of everybody has the server's id.
    let (everybody, itself) = ([server["id"].clone()], [Value::from(bot)]);
    let sum = |list: &Value, ids: &[Value], field: &str| {
        let own = items(list).iter().filter(|it| ids.contains(&it["id"]));
        own.fold(0, |all, it| all | bits(&it[field]))
    };
    let base = sum(&server["roles"], &everybody, "permissions") | sum(&server["roles"], roles, "permissions");
    let rules = &channel["permission_overwrites"];
    let apply = |all: u64, ids: &[Value]| (all & !sum(rules, ids, "deny")) | sum(rules, ids, "allow");
    [&everybody[..], roles, &itself[..]].into_iter().fold(base, apply) | (base & ADMINISTRATOR)
}

async fn check_user(config: &Config, user: &str) -> Result<String> {
    let found = People::default().client(config, user)?.whoami().await?;
    let (operator, token) = (
        found.operator.unwrap_or_default(),
        found.token.unwrap_or_default(),
    );
    let left = match token.expires_at_ms.saturating_sub(wall_ms()) / 60_000 {
        minutes @ ..120 => format!("{minutes}m"),
        minutes @ 120..2_880 => format!("{}h", minutes / 60),
        minutes => format!("{}d", minutes / 1_440),
    };
    let is_exposed =
        std::fs::metadata(&config.users[user]).is_ok_and(|it| it.permissions().mode() & 0o004 != 0);
    let remarks = [
        (
            operator.role == "viewer",
            "; a viewer cannot start tasks or decide",
        ),
        (operator.role == "admin", "; the role operator would be enough"),
        (token.no_approve, "; the token cannot decide approvals"),
        (is_exposed, "; everybody on this machine may read the file"),
    ];
    let remarks: String = remarks
        .iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, it)| *it)
        .collect();
    Ok(format!(
        "acts as {} ({}); the token expires in {left}{remarks}",
        operator.name, operator.role
    ))
}

async fn check_model(config: &Config, user: &str, model: &str) -> Result<String> {
    let found = People::default().client(config, user)?.list_providers().await?;
    let mut offered = found.providers.iter().flat_map(|provider| &provider.models);
    if offered.any(|it| {
        it.split('=')
            .next()
            .is_some_and(|name| name.eq_ignore_ascii_case(model))
    }) {
        return Ok(format!("a provider offers {model}"));
    }
    Err(Error::local(
        Class::NotFound,
        format!("no provider offers {model}"),
        "palyra provider ls",
    ))
}

async fn check_capability(config: &Config, user: &str, node: &str, name: &str) -> Result<String> {
    let request = GetNodeRequest {
        read: None,
        device_id: node.to_owned(),
    };
    let found = People::default().client(config, user)?.get_node(request).await?;
    let offered = found.node.unwrap_or_default().capabilities;
    if offered.iter().any(|it| it.name.eq_ignore_ascii_case(name)) {
        return Ok("the node offers it".to_owned());
    }
    let next = format!("palyra node describe {node}");
    Err(Error::local(Class::NotFound, "the node does not offer it", next))
}

async fn check_tool(config: &Config, user: &str, name: &str) -> Result<String> {
    let found = People::default().client(config, user)?.worker_policy().await?;
    let trusted = found.policy.unwrap_or_default().capabilities;
    if trusted.iter().any(|it| it.name.eq_ignore_ascii_case(name)) {
        return Ok("the worker policy lists it".to_owned());
    }
    let message = "the worker policy does not list it";
    Err(Error::local(
        Class::NotFound,
        message,
        "palyra worker policy show",
    ))
}

/// Checks the bot, the server and each approval channel, and passes each result to `report`.
async fn check_discord(config: &Config, report: &mut dyn FnMut(&str, Result<String>)) -> Result<()> {
    let rest = Rest::new(config)?;
    let (application, bot) = identify(&rest).await?;
    let get = async |path: String| {
        let found = rest.get(&path).await;
        found.map_err(|it| {
            it.explain(
                &format!("read the server {}", config.server),
                &invitation(&application),
            )
        })
    };
    let server = get(format!("/guilds/{}", config.server)).await?;
    let member = get(format!("/guilds/{}/members/{bot}", config.server)).await?;
    let lacks = |channel: &Value, needed| {
        missing(
            permissions(&server, items(&member["roles"]), &bot, channel),
            needed,
        )
    };
    let remark = lacks(&Value::Null, FOR_TASKS).filter(|_| config.tasks.is_some());
    let remark = remark.map(|names| format!("; /task works only in channels that give it: {names}"));
    report(
        "bot",
        Ok(format!(
            "is in the server {}{}",
            server["name"],
            remark.unwrap_or_default()
        )),
    );
    for settings in &config.approvals {
        let found = channel(&rest, config, &settings.channel).await;
        let found = found.and_then(|found| match lacks(&found, FOR_APPROVALS) {
            None => Ok(format!(
                "{} shows the approvals that {} can read",
                found["name"], settings.read_as
            )),
            Some(names) => {
                let message = format!("the bot lacks these permissions: {names}");
                Err(Error::local(
                    Class::Denied,
                    message,
                    "grant them under Edit Channel, Permissions",
                ))
            }
        });
        report(&format!("channel {}", settings.channel), found);
    }
    Ok(())
}

/// Prints one line for each check. Changes nothing, and does not log in to the gateway.
pub(crate) async fn check(config: &Config) -> Result<()> {
    let mut failures = 0;
    let mut report = |what: &str, result: Result<String>| match result {
        Ok(found) => say(&format!("ok      {what}: {found}")),
        Err(error) => {
            failures += 1;
            say(&format!("failed  {what}: {}", error.message));
            // The client library names the CLI's options, which this program lacks.
            let next = error
                .next
                .replace("--cacert FILE or PALYRA_CACERT", "cluster.ca_file");
            say(&format!("        next: {next}"));
        }
    };
    let mut valid = None;
    for user in config.users.keys() {
        let found = Box::pin(check_user(config, user)).await;
        valid = valid.or(found.is_ok().then_some(user));
        report(&format!("user {user}"), found);
    }
    if let Some((user, tasks)) = valid.zip(config.tasks.as_ref()) {
        report(
            "model",
            Box::pin(check_model(config, user, tasks.model.trim())).await,
        );
        for tool in tasks.tools() {
            if let Some(job) = tool.job {
                let found = Box::pin(check_capability(config, user, &job.device_id, &job.capability)).await;
                report(&format!("capability {}:{}", job.device_id, job.capability), found);
            } else if let Some(run) = tool.run {
                let found = Box::pin(check_tool(config, user, &run.tool)).await;
                report(&format!("tool {}", run.tool), found);
            }
        }
    }
    if let Err(error) = Box::pin(check_discord(config, &mut report)).await {
        report("bot", Err(error));
    }
    match failures {
        0 => Ok(()),
        _ => Err(Error::local(
            Class::Precondition,
            format!("{failures} of the checks failed"),
            "",
        )),
    }
}
