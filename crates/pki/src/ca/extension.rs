//! Extends a root CA: signs its key and name again, for a later period.
//!
//! Verifiers use only a trusted root's key and name, so every node that holds the old certificate accepts the chains
//! under the new one, and the pins in tickets stay valid.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, KeyIdMethod,
    KeyUsagePurpose,
};
use x509_parser::extensions::ParsedExtension;
use x509_parser::x509::X509Name;

use super::{AUTHORITY_VALIDITY_MS, CaError, Root, Signer, base_params, describe, encoding};
use crate::Entropy;
use crate::identity::parse_certificate;

impl Root {
    /// Returns this root with a certificate that is valid for a year from `now_ms`. That leaves time for a rotation.
    pub fn extended(&self, now_ms: u64, rng: &mut dyn Entropy) -> Result<Root, CaError> {
        let old = parse_certificate(&self.0.der)?;
        let mut params: CertificateParams =
            base_params("", &self.0.domain, now_ms, AUTHORITY_VALIDITY_MS, u64::MAX, rng)?;
        params.distinguished_name = name_of(old.subject())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // OpenSSL finds an issuer by the key identifier in the certificates that it has signed.
        for extension in old.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(identifier) = extension.parsed_extension() {
                params.key_identifier_method = KeyIdMethod::PreSpecified(identifier.0.to_vec());
            }
        }
        let der = params.self_signed(&*self.0.key).map_err(encoding)?.der().to_vec();
        if parse_certificate(&der)?.subject().as_raw() != old.subject().as_raw() {
            return Err(CaError::Encoding(
                "the root's name cannot be written again".to_owned(),
            ));
        }
        Signer::open(der, self.0.key.clone()).map(Root)
    }
}

/// Copies a name with the string type of each part, because verifiers compare names byte by byte.
fn name_of(subject: &X509Name<'_>) -> Result<DistinguishedName, CaError> {
    use x509_parser::der_parser::asn1_rs::Tag;
    let unreadable = || CaError::Encoding("the root's name cannot be read".to_owned());
    let mut name = DistinguishedName::new();
    for part in subject.iter_attributes() {
        let oid: Vec<u64> = part.attr_type().iter().ok_or_else(unreadable)?.collect();
        let text = part.as_str().map_err(|_| unreadable())?;
        let value = match part.attr_value().tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().map_err(encoding)?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().map_err(encoding)?),
            _ => DnValue::Utf8String(text.to_owned()),
        };
        name.push(DnType::from_oid(&oid), value);
    }
    Ok(name)
}

/// Finds a certificate among `others` that has the key of `root`, and expires later.
pub fn extension_of<'a>(root: &[u8], others: impl IntoIterator<Item = &'a [u8]>) -> Option<&'a [u8]> {
    let root = describe(root).ok()?;
    others.into_iter().find(|other| {
        describe(other).is_ok_and(|other| {
            other.spki_sha256 == root.spki_sha256 && other.not_after_ms > root.not_after_ms
        })
    })
}
