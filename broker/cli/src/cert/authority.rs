//! Certificate authorities, and the certificates that they issue. Keys are ECDSA P-256, which every TLS library takes.
//!
//! Each certificate allows only its own use. So a client's can't pose as a server, nor a server's as a client.

use std::{fmt, net::IpAddr, str::FromStr, time::Duration};

use anyhow::{Context as _, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use time::OffsetDateTime;
use x509_parser::{extensions::GeneralName, pem::Pem};

/// Certificates are valid from this long before they are made, for machines whose clocks are behind.
const BACKDATING: Duration = Duration::from_secs(3_600);
const HOST_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// A DNS name, possibly with a wildcard, or an IP address.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub(crate) struct Host(String);

impl Host {
    /// The names under which a machine reaches itself.
    pub(crate) fn loopback() -> [Self; 3] {
        ["localhost", "127.0.0.1", "::1"].map(|host| Self(host.to_owned()))
    }

    /// The hosts of the first certificate in a PEM file.
    pub(super) fn of_certificate(text: &str) -> anyhow::Result<Vec<Self>> {
        let pem = Pem::iter_from_buffer(text.as_bytes()).next().and_then(Result::ok);
        let pem = pem.context("the certificate is not in PEM")?;
        let certificate = pem.parse_x509().context("the certificate is damaged")?;
        let names = certificate.subject_alternative_name().context("the certificate is damaged")?;
        let names = names.iter().flat_map(|extension| &extension.value.general_names);
        Ok(names.filter_map(Self::of_name).collect())
    }

    fn of_name(name: &GeneralName<'_>) -> Option<Self> {
        let text = match *name {
            GeneralName::DNSName(name) => name.to_ascii_lowercase(),
            GeneralName::IPAddress(octets) => match <[u8; 4]>::try_from(octets) {
                Ok(v4) => IpAddr::from(v4).to_string(),
                Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?).to_string(),
            },
            _ => return None,
        };
        Some(Self(text))
    }
}

impl FromStr for Host {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let unbracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        match unbracketed.parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() => return Err("name an address that clients connect to"),
            Ok(address) => return Ok(Self(address.to_string())),
            Err(_) => {}
        }

        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let is_label = |label: &str| {
            (1..=LABEL_BYTES_MAX).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
                && label.trim_matches('-') == label
        };
        let mut labels = name.strip_prefix("*.").unwrap_or(&name).split('.');
        // A last label of digits is a mistyped IP address.
        let is_numeric = name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));

        if name.len() <= HOST_BYTES_MAX && !is_numeric && labels.all(is_label) {
            Ok(Self(name))
        } else {
            Err("write a DNS name or an IP address, without a port")
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// What a certificate is for.
#[derive(Clone, Copy)]
pub(super) enum Role<'a> {
    /// A node's client and HTTP ports.
    Server(&'a [Host]),
    /// Both ends of a connection between nodes.
    Peer(&'a [Host]),
    Client,
}

/// A new certificate and its private key, in PEM.
pub(super) struct Issued {
    pub(super) certificate: String,
    pub(super) key: String,
    pub(super) expires: OffsetDateTime,
    /// Whether the CA's expiry has cut the requested lifetime.
    pub(super) is_shortened: bool,
}

/// A certificate authority with its private key.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    expires: OffsetDateTime,
}

impl Authority {
    /// Makes the self-signed certificate of a new CA.
    pub(super) fn generate(name: &str, lifetime: Duration) -> anyhow::Result<Issued> {
        let key = KeyPair::generate()?;
        // With equal names, a verifier would report another cluster's CA as a bad signature and not as unknown.
        let suffix: String = key.public_key_raw().iter().rev().take(4).map(|byte| format!("{byte:02x}")).collect();
        let mut params = params(&format!("{name} {suffix}"), &[], lifetime)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let certificate = params.self_signed(&key)?.pem();
        Ok(Issued { certificate, key: key.serialize_pem(), expires: params.not_after, is_shortened: false })
    }

    /// Loads the CA that has `key`. `bundle` may hold other CAs too, as it does while one replaces another.
    pub(super) fn load(bundle: &str, key: &str) -> anyhow::Result<Self> {
        // The parser's error could quote the key.
        let key = KeyPair::from_pem(key).ok().context("the key is no PKCS #8 private key in PEM")?;
        for pem in Pem::iter_from_buffer(bundle.as_bytes()) {
            let pem = pem.context("the certificate is not in PEM")?;
            let certificate = pem.parse_x509().context("the certificate is damaged")?;
            if *certificate.public_key().subject_public_key.data == *key.public_key_raw() {
                ensure!(certificate.is_ca(), "the certificate is not that of a CA");
                let expires = certificate.validity().not_after.to_datetime();
                ensure!(expires > OffsetDateTime::now_utc(), "the CA expired at {}", rfc3339(expires));
                return Ok(Self { issuer: Issuer::from_ca_cert_der(&pem.contents.as_slice().into(), key)?, expires });
            }
        }
        anyhow::bail!("no certificate belongs to the key")
    }

    /// Issues a certificate for a new key. It expires with the CA at the latest.
    pub(super) fn issue(&self, name: &str, role: Role<'_>, lifetime: Duration) -> anyhow::Result<Issued> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let (hosts, purposes) = match role {
            Role::Server(hosts) => (hosts, vec![ServerAuth]),
            Role::Peer(hosts) => (hosts, vec![ServerAuth, ClientAuth]),
            Role::Client => (&[][..], vec![ClientAuth]),
        };

        let mut params = params(name, hosts, lifetime)?;
        let is_shortened = params.not_after > self.expires;
        params.not_after = params.not_after.min(self.expires);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = purposes;
        params.use_authority_key_identifier_extension = true;

        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok(Issued { certificate, key: key.serialize_pem(), expires: params.not_after, is_shortened })
    }
}

fn params(name: &str, hosts: &[Host], lifetime: Duration) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts.iter().map(Host::to_string).collect::<Vec<_>>())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = OffsetDateTime::now_utc();
    params.not_before = now - BACKDATING;
    params.not_after = now + lifetime;
    Ok(params)
}

pub(super) fn rfc3339(time: OffsetDateTime) -> String {
    humantime::format_rfc3339_seconds(time.into()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn hosts_are_names_or_addresses() {
        for (text, want) in [("Broker-1.Example.", "broker-1.example"), ("*.a.b", "*.a.b"), ("[::1]", "::1")] {
            assert_eq!(text.parse::<Host>().unwrap().to_string(), want);
        }
        for text in ["", "a:7400", "10.0.0.1:7400", "10.0.0.256", "0.0.0.0", "a..b", "-a", "a.*", "ä", "https://a"] {
            assert!(text.parse::<Host>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn the_key_selects_its_ca_in_a_bundle() {
        let [old, new] = [DAY, 2 * DAY].map(|lifetime| Authority::generate("CA", lifetime).unwrap());
        let authority = Authority::load(&format!("{}{}", old.certificate, new.certificate), &new.key).unwrap();
        let issued = authority.issue("shop", Role::Client, 9 * DAY).unwrap();
        assert_eq!(issued.expires.unix_timestamp(), new.expires.unix_timestamp(), "it can't outlive its CA");
        for (bundle, key, want) in [
            (&old.certificate, &new.key, "no certificate belongs to the key"),
            (&issued.certificate, &issued.key, "not that of a CA"),
            (&new.certificate, &new.certificate, "no PKCS #8 private key"),
        ] {
            let error = Authority::load(bundle, key).err().unwrap().to_string();
            assert!(error.contains(want), "{error}");
        }
    }
}
