//! Validates an ID token (OpenID Connect Core, 3.1.3.7) and reads the user's name and groups from its claims.
//!
//! Only asymmetric signatures by the provider's published keys are accepted, never a key in the token's own header. No
//! claim is believed before the signature is verified.

use anyhow::{Context as _, Result, bail, ensure};
use aws_lc_rs::signature::{self as algorithms, RsaPublicKeyComponents, UnparsedPublicKey};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use palyra_state::Digest;
use serde_json::Value;

/// The tolerated clock difference between the identity provider and this replica, in seconds.
pub(super) const LEEWAY: f64 = 60.0;

/// The signature algorithms that [`verify`] knows.
const ALGORITHMS: [&str; 11] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA", "Ed25519",
];

/// The claim values that an ID token must have to be valid for this sign-in.
pub(super) struct Expected<'a> {
    pub(super) issuer: &'a str,
    pub(super) client_id: &'a str,
    pub(super) nonce: &'a str,
    /// The current time in seconds since the Unix epoch.
    pub(super) now: f64,
}

/// Verifies the token against `keys` (a JWKS) and the expected values, and returns its claims.
pub(super) fn validate(token: &str, keys: &Value, expected: &Expected<'_>) -> Result<Value> {
    let claims = Signed::parse(token)?.verify(keys)?;
    check_claims(&claims, expected)?;
    Ok(claims)
}

/// A well-formed JWT with a supported algorithm. Its signature is not verified yet.
pub(crate) struct Signed<'a> {
    /// The encoded header and payload, which the signature covers.
    signed: &'a str,
    header: Value,
    claims: Value,
    signature: Vec<u8>,
}

impl<'a> Signed<'a> {
    pub(crate) fn parse(token: &'a str) -> Result<Signed<'a>> {
        const MALFORMED: &str = "it is not a signed JWT";
        let [header, payload, signature] = token.split('.').collect::<Vec<_>>()[..] else {
            bail!(MALFORMED);
        };
        let parsed = Signed {
            signed: &token[..=header.len() + payload.len()],
            header: decode_json(header).context(MALFORMED)?,
            claims: decode_json(payload).context(MALFORMED)?,
            signature: decode(signature).context(MALFORMED)?,
        };
        ensure!(parsed.header["crit"].is_null(), "it needs an unknown extension");
        let algorithm = parsed.algorithm();
        ensure!(
            ALGORITHMS.contains(&algorithm),
            "its signature ({algorithm:.16}) uses an unsupported algorithm; have the provider use one of {}",
            ALGORITHMS.join(", ")
        );
        Ok(parsed)
    }

    fn algorithm(&self) -> &str {
        self.header["alg"].as_str().unwrap_or_default()
    }

    /// Returns the issuer that the token claims to have. It may only choose among issuers that are already trusted.
    pub(crate) fn unverified_issuer(&self) -> &str {
        self.claims["iss"].as_str().unwrap_or_default()
    }

    /// Returns a hash that identifies the token. It leaves out the signature, which has several valid forms.
    pub(crate) fn digest(&self) -> Digest {
        Digest::of(self.signed.as_bytes())
    }

    /// Returns whether `keys` (a JWKS) has the key that the token names or, if it names none, the key that signed it.
    pub(crate) fn has_key_in(&self, keys: &Value) -> bool {
        match &self.header["kid"] {
            Value::Null => self.verify(keys).is_ok(),
            id => members(&keys["keys"]).iter().any(|key| key["kid"] == *id),
        }
    }

    /// Verifies the signature against `keys` (a JWKS), and returns the claims.
    pub(crate) fn verify(&self, keys: &Value) -> Result<Value> {
        let algorithm = self.algorithm();
        let fits = |key: &&Value| {
            (self.header["kid"].is_null() || key["kid"] == self.header["kid"])
                && (key["alg"].is_null() || key["alg"] == algorithm)
                && (key["use"].is_null() || key["use"] == "sig")
        };
        let mut candidates = members(&keys["keys"]).iter().filter(fits);
        ensure!(
            candidates.any(|key| verify(algorithm, key, self.signed.as_bytes(), &self.signature).is_some()),
            "its signature ({algorithm:.16}) does not match any key that the provider publishes"
        );
        Ok(self.claims.clone())
    }
}

fn verify(algorithm: &str, key: &Value, signed: &[u8], signature: &[u8]) -> Option<()> {
    let part = |name: &str| decode(key[name].as_str()?).ok();
    let rsa = |parameters| {
        // Strip leading zero bytes, because some providers publish the modulus with a sign byte.
        let n = part("n")?.into_iter().skip_while(|byte| *byte == 0).collect();
        RsaPublicKeyComponents { n, e: part("e")? }
            .verify(parameters, signed, signature)
            .ok()
    };
    let curve = |algorithm: &'static dyn algorithms::VerificationAlgorithm, point: Vec<u8>| {
        UnparsedPublicKey::new(algorithm, point)
            .verify(signed, signature)
            .ok()
    };
    let point = || Some([vec![4], part("x")?, part("y")?].concat());
    match (algorithm, key["kty"].as_str()?, key["crv"].as_str()) {
        ("RS256", "RSA", _) => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA256),
        ("RS384", "RSA", _) => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA384),
        ("RS512", "RSA", _) => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA512),
        ("PS256", "RSA", _) => rsa(&algorithms::RSA_PSS_2048_8192_SHA256),
        ("PS384", "RSA", _) => rsa(&algorithms::RSA_PSS_2048_8192_SHA384),
        ("PS512", "RSA", _) => rsa(&algorithms::RSA_PSS_2048_8192_SHA512),
        ("ES256", "EC", Some("P-256")) => curve(&algorithms::ECDSA_P256_SHA256_FIXED, point()?),
        ("ES384", "EC", Some("P-384")) => curve(&algorithms::ECDSA_P384_SHA384_FIXED, point()?),
        ("ES512", "EC", Some("P-521")) => curve(&algorithms::ECDSA_P521_SHA512_FIXED, point()?),
        ("EdDSA" | "Ed25519", "OKP", Some("Ed25519")) => curve(&algorithms::ED25519, part("x")?),
        _ => None,
    }
}

fn check_claims(claims: &Value, expected: &Expected<'_>) -> Result<()> {
    // Google sends its issuer either with or without the `https://` prefix.
    let is_google =
        expected.issuer == "https://accounts.google.com" && claims["iss"] == "accounts.google.com";
    ensure!(
        claims["iss"] == expected.issuer || is_google,
        "its issuer is {:.200}, not {}",
        claims["iss"].to_string(),
        expected.issuer
    );
    let audiences = members(&claims["aud"]);
    let is_ours = match &claims["azp"] {
        Value::Null => audiences.len() == 1,
        party => party == expected.client_id,
    };
    ensure!(
        is_ours && audiences.iter().any(|one| one == expected.client_id),
        "it is for another audience"
    );
    ensure!(
        claims["nonce"] == expected.nonce,
        "its nonce belongs to a different sign-in"
    );
    ensure!(
        claims["sub"].as_str().is_some_and(|sub| !sub.is_empty()),
        "it has no subject"
    );
    check_times(claims, expected.now)
}

/// Checks `exp`, `iat` and `nbf` against `now`, in seconds since the Unix epoch.
pub(super) fn check_times(claims: &Value, now: f64) -> Result<()> {
    let time = |name| {
        claims[name]
            .as_f64()
            .with_context(|| format!("it has no time in {name}"))
    };
    ensure!(
        now < time("exp")? + LEEWAY,
        "it has expired by this replica's clock"
    );
    let begins = time("iat")?.max(if claims["nbf"].is_null() {
        0.0
    } else {
        time("nbf")?
    });
    ensure!(
        begins <= now + LEEWAY,
        "it is not valid yet by this replica's clock"
    );
    Ok(())
}

/// Looks up a claim by its name, or by a dotted path such as `realm_access.roles`.
pub(super) fn claim<'a>(claims: &'a Value, name: &str) -> &'a Value {
    claims
        .get(name)
        .unwrap_or_else(|| name.split('.').fold(claims, |inner, part| &inner[part]))
}

/// Rejects the `email` claim if the provider marks it as unverified, since the address may be somebody else's.
pub(super) fn check_verified(claims: &Value, name: &str) -> Result<()> {
    let verified = &claims["email_verified"];
    ensure!(
        name != "email" || verified.is_null() || verified == true || verified == "true",
        "the provider has not verified your email address"
    );
    Ok(())
}

/// Returns whether the provider omitted the claim `name` although it has values. Entra ID does this for users with over
/// 200 groups, and sends `_claim_names` or `hasgroups` instead.
pub(super) fn is_withheld(claims: &Value, name: &str) -> bool {
    let references = &claims["_claim_names"];
    let root = name.split('.').next().unwrap_or(name);
    let has_groups = claims["hasgroups"] == true || claims["hasgroups"] == "true";
    !references[name].is_null() || !references[root].is_null() || (name == "groups" && has_groups)
}

/// Returns the user's login name from the claim `name`.
pub(super) fn login(claims: &Value, name: &str) -> Result<String> {
    check_verified(claims, name)?;
    let login = claim(claims, name).as_str().filter(|login| !login.is_empty());
    let missing = || format!("the provider sends no claim {name:?} (oidc.name_claim, oidc.scopes)");
    login.map(str::to_owned).with_context(missing)
}

pub(super) fn groups(claims: &Value, name: &str) -> Vec<String> {
    members(claim(claims, name))
        .iter()
        .filter_map(|group| Some(group.as_str()?.to_owned()))
        .collect()
}

/// Returns a value as a list. Providers may send a single element without the enclosing array.
pub(super) fn members(value: &Value) -> &[Value] {
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn decode_json(text: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&decode(text)?)?)
}

fn decode(text: &str) -> Result<Vec<u8>> {
    Ok(BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('='))?)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::hmac;
    use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::super::encode;
    use super::*;

    const EXPECTED: Expected<'static> = Expected {
        issuer: "https://id",
        client_id: "us",
        nonce: "n",
        now: 1_000.0,
    };

    fn key(seed: u8) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
    }

    fn jwk(seed: u8) -> Value {
        json!({ "kty": "OKP", "crv": "Ed25519", "kid": seed.to_string(), "x": encode(key(seed).public_key()) })
    }

    fn unsigned(header: &Value, changes: &Value) -> String {
        let mut claims =
            json!({ "iss": "https://id", "aud": "us", "nonce": "n", "sub": "7", "iat": 9, "exp": 2_000 });
        claims
            .as_object_mut()
            .unwrap()
            .extend(changes.as_object().unwrap().clone());
        format!("{}.{}", encode(header.to_string()), encode(claims.to_string()))
    }

    fn signed(seed: u8, text: &str) -> String {
        format!("{text}.{}", encode(key(seed).sign(text.as_bytes())))
    }

    fn assert_verdict(token: &str, wanted: &str) {
        let shared = json!({ "kty": "oct", "k": encode(key(1).public_key()) });
        let mut for_encryption = jwk(4);
        for_encryption["use"] = json!("enc");
        let verdict = validate(
            token,
            &json!({ "keys": [shared, jwk(1), jwk(2), for_encryption] }),
            &EXPECTED,
        );
        let verdict = verdict.map_or_else(|error| error.to_string(), |_| "accepted".to_owned());
        assert!(verdict.contains(wanted), "{token}: {verdict}, not {wanted}");
    }

    #[test]
    fn id_token_with_a_wrong_or_missing_claim_is_rejected() {
        for (changes, wanted) in [
            (json!({}), "accepted"),
            (json!({ "aud": ["us"], "exp": 940.5, "nbf": 1_060 }), "accepted"),
            (json!({ "aud": ["them", "us"], "azp": "us" }), "accepted"),
            (json!({ "iss": "https://id/" }), "issuer"),
            (json!({ "iss": null }), "issuer"),
            (json!({ "aud": "them", "azp": "us" }), "audience"),
            (json!({ "aud": ["them", "us"] }), "audience"),
            (json!({ "aud": null }), "audience"),
            (json!({ "azp": "them" }), "audience"),
            (json!({ "nonce": "m" }), "nonce"),
            (json!({ "nonce": null }), "nonce"),
            (json!({ "sub": "" }), "subject"),
            (json!({ "exp": 940 }), "expired"),
            (json!({ "exp": null }), "no time"),
            (json!({ "iat": 1_061 }), "not valid yet"),
            (json!({ "nbf": 1_061 }), "not valid yet"),
        ] {
            assert_verdict(
                &signed(1, &unsigned(&json!({ "alg": "EdDSA" }), &changes)),
                wanted,
            );
        }
    }

    #[test]
    fn id_token_issuer_without_https_prefix_is_accepted_only_for_google() {
        for (issuer, is_accepted) in [("https://accounts.google.com", true), ("https://id", false)] {
            let text = unsigned(&json!({ "alg": "EdDSA" }), &json!({ "iss": issuer[8..] }));
            let verdict = validate(
                &signed(1, &text),
                &json!({ "keys": [jwk(1)] }),
                &Expected { issuer, ..EXPECTED },
            );
            assert_eq!(verdict.is_ok(), is_accepted, "{issuer}");
        }
    }

    #[test]
    fn ps384_ps512_and_es512_signatures_are_accepted() {
        let random = aws_lc_rs::rand::SystemRandom::new();
        let verdict = |text: &str, signature: &[u8], key: &Value| {
            validate(
                &format!("{text}.{}", encode(signature)),
                &json!({ "keys": [key] }),
                &EXPECTED,
            )
        };
        let rsa = algorithms::RsaKeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).unwrap();
        let public = RsaPublicKeyComponents::<Vec<u8>>::from(rsa.public_key());
        let key = json!({ "kty": "RSA", "n": encode(public.n), "e": encode(public.e) });
        for (name, padding) in [
            ("PS384", &algorithms::RSA_PSS_SHA384),
            ("PS512", &algorithms::RSA_PSS_SHA512),
        ] {
            let (text, mut signature) = (unsigned(&json!({ "alg": name }), &json!({})), [0; 256]);
            rsa.sign(padding, &random, text.as_bytes(), &mut signature)
                .unwrap();
            verdict(&text, &signature, &key).unwrap();
        }
        let curve = algorithms::EcdsaKeyPair::generate(&algorithms::ECDSA_P521_SHA512_FIXED_SIGNING).unwrap();
        let (x, y) = curve.public_key().as_ref()[1..].split_at(66);
        let key = json!({ "kty": "EC", "crv": "P-521", "x": encode(x), "y": encode(y) });
        let text = unsigned(&json!({ "alg": "ES512" }), &json!({}));
        verdict(
            &text,
            curve.sign(&random, text.as_bytes()).unwrap().as_ref(),
            &key,
        )
        .unwrap();
    }

    #[test]
    fn id_token_must_be_signed_with_an_asymmetric_key_of_the_provider() {
        let text = |header| unsigned(&header, &json!({}));
        for (seed, header, wanted) in [
            (2, json!({ "alg": "EdDSA", "kid": "2" }), "accepted"),
            (2, json!({ "alg": "EdDSA", "kid": "1" }), "signature"),
            (3, json!({ "alg": "EdDSA", "jwk": jwk(3) }), "signature"),
            (4, json!({ "alg": "EdDSA" }), "signature"),
            (1, json!({ "alg": "RS256" }), "signature"),
            (1, json!({ "alg": "ES256K" }), "unsupported algorithm"),
            (1, json!({ "alg": "EdDSA", "crit": ["b64"] }), "extension"),
        ] {
            assert_verdict(&signed(seed, &text(header)), wanted);
        }
        let none = text(json!({ "alg": "none" }));
        assert_verdict(&none, "not a signed JWT");
        assert_verdict(&format!("{none}."), "signature (none)");
        let keyed = text(json!({ "alg": "HS256" }));
        let tag = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, key(1).public_key().as_ref()),
            keyed.as_bytes(),
        );
        assert_verdict(&format!("{keyed}.{}", encode(tag)), "signature (HS256)");
        let header = json!({ "alg": "EdDSA" });
        let (changed, first) = (unsigned(&header, &json!({ "sub": "8" })), text(header));
        assert_verdict(&signed(1, &first).replace(&first, &changed), "signature");
    }

    #[test]
    fn id_token_claim_may_be_nested_or_a_single_value() {
        let claims = json!({ "a.b/groups": "x", "realm": { "roles": ["y", 1] }, "email": "e" });
        assert_eq!(groups(&claims, "a.b/groups"), ["x"]);
        assert_eq!(groups(&claims, "realm.roles"), ["y"]);
        assert!(groups(&claims, "groups").is_empty() && login(&claims, "upn").is_err());
        assert_eq!(login(&claims, "email").unwrap(), "e");
        for verified in [json!(false), json!("false")] {
            assert!(login(&json!({ "email": "e", "email_verified": verified }), "email").is_err());
        }
    }
}
