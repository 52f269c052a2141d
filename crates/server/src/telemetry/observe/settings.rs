//! Reads the trace exporter's [`Settings`] from the `OTEL_*` environment variables.
//!
//! Error messages never quote a header or an endpoint, because either may contain a credential.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use palyra_platform::trace::Context;

/// The trace exporter's destination, sampling and batching settings.
pub(super) struct Settings {
    pub(super) url: Uri,
    pub(super) headers: HeaderMap,
    pub(super) gzip: bool,
    pub(super) timeout: Duration,
    pub(super) ca_file: Option<String>,
    /// The paths of the client certificate and its key.
    pub(super) identity: Option<(String, String)>,
    pub(super) sampler: Sampler,
    pub(super) resource: BTreeMap<String, String>,
    pub(super) delay: Duration,
    pub(super) queue: usize,
    pub(super) batch: usize,
}

#[derive(Clone, Copy)]
pub(super) struct Sampler {
    parent_based: bool,
    ratio: f64,
}

impl Sampler {
    fn read(name: Option<&str>, argument: Option<&str>) -> Result<Sampler> {
        let name = name.unwrap_or("parentbased_always_on");
        let root = name.strip_prefix("parentbased_");
        let ratio = match root.unwrap_or(name) {
            "always_on" => 1.0,
            "always_off" => 0.0,
            "traceidratio" => {
                let ratio = argument.unwrap_or("1").parse().ok();
                ratio
                    .filter(|ratio| (0.0..=1.0).contains(ratio))
                    .context("OTEL_TRACES_SAMPLER_ARG must be a number from 0 to 1")?
            }
            _ => bail!("OTEL_TRACES_SAMPLER must be [parentbased_]always_on, always_off or traceidratio"),
        };
        Ok(Sampler {
            parent_based: root.is_some(),
            ratio,
        })
    }

    pub(super) fn takes(self, parent: Context) -> bool {
        if self.parent_based && parent.span_id != 0 {
            return parent.sampled;
        }
        // W3C Trace Context makes the last 56 bits of a trace id random.
        const RANGE: u128 = 1 << 56;
        parent.trace_id % RANGE < (self.ratio * RANGE as f64) as u128
    }
}

impl Settings {
    /// Reads the settings. Returns `None` if tracing is off. An empty variable counts as unset.
    pub(super) fn read(environment: &dyn Fn(&str) -> Option<String>) -> Result<Option<Settings>> {
        let get = |name: &str| Some(environment(name)?.trim().to_owned()).filter(|value| !value.is_empty());
        let word = |name: &str| get(name).map(|value| value.to_ascii_lowercase());
        let otlp = |name: &str| {
            get(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
                .or_else(|| get(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        let exporter = word("OTEL_TRACES_EXPORTER");
        if word("OTEL_SDK_DISABLED").as_deref() == Some("true")
            || exporter
                .as_deref()
                .map_or(otlp("ENDPOINT").is_none(), |name| name == "none")
        {
            return Ok(None);
        }
        ensure!(
            exporter.is_none_or(|name| name == "otlp"),
            "OTEL_TRACES_EXPORTER must be otlp or none"
        );
        ensure!(
            otlp("PROTOCOL").is_none_or(|name| name.eq_ignore_ascii_case("http/protobuf")),
            "OTEL_EXPORTER_OTLP_PROTOCOL must be http/protobuf, which collectors take on port 4318"
        );
        let url = get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").unwrap_or_else(|| {
            let base = otlp("ENDPOINT").unwrap_or_else(|| "http://localhost:4318".to_owned());
            format!("{}/v1/traces", base.trim_end_matches('/'))
        });
        let attributes = pairs(get("OTEL_RESOURCE_ATTRIBUTES"));
        let mut resource = attributes.context("OTEL_RESOURCE_ATTRIBUTES must be a list like a=1,b=2")?;
        resource.extend(get("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name)));
        let (certificate, key) = (otlp("CLIENT_CERTIFICATE"), otlp("CLIENT_KEY"));
        ensure!(
            certificate.is_some() == key.is_some(),
            "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and _CLIENT_KEY must be set together"
        );
        let batching = |name, default| number(name, get(name), default);
        let timeout = number("OTEL_EXPORTER_OTLP_TIMEOUT", otlp("TIMEOUT"), 10_000)?;
        Ok(Some(Settings {
            url: endpoint(&url)
                .context("OTEL_EXPORTER_OTLP_ENDPOINT must be like http://HOST:4318, without a user")?,
            headers: headers(otlp("HEADERS"))
                .context("OTEL_EXPORTER_OTLP_HEADERS must be a list like a=1,b=2")?,
            gzip: otlp("COMPRESSION").is_some_and(|name| name.eq_ignore_ascii_case("gzip")),
            timeout: Duration::from_millis(timeout as u64),
            ca_file: otlp("CERTIFICATE"),
            identity: certificate.zip(key),
            sampler: Sampler::read(
                word("OTEL_TRACES_SAMPLER").as_deref(),
                get("OTEL_TRACES_SAMPLER_ARG").as_deref(),
            )?,
            resource,
            delay: Duration::from_millis(batching("OTEL_BSP_SCHEDULE_DELAY", 5_000)? as u64),
            queue: batching("OTEL_BSP_MAX_QUEUE_SIZE", 2_048)?,
            batch: batching("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 512)?,
        }))
    }
}

fn number(name: &str, text: Option<String>, default: usize) -> Result<usize> {
    let number = text.map_or(Some(default), |text| text.parse().ok());
    number
        .filter(|number| (1..=1_000_000).contains(number))
        .with_context(|| format!("{name} must be a number from 1 to 1000000"))
}

fn endpoint(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let authority = url.authority()?.as_str();
    let has_good_port = url.port_u16().is_some() || Some(authority) == url.host();
    (matches!(url.scheme_str()?, "http" | "https") && has_good_port && !authority.contains('@'))
        .then_some(url)
}

fn headers(text: Option<String>) -> Option<HeaderMap> {
    let header = |(name, value): (String, String)| {
        Some((
            HeaderName::try_from(name).ok()?,
            HeaderValue::try_from(value).ok()?,
        ))
    };
    pairs(text)?.into_iter().map(header).collect()
}

/// Parses a percent-encoded list such as `a=1,b=2`.
fn pairs(text: Option<String>) -> Option<BTreeMap<String, String>> {
    // Escape `+` and `&`, which the form decoder would otherwise interpret.
    let text = text.unwrap_or_default().replace('+', "%2B").replace('&', "%26");
    let pair = |part: &str| {
        let (key, value) = form_urlencoded::parse(part.as_bytes()).next()?;
        part.contains('=')
            .then(|| (key.trim().to_owned(), value.trim().to_owned()))
    };
    text.split(',')
        .filter(|part| !part.trim().is_empty())
        .map(pair)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "https://c.example/otlp/ ");

    fn read(variables: &[(&str, &str)]) -> Result<Option<Settings>> {
        Settings::read(&|name| Some(variables.iter().find(|(key, _)| *key == name)?.1.to_owned()))
    }

    #[test]
    fn tracing_is_off_when_disabled_or_no_endpoint_is_set() {
        assert!(read(&[]).unwrap().is_none());
        for off in [
            (ENDPOINT.0, ""),
            ("OTEL_SDK_DISABLED", "TRUE"),
            ("OTEL_TRACES_EXPORTER", "none"),
        ] {
            assert!(read(&[off, ENDPOINT]).unwrap().is_none(), "{off:?}");
        }
    }

    #[test]
    fn v1_traces_is_appended_only_to_the_generic_otlp_endpoint() {
        let headers = (
            "OTEL_EXPORTER_OTLP_HEADERS",
            "Authorization=Basic%20a+b==, x = 1,",
        );
        let settings = read(&[ENDPOINT, headers]).unwrap().unwrap();
        assert_eq!(settings.url, "https://c.example/otlp/v1/traces");
        assert_eq!(settings.headers["authorization"], "Basic a+b==");
        let own = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://t.example:1/in");
        assert_eq!(read(&[ENDPOINT, own]).unwrap().unwrap().url, own.1);
    }

    #[test]
    fn error_for_an_invalid_otel_variable_shows_its_name_but_not_its_value() {
        for wrong in [
            (ENDPOINT.0, "http://me:canary@c.example:1"),
            (ENDPOINT.0, "http://c.example:99999"),
            (ENDPOINT.0, "canary:4318"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "Authorization: canary"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
            ("OTEL_TRACES_SAMPLER", "xray"),
            ("OTEL_BSP_MAX_QUEUE_SIZE", "0"),
        ] {
            let said = format!("{:#}", read(&[wrong, ENDPOINT]).err().unwrap());
            assert!(said.contains(wrong.0) && !said.contains("canary"), "{said}");
        }
    }

    #[test]
    fn trace_sampler_follows_the_configured_ratio_or_the_parent_span() {
        let taken = |name, span_id, sampled| {
            let sampler = Sampler::read(Some(name), Some("0.25")).unwrap();
            let ids = (0..256).map(|top: u128| top << 48);
            ids.filter(|&trace_id| {
                sampler.takes(Context {
                    trace_id,
                    span_id,
                    sampled,
                })
            })
            .count()
        };
        assert_eq!(taken("parentbased_traceidratio", 0, false), 64);
        assert_eq!(taken("traceidratio", 1, true), 64);
        assert_eq!(taken("parentbased_always_off", 1, true), 256);
        assert_eq!(taken("parentbased_always_on", 1, false), 0);
    }
}
