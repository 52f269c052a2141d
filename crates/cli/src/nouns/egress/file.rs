//! Reads and writes the egress policy as a TOML file.
//!
//! [`read`] accepts everything that [`render`] prints. An unknown key is an error, and a missing list is empty.

use std::path::Path;

use palyra_host::{duration, text};
use palyra_types::allowlist::{Allowlist, PRIVATE_RANGES};
use toml::{Table, Value};

use crate::shared::failure::{Failure, Result};
use crate::shared::values::{SIZES, parse_size};

/// The maximum size of a policy file. It leaves room for comments and several policies of 64 KiB each.
const FILE_MAX: u64 = 1 << 20;
const KEYS: &str = "schemes, hosts, dns_suffixes, ports, allow_private, tolerated, max_connections, \
                    max_sent_bytes, max_received_bytes and idle_timeout";
const TIMES: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

type Parsed<T> = std::result::Result<T, String>;

/// Reads and normalises a policy. The path `-` means standard input, and `FILE#NAME` the table `[NAME]` of a file.
pub(super) fn read(path: &Path) -> Result<Allowlist> {
    let (path, name) = match path.to_str().and_then(|path| path.rsplit_once('#')) {
        Some((file, name)) if !path.exists() => (Path::new(file), Some(name)),
        _ => (path, None),
    };
    let text = text::read_argument(path, FILE_MAX).map_err(|error| Failure::file("read", path, &error))?;
    parse(&text, name).map_err(|cause| {
        Failure::usage(
            format!("{}: {cause}", path.display()),
            "docs/reference/egress-policy.md describes the file",
        )
    })
}

fn parse(text: &str, name: Option<&str>) -> Parsed<Allowlist> {
    let file: Table =
        toml::from_str(text).map_err(|error| text::explain(&error.to_string(), text, error.span()))?;
    let mut list = Allowlist::default();
    for (key, value) in choose(&file, name)? {
        set(&mut list, key, value).map_err(|cause| format!("`{key}` {cause}"))?;
    }
    list.canonical()
}

fn choose<'a>(file: &'a Table, name: Option<&str>) -> Parsed<&'a Table> {
    let tables: Vec<&Table> = file.values().filter_map(Value::as_table).collect();
    let names = || file.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
    match (name, tables.as_slice()) {
        (None, []) => Ok(file),
        (Some(name), []) => Err(format!("the file has no tables; omit #{name}")),
        _ if tables.len() < file.len() => {
            Err("the file has both top-level keys and tables; use only one of them".to_owned())
        }
        (None, [only]) => Ok(only),
        (None, _) => Err(format!(
            "there are several policies ({}); choose one as FILE#NAME",
            names()
        )),
        (Some(name), _) => {
            let table = file.get(name).and_then(Value::as_table);
            table.ok_or_else(|| format!("there is no table [{name}], only {}", names()))
        }
    }
}

fn set(list: &mut Allowlist, key: &str, value: &Value) -> Parsed<()> {
    match key {
        "schemes" => list.schemes = strings(value)?,
        "hosts" => list.hosts = names(value)?,
        "dns_suffixes" => list.dns_suffixes = names(value)?,
        "tolerated" => list.tolerated = names(value)?,
        "ports" => {
            let ports: Option<_> = entries(value).iter().map(number).collect();
            list.ports = ports.ok_or("must be numbers from 1 to 65535, like [80, 443]")?;
        }
        "allow_private" => {
            list.allow_private = match value {
                Value::Boolean(true) => PRIVATE_RANGES.map(String::from).to_vec(),
                Value::Boolean(false) => Vec::new(),
                _ => strings(value).map_err(|_| "must be true, false, or ranges like [\"10.1.0.0/16\"]")?,
            };
        }
        "max_connections" => list.max_connections = positive(number(value), "256")?,
        "max_sent_bytes" => list.max_sent_bytes = positive(size(value), "\"100MiB\"")?,
        "max_received_bytes" => list.max_received_bytes = positive(size(value), "\"100MiB\"")?,
        "idle_timeout" => {
            let time = value.as_str().and_then(|text| duration::parse(text).ok());
            list.idle_timeout_ms =
                positive(time.and_then(|time| time.as_millis().try_into().ok()), "\"90s\"")?;
        }
        _ => return Err(format!("is unknown; the keys are {KEYS}")),
    }
    Ok(())
}

/// Rejects a limit of 0, because users would expect "none" or "unlimited" but would get the default.
fn positive<T: Default + PartialEq>(limit: Option<T>, example: &str) -> Parsed<T> {
    limit
        .filter(|limit| *limit != T::default())
        .ok_or_else(|| format!("must be a whole value above 0, like {example}"))
}

fn entries(value: &Value) -> &[Value] {
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn strings(value: &Value) -> Parsed<Vec<String>> {
    let strings: Option<_> = entries(value)
        .iter()
        .map(|entry| Some(entry.as_str()?.trim().to_owned()))
        .collect();
    strings.ok_or_else(|| "must be a list of strings".to_owned())
}

fn names(value: &Value) -> Parsed<Vec<String>> {
    let convert = |name: &String| to_ascii(name).map_err(|cause| format!("has {name:?}: {cause}"));
    strings(value)?.iter().map(convert).collect()
}

fn number<T: TryFrom<i64>>(value: &Value) -> Option<T> {
    value
        .as_integer()
        .or_else(|| value.as_str()?.trim().parse().ok())?
        .try_into()
        .ok()
}

fn size(value: &Value) -> Option<u64> {
    number(value).or_else(|| parse_size(value.as_str()?))
}

/// Converts an international domain name to ASCII (UTS 46, non-transitional). Returns any other host unchanged.
pub(crate) fn to_ascii(host: &str) -> std::result::Result<String, &'static str> {
    if host.is_ascii() && !host.to_ascii_lowercase().contains("xn--") {
        return Ok(host.to_owned());
    }
    let ascii = idna::domain_to_ascii_cow(host.as_bytes(), idna::AsciiDenyList::URL);
    ascii
        .map(String::from)
        .map_err(|_| "the host is not a valid international domain name")
}

/// Formats the policy as TOML. A limit that has its default value is shown as a comment.
pub(super) fn render(list: &Allowlist) -> String {
    let array = |entries: &[String]| {
        let quoted: Vec<String> = entries
            .iter()
            .map(|entry| Value::from(entry.as_str()).to_string())
            .collect();
        match quoted.len() {
            ..=3 => format!("[{}]", quoted.join(", ")),
            _ => format!("[\n    {},\n]", quoted.join(",\n    ")),
        }
    };
    let private = match list.allow_private.as_slice() {
        [] => "false".to_owned(),
        ranges if ranges == PRIVATE_RANGES => "true".to_owned(),
        ranges => array(ranges),
    };
    let limits = list.limits();
    let lines = [
        ("schemes", array(&list.schemes), true),
        ("hosts", array(&list.hosts), true),
        ("dns_suffixes", array(&list.dns_suffixes), true),
        ("ports", format!("{:?}", list.ports), true),
        ("allow_private", private, true),
        ("tolerated", array(&list.tolerated), true),
        (
            "max_connections",
            limits.connections.to_string(),
            list.max_connections > 0,
        ),
        (
            "max_sent_bytes",
            with_unit(limits.sent_bytes, &SIZES),
            list.max_sent_bytes > 0,
        ),
        (
            "max_received_bytes",
            with_unit(limits.received_bytes, &SIZES),
            list.max_received_bytes > 0,
        ),
        (
            "idle_timeout",
            with_unit(limits.idle_ms, &TIMES),
            list.idle_timeout_ms > 0,
        ),
    ];
    lines
        .map(|(key, value, set)| format!("{}{key} = {value}\n", if set { "" } else { "# " }))
        .concat()
}

fn with_unit(amount: u64, units: &[(&str, u64)]) -> String {
    let (unit, factor) = units
        .iter()
        .find(|(_, factor)| amount.is_multiple_of(*factor))
        .unwrap_or(&("", 1));
    format!("\"{}{unit}\"", amount / factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn egress_policy_file_is_normalised_and_survives_a_round_trip() {
        let text = "schemes = 'HTTPS'\nhosts = [' Bücher.example. ', '[2606:4700:0::1]', 'b', 'a', 'A']\n\
                    dns_suffixes = ['.münchen.example']\nports = [443, '80']\nallow_private = true\n\
                    max_sent_bytes = '5 mib'\nmax_received_bytes = 1001\nidle_timeout = '1500ms'";
        let list = parse(text, None).unwrap();
        assert_eq!(list.hosts, ["2606:4700::1", "a", "b", "xn--bcher-kva.example"]);
        assert_eq!(list.dns_suffixes, ["xn--mnchen-3ya.example"]);
        assert_eq!((list.max_sent_bytes, list.idle_timeout_ms), (5 << 20, 1500));
        assert!(render(&list).contains("ports = [80, 443]\nallow_private = true\n"));
        for list in [
            list,
            Allowlist::default(),
            parse("[a]\nallow_private = ['10.1.2.3']", None).unwrap(),
        ] {
            assert_eq!(parse(&render(&list), None), Ok(list));
        }
    }

    #[test]
    fn error_for_an_invalid_egress_policy_file_explains_the_cause() {
        for (text, cause) in [
            ("host = ['a']", "`host` is unknown"),
            ("hosts = ['*.example.com']", "no patterns"),
            ("hosts = ['example.com:443']", "without scheme, port"),
            ("dns_suffixes = ['']", "the host is missing"),
            ("dns_suffixes = ['1.1.1.1']", "belongs in `hosts`"),
            ("schemes = ['wss']", "WebSockets"),
            ("ports = [65979]", "1 to 65535"),
            ("allow_private = ['127.0.0.0/8']", "must lie in"),
            ("allow_private = ['10.0.0.0/7']", "must lie in"),
            ("allow_private = ['10.1.2.3/8']", "behind the prefix"),
            ("max_connections = 0", "above 0"),
            ("max_sent_bytes = '99999999TiB'", "like \"100MiB\""),
            ("idle_timeout = '25h'", "at most 24h"),
            ("[a]\n[b]", "(a, b); choose one"),
            ("ports = [1]\n[b]", "both top-level keys and tables"),
            (&format!("hosts = [{}]", "'a',".repeat(1025)), "at most 1024"),
        ] {
            let said = parse(text, None).unwrap_err();
            assert!(said.contains(cause), "{text}: {said}");
        }
    }
}
