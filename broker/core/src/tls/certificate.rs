//! Reads from an X.509 certificate what rustls does not expose: its names and its validity period.

use std::ops::RangeInclusive;

use x509_parser::{
    certificate::X509Certificate, extensions::GeneralName, oid_registry::OID_PKCS1_SHA1WITHRSA, parse_x509_certificate,
};

use super::{ClientCertificate, subject};

const SPIFFE_SCHEME: &str = "spiffe://";
/// The limit that SPIFFE sets for its ids.
const NAME_BYTES_MAX: usize = 2048;

/// When a certificate is valid, in milliseconds since the Unix epoch; `None` if it can't be parsed.
pub(super) fn validity(der: &[u8]) -> Option<RangeInclusive<i64>> {
    let (_, certificate) = parse_x509_certificate(der).ok()?;
    let validity = certificate.validity();
    Some(validity.not_before.timestamp().saturating_mul(1000)..=validity.not_after.timestamp().saturating_mul(1000))
}

/// Whether a certificate has expired, or is signed with RSA and SHA-1.
pub(super) fn is_obsolete(der: &[u8], now_ms: i64) -> bool {
    validity(der).is_some_and(|period| now_ms > *period.end())
        || parse_x509_certificate(der)
            .is_ok_and(|(_, parsed)| parsed.signature_algorithm.algorithm == OID_PKCS1_SHA1WITHRSA)
}

/// Whether a certificate names the subject of `issuer` as its issuer. The signature is not checked.
pub(super) fn names_issuer(der: &[u8], issuer: &[u8]) -> bool {
    match (parse_x509_certificate(der), parse_x509_certificate(issuer)) {
        (Ok((_, certificate)), Ok((_, issuer))) => certificate.issuer().as_raw() == issuer.subject().as_raw(),
        _ => false,
    }
}

/// The identity in a client's certificate; `None` if it has no usable name, or two SPIFFE ids.
pub(super) fn identity(der: &[u8]) -> Option<ClientCertificate> {
    let (_, certificate) = parse_x509_certificate(der).ok()?;
    let name = name(&certificate)?;
    let is_usable = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
    let expires_at_ms = *validity(der)?.end();
    let subject = Some(subject::text(certificate.subject()).into());
    is_usable.then(|| ClientCertificate { name: name.into(), subject, expires_at_ms })
}

/// The principal's name: the only SPIFFE id, or else the last common name, or else the first DNS name.
fn name<'a>(certificate: &'a X509Certificate<'a>) -> Option<&'a str> {
    let alternative_names = certificate.subject_alternative_name().ok()?;
    let spiffe_id = |name: &GeneralName<'a>| match name {
        GeneralName::URI(uri) if uri.starts_with(SPIFFE_SCHEME) => Some(*uri),
        _ => None,
    };
    let dns_name = |name: &GeneralName<'a>| match name {
        GeneralName::DNSName(name) => Some(*name),
        _ => None,
    };
    let names = || alternative_names.iter().flat_map(|names| &names.value.general_names);

    match names().filter_map(spiffe_id).collect::<Vec<_>>().as_slice() {
        // A subject goes from the general to the specific, as in DC=example, CN=Users, CN=shop.
        [] => match certificate.subject().iter_common_name().last() {
            Some(common_name) => common_name.as_str().ok(),
            None => names().find_map(dns_name),
        },
        [only] => Some(only),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};

    use super::*;

    #[test]
    fn a_spiffe_id_comes_before_the_common_name_and_that_before_a_dns_name() {
        for (common_name, others, name) in [
            (Some("shop"), &[][..], Some("shop")),
            (Some("shop"), &["https://example.org"], Some("shop")),
            (Some("shop"), &["https://example.org", "spiffe://example.org/a"], Some("spiffe://example.org/a")),
            (Some("shop"), &["spiffe://example.org/a", "spiffe://example.org/b"], None),
            (Some("shop\nadmin"), &[], None),
            (Some("shop"), &["shop.svc"], Some("shop")),
            (None, &["https://example.org", "shop.svc", "admin"], Some("shop.svc")),
            (None, &["shop.svc", "spiffe://example.org/a"], Some("spiffe://example.org/a")),
            (None, &["shop.svc", "spiffe://example.org/a", "spiffe://example.org/b"], None),
            (None, &[], None),
        ] {
            let mut params = CertificateParams::default();
            params.distinguished_name = DistinguishedName::new();
            common_name.into_iter().for_each(|name| params.distinguished_name.push(DnType::CommonName, name));
            let alternative = |name: &&str| {
                if name.contains("://") {
                    SanType::URI((*name).try_into().unwrap())
                } else {
                    SanType::DnsName((*name).try_into().unwrap())
                }
            };
            params.subject_alt_names = others.iter().map(alternative).collect();
            params.not_after = rcgen::date_time_ymd(2001, 1, 1);
            let found = identity(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der());
            let subject = Some(common_name.map(|name| format!("CN={name}")).unwrap_or_default().into());
            assert_eq!(
                found,
                name.map(|name| ClientCertificate { name: name.into(), subject, expires_at_ms: 978_307_200_000 })
            );
        }
    }
}
