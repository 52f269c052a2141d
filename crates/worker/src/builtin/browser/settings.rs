//! Turns a session's parameters into Chromium's command line and the preferences of its new profile.
//!
//! Invariants: a parameter never becomes a flag; every request goes to the egress proxy; every certificate is verified.
//! `docs/guides/browser.md` lists the protections that these settings turn off, and must change with them.

use std::ops::RangeInclusive;

use serde::Deserialize;
use serde_json::{Value, json};

use super::PORT;
use crate::egress::listener;

const BLANK: &str = "about:blank";
/// The accepted widths and heights, in pixels. A window of the largest size takes 64 MiB for each frame.
const SIDES: RangeInclusive<u32> = 100..=4_096;

const FLAGS: &[&str] = &[
    "--headless",
    // Chromium's sandbox needs namespaces, which the worker's sandbox forbids.
    "--no-sandbox",
    "--disable-gpu",
    // Older releases keep shared memory in files, for which the sandbox's `/dev/shm` is too small.
    "--disable-dev-shm-usage",
    "--disk-cache-size=33554432",
    // Without toolbars, a page has the whole size of the window.
    "--kiosk",
    "--disable-infobars",
    // By default, requests for loopback bypass the proxy, so a page could reach the debugging port.
    "--proxy-bypass-list=<-loopback>",
    "--disable-quic",
    "--webrtc-ip-handling-policy=disable_non_proxied_udp",
    // These stop Chromium's own requests, each of which the journal would record as a refusal.
    "--no-first-run",
    "--allow-browser-signin=false",
    "--disable-background-networking",
    "--disable-component-extensions-with-background-pages",
    "--disable-component-update",
    // Some components are requested in spite of the previous flag.
    "--component-updater=url-source=about:blank",
    "--disable-extensions",
    "--disable-features=AutofillServerCommunication,HttpsUpgrades,MediaRouter,NetworkTimeServiceQuerying,\
     OptimizationHints,Translate",
    "--disable-field-trial-config",
    "--disable-sync",
    "--password-store=basic",
    // Clients expect every tab to keep running, and a page to load again when they go back to it.
    "--disable-back-forward-cache",
    "--disable-background-timer-throttling",
    "--disable-backgrounding-occluded-windows",
    "--disable-renderer-backgrounding",
];

/// The parameters of a session.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with url, width and height")]
struct Params {
    url: Option<String>,
    width: Option<u32>,
    height: Option<u32>,
}

/// Builds Chromium's arguments, except for the profile's directory, from the tool's standard input.
///
/// Errors: the parameters are invalid. The message names the cause.
pub(super) fn arguments(input: &str) -> Result<Vec<String>, String> {
    let params: Option<Params> = match input.trim_start_matches('\u{feff}').trim() {
        "" => None,
        json => serde_json::from_str(json).map_err(|error| error.to_string())?,
    };
    let params = params.unwrap_or_default();
    let side = |name: &str, pixels: u32| {
        let why = || {
            format!(
                "{name} {pixels} is not between {} and {}",
                SIDES.start(),
                SIDES.end()
            )
        };
        SIDES.contains(&pixels).then_some(pixels).ok_or_else(why)
    };
    let width = side("width", params.width.unwrap_or(1280))?;
    let height = side("height", params.height.unwrap_or(720))?;
    let mut all: Vec<String> = FLAGS.iter().map(|flag| (*flag).to_owned()).collect();
    all.extend([
        format!("--remote-debugging-port={PORT}"),
        format!("--proxy-server=http://{}:{}", listener::HOST, listener::PORT),
        format!("--window-size={width},{height}"),
        format!("--screen-info={{{width}x{height}}}"),
        "--".to_owned(),
        first_page(params.url.as_deref().unwrap_or_default().trim())?.to_owned(),
    ]);
    Ok(all)
}

fn first_page(url: &str) -> Result<&str, String> {
    if url.is_empty() || url.eq_ignore_ascii_case(BLANK) {
        return Ok(BLANK);
    }
    let parts = palyra_host::url::Parts::of(url);
    let is_web = matches!(parts.scheme_or(""), "http" | "https")
        && parts
            .rest
            .starts_with(|first: char| first.is_alphanumeric() || first == '[');
    if is_web && !url.contains(|it: char| it.is_whitespace() || it.is_control()) {
        return Ok(url);
    }
    Err(format!("url {url:?} is not an http or https URL, or {BLANK}"))
}

/// The profile's preferences. Chromium trusts the CAs in the PEM text `bundle`, in addition to its own.
pub(super) fn preferences(bundle: &str) -> Value {
    let authorities: Vec<String> = bundle
        .split("-----BEGIN CERTIFICATE-----")
        .skip(1)
        .filter_map(|rest| rest.split_once("-----END CERTIFICATE-----"))
        .map(|(base64, _)| base64.split_whitespace().collect())
        .collect();
    json!({
        // This is the preference behind the policy `CACertificates`, whose file would have to be in `/etc`. Chromium
        // enforces the name constraints of these CAs.
        "certificates": { "ca_certificates": authorities },
        // The rest stops requests that no page has made: captive portal checks, dictionaries, password leak checks,
        // speculative connections and Safe Browsing.
        "alternate_error_pages": { "enabled": false },
        "browser": { "enable_spellchecking": false },
        "spellcheck": { "dictionaries": [], "dictionary": "" },
        "credentials_enable_service": false,
        "profile": { "password_manager_leak_detection": false },
        "net": { "network_prediction_options": 2 },
        "safebrowsing": { "enabled": false },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browser_parameters_have_defaults_and_errors_name_the_bad_one() {
        for empty in [
            "",
            "null",
            "\u{feff}{}\r\n",
            r#"{"url": " About:Blank", "width": null}"#,
        ] {
            let all = arguments(empty).unwrap();
            assert!(all.contains(&"--window-size=1280,720".to_owned()), "{empty}");
            assert_eq!(all.last().unwrap(), BLANK);
        }
        for (input, named) in [
            (r#"{"url": "--no-proxy-server"}"#, "--no-proxy-server"),
            (r#"{"url": "file:///etc/passwd"}"#, "file:"),
            (r#"{"url": "view-source:https://a.test"}"#, "view-source:"),
            (r#"{"url": "https://"}"#, "url"),
            (r#"{"width": 99}"#, "width 99"),
            (r#"{"height": 4097}"#, "height 4097"),
            (r#"{"flags": []}"#, "flags"),
            ("7", "an object with url"),
        ] {
            let why = arguments(input).unwrap_err();
            assert!(why.contains(named), "{input}: {why}");
        }
    }

    #[test]
    fn browser_url_never_changes_the_flags() {
        let pieces = [
            "https://", "HTTP://", "a.test", "--", "-", " ", "\n", "\0", "file:", "/", "=", "é",
        ];
        let (flags, mut seed, mut accepted) = (arguments("").unwrap(), 7_u64, 0);
        for _ in 0..2_000 {
            let url = [(); 4].map(|()| {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                pieces[(seed >> 33) as usize % pieces.len()]
            });
            let Ok(all) = arguments(&json!({ "url": url.concat() }).to_string()) else {
                continue;
            };
            let (page, rest) = all.split_last().unwrap();
            assert_eq!(rest, &flags[..flags.len() - 1]);
            assert!(
                page == BLANK || page.to_lowercase().starts_with("http"),
                "{page:?}"
            );
            assert!(!page.contains([' ', '\n', '\0']), "{page:?}");
            accepted += 1;
        }
        assert!(accepted > 10, "{accepted}");
    }

    #[test]
    fn browser_trusts_each_certificate_of_a_bundle() {
        let one = |body: &str| {
            format!("# x\r\n-----BEGIN CERTIFICATE-----\r\n{body}\r\n-----END CERTIFICATE-----\r\n")
        };
        let trusted = preferences(&(one("AA\r\nBB") + &one("CC==")));
        assert_eq!(
            trusted["certificates"]["ca_certificates"],
            json!(["AABB", "CC=="])
        );
    }
}
