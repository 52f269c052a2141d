//! Audit exports: the settings that only they have, and the request that stores a batch in an S3 bucket.
//!
//! The crate `palyra_audit` chooses and renders the batches. Invariant: the S3 keys are stored only as ciphertext, and
//! are in no reply or error.

use bytes::Bytes;
use palyra_host::url::Parts;
use palyra_proto::notify::v1 as wire;
use palyra_state::limits;
use palyra_state::notify::{Format, Message, Receiver, S3, Spec};
use zeroize::Zeroizing;

use super::deliver::address;
use super::deliver::transport::ReceiverObject;
use super::format::{self, Rendered};
use super::{seal, unseal};
use crate::base::error::Error;
use crate::control::handle::Handle;

/// Returns the bucket and the prefix of an `s3://` URL.
fn bucket_of(url: &str) -> Option<(&str, &str)> {
    let url = Parts::of(url);
    let (bucket, prefix) = url.rest.split_once('/').unwrap_or((url.rest, ""));
    (url.scheme? == "s3").then(|| (bucket, prefix.trim_matches('/')))
}

fn is_plain(name: &str) -> bool {
    name.starts_with(|one: char| one.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// Returns the URL of the store, whose host the address rules judge.
fn store_url(s3: &S3, bucket: &str) -> String {
    let aws = format!("https://s3.{}.amazonaws.com", s3.region);
    let url = if s3.endpoint.is_empty() {
        &aws
    } else {
        &s3.endpoint
    };
    match s3.virtual_host {
        true => url.replacen("://", &format!("://{bucket}."), 1),
        false => url.clone(),
    }
}

/// A checked destination in a bucket.
pub(super) struct Destination {
    pub(super) s3: S3,
    /// `s3://BUCKET/PREFIX`, which is no secret.
    pub(super) address: String,
    pub(super) store_url: String,
}

/// Checks the S3 options of a request for `url`. Returns `None` if the URL is not that of a bucket.
pub(super) fn destination(
    handle: &Handle,
    (name, url): (&str, &str),
    request: &wire::CreateReceiverRequest,
    stored: Option<&Receiver>,
) -> Result<Option<Destination>, Error> {
    let asked = request.spec.clone().unwrap_or_default();
    let keys = [
        &request.s3_access_key,
        &request.s3_secret_key,
        &request.s3_session_token,
    ]
    .map(|key| key.trim());
    let Some((bucket, prefix)) = bucket_of(url) else {
        if keys != [""; 3] || asked.s3_virtual_host || !(asked.s3_endpoint + &asked.s3_region).is_empty() {
            return Err(Error::invalid(
                "url",
                "the S3 options need a bucket",
                "write it as s3://BUCKET/PREFIX",
            ));
        }
        return Ok(None);
    };
    let is_segment = |part: &str| {
        !matches!(part, "" | "." | "..") && !part.contains(|one: char| one.is_control() || one == '?')
    };
    if !is_plain(bucket) || !(prefix.is_empty() || prefix.split('/').all(is_segment)) {
        let cause = "its bucket or prefix is not valid";
        return Err(Error::invalid("url", cause, "write it as s3://BUCKET/PREFIX"));
    }
    if !request.secret.trim().is_empty() {
        return Err(Error::invalid(
            "secret",
            "objects in a bucket are not signed",
            "leave it out",
        ));
    }
    let stored = stored.and_then(|it| it.spec.s3.as_ref());
    let endpoint = endpoint_of(&asked.s3_endpoint)?;
    // A request that omits the endpoint by mistake must not send the journal to AWS.
    if keys == [""; 3] && stored.is_some_and(|stored| stored.endpoint != endpoint) {
        let (cause, next) = (
            "it differs from the stored one",
            "repeat it, or give the other store's keys too",
        );
        return Err(Error::invalid("s3_endpoint", cause, next));
    }
    let s3 = S3 {
        endpoint,
        region: match asked.s3_region.trim() {
            "" => "us-east-1".to_owned(),
            region if is_plain(region) => region.to_owned(),
            _ => {
                return Err(Error::invalid(
                    "s3_region",
                    "it is not a name",
                    "write it as eu-west-1",
                ));
            }
        },
        virtual_host: asked.s3_virtual_host,
        keys_sealed: sealed_keys(handle, name, keys, stored)?,
    };
    Ok(Some(Destination {
        address: format!("s3://{bucket}/{prefix}").trim_end_matches('/').to_owned(),
        store_url: store_url(&s3, bucket),
        s3,
    }))
}

fn endpoint_of(typed: &str) -> Result<String, Error> {
    let typed = typed.trim().trim_end_matches('/').to_ascii_lowercase();
    let url = Parts::of(&typed);
    if !url.is_origin() {
        let next = "write it as https://HOST:PORT, and give the bucket in the URL";
        return Err(Error::invalid("s3_endpoint", "it has a path or a user", next));
    }
    Ok(if typed.is_empty() {
        String::new()
    } else {
        format!("{}://{}", url.scheme_or("https"), url.server)
    })
}

/// Seals the access key id, the secret key and the session token. Returns no bytes to keep the stored keys.
fn sealed_keys(handle: &Handle, name: &str, keys: [&str; 3], stored: Option<&S3>) -> Result<Bytes, Error> {
    if keys == [""; 3] && stored.is_some() {
        return Ok(Bytes::new());
    }
    if keys[..2].contains(&"") {
        let next = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give s3_access_key and s3_secret_key";
        return Err(Error::invalid(
            "s3_secret_key",
            "a bucket needs an access key and its secret",
            next,
        ));
    }
    let text = Zeroizing::new(keys.join("\n"));
    if text.len() > limits::SECRET_VALUE || keys.iter().any(|key| key.contains(char::is_control)) {
        return Err(Error::invalid(
            "s3_secret_key",
            "a key is too long, or has several lines",
            "give the key alone",
        ));
    }
    match stored.and_then(|s3| unseal(handle, name, &s3.keys_sealed).ok()) {
        Some(known) if known == text => Ok(Bytes::new()),
        _ => seal(handle, name, &text),
    }
}

/// Completes a receiver's settings with the bucket and the start of an export.
pub(super) fn complete(
    spec: &mut Spec,
    asked: &wire::ReceiverSpec,
    destination: Option<Destination>,
    stored: Option<&Receiver>,
) -> Result<(), Error> {
    if let Some(Destination { s3, address, .. }) = destination {
        if asked.format.trim().is_empty() {
            spec.set_format(Format::Journal);
        }
        if spec.format() != Format::Journal {
            return Err(Error::invalid(
                "format",
                "a bucket takes only an audit export",
                "use the format journal",
            ));
        }
        (spec.s3, spec.address) = (Some(s3), address);
    }
    let (start, before) = (
        asked.start.trim().to_lowercase(),
        stored.map(|it| it.spec.starts_now),
    );
    spec.starts_now = match start.as_str() {
        "" => before.unwrap_or(false),
        _ if spec.format() != Format::Journal => {
            return Err(Error::invalid(
                "start",
                "only an audit export has a start",
                "leave it out",
            ));
        }
        "oldest" => false,
        "now" => true,
        _ => return Err(Error::invalid("start", "it is unknown", "use oldest or now")),
    };
    if before.is_some_and(|before| before != spec.starts_now) {
        let next = "leave it out, or create an export with another name";
        return Err(Error::invalid("start", "the export has already started", next));
    }
    Ok(())
}

/// Returns the settings that only an export has. The other fields are empty.
pub(super) fn to_wire(spec: &Spec) -> wire::ReceiverSpec {
    let s3 = spec.s3.clone().unwrap_or_default();
    let start = match (spec.format(), spec.starts_now) {
        (Format::Journal, true) => "now",
        (Format::Journal, false) => "oldest",
        _ => "",
    };
    wire::ReceiverSpec {
        start: start.to_owned(),
        s3_endpoint: s3.endpoint,
        s3_region: s3.region,
        s3_virtual_host: s3.virtual_host,
        ..wire::ReceiverSpec::default()
    }
}

/// Renders a message for an HTTP receiver of any format.
pub(super) fn render(handle: &Handle, it: &Receiver, id: &str, message: &Message) -> Rendered {
    if it.spec.format() != Format::Journal {
        return format::render(it, id, message);
    }
    Rendered {
        content_type: "application/x-ndjson",
        headers: Vec::new(),
        body: palyra_audit::render(&handle.view(), it, message).body,
    }
}

/// Builds the object for a message of an export to a bucket.
pub(super) fn object(
    handle: &Handle,
    it: &Receiver,
    s3: &S3,
    message: &Message,
) -> Result<ReceiverObject, String> {
    let keys =
        unseal(handle, &it.name, &s3.keys_sealed).map_err(|_| "this replica cannot unseal the S3 keys")?;
    let (view, spec) = (handle.view(), &it.spec);
    let sealed =
        unseal(handle, &it.name, &spec.url_sealed).map_err(|_| "this replica cannot unseal the URL")?;
    let (bucket, prefix) = bucket_of(&spec.address).ok_or("the address is not that of a bucket")?;
    let (rendered, url) = (palyra_audit::render(&view, it, message), store_url(s3, bucket));
    let mut keys = keys.split('\n').map(|key| Zeroizing::new(key.to_owned()));
    Ok(ReceiverObject {
        route: address::route(&view, &url, spec)?,
        headers: super::destination::Destination::parse(&sealed)
            .headers
            .into_iter()
            .collect(),
        store: s3.clone(),
        keys: std::array::from_fn(|_| keys.next().unwrap_or_default()),
        bucket: bucket.to_owned(),
        key: format!("{prefix}/{}", rendered.name)
            .trim_start_matches('/')
            .to_owned(),
        body: rendered.body.into(),
    })
}
