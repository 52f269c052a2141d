//! `palyra ssh` and `palyra ssh-config`: the system's ssh, with this program as its `ProxyCommand`.
//!
//! Invariant: ssh gives that command to a shell, so it contains only quoted words, and names that pass [`is_plain`].

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use palyra_client::Class;
use palyra_types::names::{PORT_RULE, SSH_PORT, is_port};
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};

use crate::shared::failure::{Failure, Result};
use crate::shared::forward::{self, CLOSING, Dialer};
use crate::shared::global::Global;
use crate::shared::hint::quoted;
use crate::shared::output::note;
use crate::shared::output::table::harmless;

/// The end of a node's host name.
pub(super) const SUFFIX: &str = "palyra";
/// The options of ssh that take a value.
const WITH_VALUE: &str = "BbcDEeFIiJLlmOoPpQRSWw";
/// A replica could pose as a machine whose host key is not known yet, so it must get no password and no agent.
const SETTINGS: [&str; 4] = [
    "PasswordAuthentication=no",
    "KbdInteractiveAuthentication=no",
    "ForwardAgent=no",
    "ServerAliveInterval=30",
];

/// The options that say how a host name leads to a node's SSH server.
#[derive(Debug, Args)]
pub(crate) struct Route {
    /// The name under which the nodes list their SSH server
    #[arg(long, value_name = "NAME", default_value = SSH_PORT, value_parser = parse_port)]
    port: String,
    /// The end of the host names, under which ssh records host keys. Give each cluster its own
    #[arg(long, value_name = "DOMAIN", default_value = SUFFIX, value_parser = parse_suffix)]
    suffix: String,
}

/// The options of `palyra ssh`.
#[derive(Debug, Args)]
pub(crate) struct Ssh {
    #[command(flatten)]
    route: Route,
    /// Be the ProxyCommand for this host
    #[arg(long, hide = true, value_name = "HOST")]
    carry: Option<String>,
    /// As for ssh: its options, the node with or without USER@, and a command
    #[arg(
        value_name = "ARGUMENT",
        required_unless_present = "carry",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    words: Vec<String>,
}

/// Whether a name means the same to a shell, to ssh and to Ansible.
pub(super) fn is_plain(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

pub(super) fn parse_port(text: &str) -> std::result::Result<String, String> {
    let name = text.trim().to_lowercase();
    is_port(&name).then_some(name).ok_or(format!(
        "{PORT_RULE}. `palyra node describe NODE` shows a node's ports"
    ))
}

fn parse_suffix(text: &str) -> std::result::Result<String, &'static str> {
    let name = text.trim_start_matches(['*', '.']).to_owned();
    // The block for the default suffix would also match a name below it.
    let is_usable = is_plain(&name) && name == name.to_lowercase() && !name.ends_with(&format!(".{SUFFIX}"));
    is_usable
        .then_some(name)
        .ok_or("write a domain in lower case that is not below .palyra, such as shops.fleet")
}

/// Keeps `palyra ssh -o NAME=VALUE` from being read as the output format.
pub(crate) fn protect_options(words: &mut Vec<OsString>) {
    let is_setting = |at: &usize| {
        let text = words[*at..]
            .iter()
            .take(2)
            .map(|word| word.to_string_lossy())
            .collect::<String>();
        text.starts_with("-o") && text.contains(['=', ' '])
    };
    let first = skip_long_options(words, 1)
        .filter(|at| words[*at] == "ssh")
        .and_then(|at| skip_long_options(words, at + 1));
    if let Some(at) = first.filter(is_setting) {
        words.insert(at, "--".into());
    }
}

/// Returns the index of the first word from `at` on that is neither a long option nor its value. Each long option
/// before the arguments of ssh has one value.
fn skip_long_options(words: &[OsString], mut at: usize) -> Option<usize> {
    while let Some(option) = words
        .get(at)
        .and_then(|word| word.to_str()?.strip_prefix("--"))
        .filter(|option| !option.is_empty())
    {
        at += if option.contains('=') { 1 } else { 2 };
    }
    Some(at).filter(|at| *at < words.len())
}

/// Splits the arguments of ssh into its options, the destination and the command. Options may follow the destination.
fn split(words: &[String]) -> (Vec<&String>, Option<&String>, Vec<&String>) {
    let mut options = Vec::new();
    let mut destination = None;
    let mut rest = words.iter().peekable();
    while let Some(word) = rest.next_if(|word| word.starts_with('-') || destination.is_none()) {
        match word.strip_prefix('-') {
            Some("-") => break,
            Some(letters) => {
                options.push(word);
                let value = letters
                    .find(|letter| WITH_VALUE.contains(letter))
                    .filter(|at| at + 1 == letters.len());
                options.extend(value.and_then(|_| rest.next()));
            }
            None => destination = Some(word),
        }
    }
    (options, destination.or_else(|| rest.next()), rest.collect())
}

/// The path of this program. A link in `PATH` is preferred, because it stays valid after an upgrade.
fn program() -> io::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut links = std::env::split_paths(&path).map(|dir| dir.join("palyra"));
    Ok(links
        .find(|link| link.canonicalize().is_ok_and(|target| target == own))
        .unwrap_or(own))
}

impl Default for Route {
    fn default() -> Route {
        Route {
            port: SSH_PORT.to_owned(),
            suffix: SUFFIX.to_owned(),
        }
    }
}

impl Route {
    fn node<'a>(&self, host: &'a str) -> &'a str {
        host.strip_suffix(&format!(".{}", self.suffix)).unwrap_or(host)
    }

    /// The [`Route::settings`] for a file, which people share.
    pub(super) fn settings_to_save(&self, global: &Global, context: &str) -> Result<Vec<String>> {
        if global.proxy.as_ref().is_some_and(|proxy| proxy.contains('@')) {
            return Err(Failure::usage(
                "the settings would contain the password of --proxy",
                "leave out --proxy, and set HTTPS_PROXY where ssh runs",
            ));
        }
        self.settings(global, context)
    }

    /// The options of ssh, each as `NAME=VALUE`.
    ///
    /// The command names this program's path and the context, because an editor has another environment.
    fn settings(&self, global: &Global, context: &str) -> Result<Vec<String>> {
        let absolute = |path: &Path| std::path::absolute(path).map(|full| full.display().to_string());
        let mut words = Vec::new();
        if ["PALYRA_HOME", "XDG_CONFIG_HOME"]
            .iter()
            .any(|name| std::env::var_os(name).is_some())
        {
            words.extend([
                "env".to_owned(),
                format!("PALYRA_HOME={}", absolute(&Global::home()?)?),
            ]);
        }
        words.extend([absolute(&program()?)?, "ssh".to_owned()]);
        let options = [
            (
                "--context",
                Some(context.to_owned()).filter(|name| !name.is_empty()),
            ),
            ("--endpoint", global.endpoint.clone()),
            ("--cacert", global.cacert.as_deref().map(absolute).transpose()?),
            ("--proxy", global.proxy.clone()),
            (
                "--timeout",
                global.timeout.map(|limit| format!("{}ms", limit.as_millis())),
            ),
            ("--port", Some(self.port.clone()).filter(|port| port != SSH_PORT)),
            (
                "--suffix",
                Some(self.suffix.clone()).filter(|suffix| suffix != SUFFIX),
            ),
        ];
        words.extend(
            options
                .into_iter()
                .filter_map(|(name, value)| Some([name.to_owned(), value?]))
                .flatten(),
        );
        if let Some(word) = words.iter().find(|word| word.contains(char::is_control)) {
            return Err(Failure::usage(
                format!("ssh cannot run a command that contains {word:?}"),
                "remove the control character",
            ));
        }
        let escaped = words
            .iter()
            .map(|word| quoted(Path::new(word)).replace('%', "%%"));
        let command = Vec::from_iter(escaped).join(" ");
        Ok([format!("ProxyCommand={command} --carry='%h'")]
            .into_iter()
            .chain(SETTINGS.map(str::to_owned))
            .collect())
    }
}

/// Runs `palyra ssh-config`.
pub(crate) async fn config(global: &Global, route: Route) -> Result {
    let settings = route.settings_to_save(global, &global.open()?.name)?;
    let lines = String::from_iter(
        settings
            .iter()
            .map(|setting| format!("    {}\n", setting.replacen('=', " ", 1))),
    );
    // The empty line allows for a file that does not end with a line break.
    let text = format!("\nHost *.{}\n{lines}", route.suffix);
    global.out().write(&text)
}

/// Runs `palyra ssh`. On success, this process becomes ssh.
pub(crate) async fn run(global: &Global, args: Ssh) -> Result {
    if let Some(host) = &args.carry {
        return carry(global, args.route.node(host), &args.route.port).await;
    }
    let (options, destination, command) = split(&args.words);
    if let Some(long) = options.iter().find(|option| option.starts_with("--")) {
        return Err(Failure::usage(
            format!("ssh has no option {long}"),
            "put the options of palyra first: palyra ssh --help",
        ));
    }
    if options.iter().any(|option| option.starts_with("-J")) {
        return Err(Failure::usage(
            "with -J, ssh would not connect through the cluster",
            "to jump through a node, add the block of `palyra ssh-config`, and run: ssh -J NODE.palyra HOST",
        ));
    } else if options.iter().any(|option| option.starts_with("-p")) {
        note(
            "warning: -p has no effect, because the machine lists its ports by name; choose one with --port NAME",
        );
    }
    let destination =
        destination.ok_or_else(|| Failure::usage("no node is named", "palyra ssh USER@NODE"))?;
    let (user, host) = destination.split_at(destination.rfind('@').map_or(0, |at| at + 1));
    if !is_plain(host) {
        return Err(Failure::usage(
            format!("{host:?} cannot be a host name"),
            "use the node's id: palyra node ls -o wide",
        ));
    }
    let host = format!("{}.{}", args.route.node(&host.to_lowercase()), args.route.suffix);
    let session = global.open()?;
    let settings = args.route.settings(global, &session.name)?;
    session.close().await;
    // ssh uses the first value of each setting, so the user's options take precedence.
    let mut ssh = std::process::Command::new("ssh");
    ssh.args(options)
        .args(settings.iter().map(|setting| format!("-o{setting}")));
    let error = ssh.args(["--", &[user, &host].concat()]).args(command).exec();
    Err(Failure::local(
        Class::Precondition,
        format!("cannot run ssh: {error}"),
        "install OpenSSH's client, such as the package openssh-client",
    ))
}

/// Carries one connection of ssh.
async fn carry(global: &Global, node: &str, port: &str) -> Result {
    let opened = async {
        let session = global.open()?;
        let dialer = Dialer::new(global, &session);
        Ok((dialer.connect(node, port).await?, dialer, session))
    };
    let (stream, dialer, session) = match opened.await {
        Ok(opened) => opened,
        Err(failure) => return disconnect(failure).await,
    };
    let id = stream.id().to_owned();
    // The pipes belong to this process alone, so it can read them without a thread.
    let input = enlarged(io::stdin().as_fd()).and_then(pipe::Receiver::from_owned_fd);
    let output = input.and_then(|input| {
        Ok((
            input,
            pipe::Sender::from_owned_fd(enlarged(io::stdout().as_fd())?)?,
        ))
    });
    let copy = async {
        match output {
            Ok((input, output)) => tokio::spawn(forward::pipe(stream, input, output))
                .await
                .map_err(io::Error::other)?,
            Err(_) => forward::stdio(stream).await,
        }
    };
    // Ctrl-C is for one ssh, but with `ControlPersist` other sessions share this connection.
    let _ignored = signal(SignalKind::interrupt())?;
    let (done, ()) = tokio::join!(copy, session.close());
    match dialer.explain(&id, node, done).await {
        // ssh has put the terminal into raw mode, in which a line feed does not return to the first column.
        Err(failure) if io::stderr().is_terminal() => {
            let code = failure.exit_code();
            let text = harmless(&failure.render(false).unwrap_or_default());
            write!(io::stderr(), "\r\n{}\r\n", text.trim_end().replace('\n', "\r\n"))?;
            Err(Failure::Silent(code))
        }
        done => done,
    }
}

/// Enlarges a pipe, so that ssh and this process wake each other less often.
fn enlarged(pipe: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let _ = nix::fcntl::fcntl(pipe, nix::fcntl::FcntlArg::F_SETPIPE_SZ(256 * 1024));
    pipe.try_clone_to_owned()
}

/// Reports a failure as an SSH server would. With `ControlPersist`, as under Ansible, ssh discards standard error.
async fn disconnect(failure: Failure) -> Result {
    if std::fs::read_link("/proc/self/fd/2").is_ok_and(|stderr| stderr != Path::new("/dev/null")) {
        return Err(failure);
    }
    let code = failure.exit_code();
    let text = failure.render(false).unwrap_or_default();
    let mut output = tokio::io::stdout();
    output
        .write_all(&disconnect_message(
            &Vec::from_iter(text.split_whitespace()).join(" "),
        ))
        .await?;
    output.flush().await?;
    // ssh writes before it reads, and would report only a broken pipe.
    let _ = tokio::time::timeout(
        CLOSING,
        tokio::io::copy(&mut tokio::io::stdin(), &mut tokio::io::sink()),
    )
    .await;
    Err(Failure::Silent(code))
}

/// A server's first line, and an `SSH_MSG_DISCONNECT` with the reason "service not available" (RFC 4253).
fn disconnect_message(text: &str) -> Vec<u8> {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(0).to_be_bytes();
    let payload = [
        &[1, 0, 0, 0, 7][..],
        &length(text.as_bytes()),
        text.as_bytes(),
        &[0; 4],
    ]
    .concat();
    let padding = 16 - (payload.len() + 5) % 8;
    let packet = [vec![padding as u8], payload, vec![0; padding]].concat();
    [&b"SSH-2.0-Palyra\r\n"[..], &length(&packet), &packet].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_is_found_among_any_options_of_ssh() {
        let options = [
            "",
            "-t",
            "-i key",
            "-ikey",
            "-vL 80:a:80",
            "-o A=b",
            "-lbob -4",
            "-J -t",
        ];
        for (before, after) in options.iter().flat_map(|a| options.map(|b| (a, b))) {
            for (dashes, command) in [("", ""), ("", "ls -l --"), ("--", "-x y")] {
                let line = format!("{before} me@till {after} {dashes} {command}");
                let words = Vec::from_iter(line.split_whitespace().map(str::to_owned));
                let (found, destination, rest) = split(&words);
                assert!(
                    found
                        .into_iter()
                        .eq(format!("{before} {after}").split_whitespace()),
                    "{line}"
                );
                assert!(
                    destination.unwrap() == "me@till" && rest.into_iter().eq(command.split_whitespace()),
                    "{line}"
                );
            }
        }
    }

    #[test]
    fn only_a_setting_of_ssh_is_kept_from_the_output_format() {
        for line in [
            "p ssh -- -o A=b n",
            "p --context c ssh --port=x -- -oA=b n",
            "p ssh n -o A=b",
            "p ssh -o json n",
            "p node ssh -o a=b",
            "p ssh --port",
        ] {
            let mut words = Vec::from_iter(line.split(' ').filter(|word| *word != "--").map(OsString::from));
            protect_options(&mut words);
            assert!(words.iter().eq(line.split(' ')), "{words:?}");
        }
    }
}
