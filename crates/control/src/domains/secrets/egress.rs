//! Operator handlers for the egress policy and the list of trusted egress proxies.

mod proxy;

use palyra_proto::egress::v1 as wire;
use palyra_proto::transcode;
use palyra_state::egress::{self, Proxy};
use palyra_state::{Digest, Read};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::selector;
use crate::control::Control;

impl Control {
    /// Returns the current egress policy.
    pub async fn get_egress_policy(
        &self,
        _caller: &Caller,
        request: wire::GetEgressPolicyRequest,
    ) -> Result<wire::GetEgressPolicyResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let policy = egress::policy(&view);
        Ok(wire::GetEgressPolicyResponse {
            allowlist: Some(transcode(&policy.allowlist)),
            version: policy.version,
            set_at_ms: policy.set_at,
            set_by: policy.set_by,
            read: Some(read),
        })
    }

    /// Replaces the egress policy. Fails if the allowlist is missing or invalid, or the expected version is outdated.
    pub async fn set_egress_policy(
        &self,
        caller: &Caller,
        request: wire::SetEgressPolicyRequest,
    ) -> Result<wire::SetEgressPolicyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let absent = || {
            Error::invalid(
                "allowlist",
                "it is absent",
                "send one; an empty one allows nothing",
            )
        };
        let command = egress::SetPolicy {
            allowlist: transcode(&request.allowlist.ok_or_else(absent)?),
            expected_version: request.expected_version,
            reason: request.reason,
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::SetEgressPolicyResponse {
            version: self.version_of(&written)?,
            write: Some(written.info),
        })
    }

    /// Lists the devices that are trusted as egress proxies.
    pub async fn list_proxies(
        &self,
        _caller: &Caller,
        request: wire::ListProxiesRequest,
    ) -> Result<wire::ListProxiesResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let now = self.now_ms(&view);
        let proxies = egress::proxies(&view)
            .into_iter()
            .map(|proxy| proxy_info(&view, proxy, now));
        Ok(wire::ListProxiesResponse {
            proxies: proxies.collect(),
            read: Some(read),
        })
    }

    /// Trusts a device as an egress proxy, or replaces its list of allowed builds.
    ///
    /// Fails if the device is unknown, revoked or a worker, if the name is taken, or if a build is not a SHA-256.
    pub async fn trust_proxy(
        &self,
        caller: &Caller,
        request: wire::TrustProxyRequest,
    ) -> Result<wire::TrustProxyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let builds = request
            .builds
            .iter()
            .map(|text| parse_build(text))
            .collect::<Result<_, _>>()?;
        let (view, _) = self.read(None).await?;
        let device_id = selector::device(&view, &request.device)?;
        let name = match (request.name.trim(), egress::proxy(&view, device_id)) {
            ("", Some(known)) => known.name,
            ("", None) => selector::device_name(&view, device_id).to_lowercase(),
            (name, _) => name.to_lowercase(),
        };
        let command = egress::TrustProxy {
            device_id,
            name: name.clone(),
            builds,
            nonce: new_nonce(),
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::TrustProxyResponse {
            name,
            write: Some(written.info),
        })
    }

    /// Stops trusting the named egress proxy. Fails if there is none.
    pub async fn remove_proxy(
        &self,
        caller: &Caller,
        request: wire::RemoveProxyRequest,
    ) -> Result<wire::RemoveProxyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let command = egress::RemoveProxy {
            name: request.name.trim().to_lowercase(),
        };
        let written = self.propose(request_id, caller.actor(), command).await?;
        Ok(wire::RemoveProxyResponse {
            write: Some(written.info),
        })
    }
}

fn parse_build(text: &str) -> Result<Digest, Error> {
    let next = "give the 64 digits that `sha256sum` prints for the proxy's program";
    Digest::parse(text.trim().to_lowercase().trim_start_matches("sha256:"))
        .ok_or_else(|| Error::invalid("builds", "one is not a SHA-256", next))
}

fn new_nonce() -> Digest {
    let mut bytes = [0; 32];
    palyra_platform::fill_random(&mut bytes);
    Digest::from_bytes(bytes)
}

fn proxy_info(view: &dyn Read, proxy: Proxy, now: u64) -> wire::ProxyInfo {
    let status = match proxy.is_attested(view, now) {
        true => "attested",
        false if proxy.is_revoked(view) => "revoked",
        false => "unattested",
    };
    let attested = |digest: Digest| {
        if proxy.attested_until == 0 {
            String::new()
        } else {
            digest.to_string()
        }
    };
    wire::ProxyInfo {
        device_id: proxy.device_id.to_string(),
        status: status.to_owned(),
        build: attested(proxy.build),
        key_sha256: attested(Digest::of(&proxy.public_key)),
        builds: proxy.builds.iter().map(ToString::to_string).collect(),
        attested_until_ms: proxy.attested_until,
        name: proxy.name,
        address: proxy.address,
    }
}
