//! `palyra console`: a link that signs a browser in to the web console.

use std::process::{Command, Stdio};

use clap::Args;
use palyra_client::{Class, Client};

use crate::nouns::browser::Create;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::{Format, note};

/// The options of `palyra console`.
#[derive(Debug, Args)]
pub(crate) struct Console {
    /// Print the sign-in link instead of opening a browser
    #[arg(long)]
    print: bool,
    /// The URL that browsers use to reach the cluster, such as a proxy's URL. Default: a replica's advertised address
    #[arg(long, env = "PALYRA_CONSOLE_URL", value_parser = base_url)]
    url: Option<String>,
    #[command(flatten)]
    session: Create,
}

/// Normalises an address that the user entered to an HTTPS base URL, without a trailing `/console`.
pub(crate) fn base_url(text: &str) -> std::result::Result<String, String> {
    let url = palyra_host::url::Parts::of(text.trim());
    let rest = url.rest.trim_end_matches('/').trim_end_matches("/console");
    if url.scheme_or("https") != "https" || rest.is_empty() || rest.contains(['#', '?', '@', ' ']) {
        return Err("write it as https://HOST:7440, or https://HOST/PATH behind a proxy".to_owned());
    }
    Ok(format!("https://{rest}"))
}

/// Creates the sign-in link, and opens or prints it.
pub(crate) async fn run(global: &Global, console: Console) -> Result {
    let session = global.open()?;
    let base = match console.url {
        Some(url) => url,
        None => advertised(&session.client).await?,
    };
    let made = console.session.send(global, &session.client).await?;
    let link = format!("{base}/console/sign-in#secret={}", made.secret);
    if matches!(global.output, Format::Json | Format::Yaml) {
        global
            .out()
            .one(&serde_json::json!({ "url": link }), made.write.into(), &[])?;
    } else if console.print || !open(&link) {
        global.out().write(&format!("{link}\n"))?;
        note("the link works only once, and expires in one minute");
    } else {
        note(&format!(
            "opening {base}/console/; if no browser opens: palyra console --print"
        ));
    }
    session.close().await;
    Ok(())
}

/// The HTTP address of the replica that responds, or of another one that serves HTTP.
async fn advertised(client: &Client) -> Result<String> {
    let status = client.status().await?;
    let served_by = status.read.unwrap_or_default().served_by;
    let serving = status
        .replicas
        .iter()
        .filter(|replica| replica.reachable && !replica.http_addr.is_empty());
    let replica = serving
        .min_by_key(|replica| replica.id != served_by)
        .ok_or_else(|| {
            Failure::local(
                Class::Precondition,
                "no replica serves the console",
                "upgrade the replicas, and leave listen.http on in palyrad.toml",
            )
        })?;
    Ok(format!("https://{}", replica.http_addr))
}

/// Opens `link` in a browser. Returns false if there is no desktop or the browser cannot be started.
pub(crate) fn open(link: &str) -> bool {
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"]
        .iter()
        .any(|name| std::env::var_os(name).is_some());
    let program = match std::env::var_os("BROWSER") {
        Some(chosen) => chosen,
        None if cfg!(target_os = "macos") => "open".into(),
        None if has_desktop => "xdg-open".into(),
        None => return false,
    };
    Command::new(program)
        .arg(link)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::base_url;

    #[test]
    fn console_url_is_normalised_and_requires_https() {
        for text in ["ops.example/p", " HTTPS://ops.example/p/console/ "] {
            assert_eq!(base_url(text).as_deref(), Ok("https://ops.example/p"));
        }
        assert!(base_url("http://ops.example").is_err());
    }
}
