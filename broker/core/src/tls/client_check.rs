//! Finds out whether Busbar's client could use the certificates of the client ports. A node does not know which CAs its
//! clients trust, so an unknown root is no problem.
//!
//! Other clients may accept more. So a node starts in spite of these problems, but no reload may add one.

use busbar_proto::tls::{self, unix_time};
use rustls::{
    CertificateError, Error, RootCertStore,
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};

use super::{
    certificate,
    credentials::{ClientSide, Credentials},
    files::{File, Files},
};
use crate::config::{ConfigError, Listen};

type Certificate = CertificateDer<'static>;

/// The problems that the clients of each listener would have with `current`, which was made from `files`.
///
/// A reload passes the credentials in use as `previous`. A check that `previous` failed too is then not reported,
/// because an old problem must not block the renewal of a certificate.
pub(super) fn problems(
    current: &Credentials,
    previous: Option<&Credentials>,
    files: &Files,
    listen: &Listen,
) -> Vec<ConfigError> {
    // Each listener's name (`None` for the default one), the address that clients dial, and the key that sets it.
    let default_address = listen.advertise.as_ref().unwrap_or(&listen.address);
    let mut listeners = vec![(None, Some(default_address), "listen.advertise".to_owned())];
    for listener in &listen.named.0 {
        let address = listener.advertise.as_ref().or(listener.address.as_ref());
        listeners.push((Some(listener.name.as_str()), address, listener.key("advertise")));
    }

    let mut errors = Vec::new();
    for (name, address, key) in listeners {
        let Some(side) = current.of_listener(name) else { continue };
        let previous_side = previous.and_then(|previous| previous.of_listener(name));
        let cert_file = match name.and_then(|name| files.named.get(name)) {
            Some((cert_file, _key_file)) => Some(cert_file),
            None => files.cert.as_ref(),
        };

        report(&mut errors, cert_file, new_problem(side, previous_side, chain_problem));
        if let Some(address) = address {
            let check_host = |side: &ClientSide| host_problem(side, address.host(), &key);
            report(&mut errors, cert_file, new_problem(side, previous_side, check_host));
        }
        if let Some(previous_side) = previous_side {
            report(&mut errors, cert_file, dropped_intermediate(side, previous_side));
        }
        report(&mut errors, files.client_ca.as_ref(), new_problem(side, previous_side, ca_problem));
    }
    errors
}

/// The problem that `check` finds in `side`, unless `previous` fails the check too.
fn new_problem(
    side: &ClientSide,
    previous: Option<&ClientSide>,
    check: impl Fn(&ClientSide) -> Option<String>,
) -> Option<String> {
    let problem = check(side)?;
    let has_failed_before = previous.and_then(check).is_some();
    if has_failed_before { None } else { Some(problem) }
}

/// Adds a problem of `file`, if there is one, and only once: listeners may share a file.
fn report(errors: &mut Vec<ConfigError>, file: Option<&File>, problem: Option<String>) {
    let (Some(file), Some(problem)) = (file, problem) else { return };
    let error = file.error(problem);
    if !errors.contains(&error) {
        errors.push(error);
    }
}

fn chain_problem(side: &ClientSide) -> Option<String> {
    if is_under_client_ca(side) {
        return None;
    }

    let path = path(&side.chain, side.loaded_at_ms);
    // Each longer part of the path adds one certificate, which is the cause if that part fails.
    (0..path.len()).find_map(|at| {
        let problem = tls::signature_problem(&path[at]).or_else(|| path_problem(side, &path[..=at]))?;
        Some(format!("has {} that {problem}", if at == 0 { "a certificate" } else { "an intermediate CA" }))
    })
}

/// Verifies `path` under the issuer of its last certificate. An issuer that the file lacks is no problem.
fn path_problem(side: &ClientSide, path: &[Certificate]) -> Option<String> {
    let mut issuers = RootCertStore::empty();
    issuers.add_parsable_certificates(issuers_of(path.last()?, &side.chain).cloned());
    match verify(path, &issuers, side.loaded_at_ms).err()? {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => None,
        Error::InvalidCertificate(CertificateError::BadSignature) => {
            // Clients use their own copy of a root.
            let is_needed = issuers_of(path.last()?, &side.chain).any(|issuer| !is_root(issuer));
            is_needed.then(|| "is not signed by the intermediate CA in the file".to_owned())
        }
        other => Some(tls::describe_error(&other)),
    }
}

/// The node's certificate, and the intermediate CAs above it.
fn path(chain: &[Certificate], now_ms: i64) -> Vec<Certificate> {
    let mut path = vec![chain[0].clone()];
    loop {
        let issuers =
            issuers_of(&path[path.len() - 1], chain).filter(|issuer| !is_root(issuer) && !path.contains(issuer));
        // Prefer an issuer that is not obsolete.
        let preferred = issuers.min_by_key(|issuer| certificate::is_obsolete(issuer, now_ms)).cloned();
        let Some(issuer) = preferred else { return path };

        // A public CA's chain may end with a cross-certificate that only old clients need.
        let is_direct_issuer = path.len() == 1;
        if !is_direct_issuer && certificate::is_obsolete(&issuer, now_ms) {
            return path;
        }
        path.push(issuer);
    }
}

fn host_problem(side: &ClientSide, host: &str, key: &str) -> Option<String> {
    let name = ServerName::try_from(host).ok()?;
    let error = ParsedCertificate::try_from(&side.chain[0]).and_then(|own| verify_server_name(&own, &name)).err()?;
    let problem = tls::describe_error(&error);
    Some(format!("has a certificate that {problem}; add that host to it, or set {key} to one of its names"))
}

/// Detects a common mistake in a renewal: the certificate is installed alone, but needs the previous intermediate CA.
fn dropped_intermediate(side: &ClientSide, previous: &ClientSide) -> Option<String> {
    let top = path(&side.chain, side.loaded_at_ms).pop()?;
    let needed = path(&previous.chain, side.loaded_at_ms);
    let is_dropped =
        top == side.chain[0] && issuers_of(&top, &needed[1..]).next().is_some() && !is_under_client_ca(side);
    is_dropped.then(|| "lacks the intermediate CA that has signed its certificate: use the full chain".to_owned())
}

fn ca_problem(side: &ClientSide) -> Option<String> {
    let is_usable = side.cas.as_ref()?.roots.iter().any(tls::is_supported_ca);
    (!is_usable).then(|| format!("has no CA with a supported key: a CA needs {}", tls::CA_KEYS))
}

fn is_under_client_ca(side: &ClientSide) -> bool {
    side.cas.as_ref().is_some_and(|cas| verify(&side.chain, cas, side.loaded_at_ms).is_ok())
}

fn verify(chain: &[Certificate], roots: &RootCertStore, now_ms: i64) -> Result<(), Error> {
    let own = ParsedCertificate::try_from(&chain[0])?;
    let algorithms = tls::provider().signature_verification_algorithms;
    verify_server_cert_signed_by_trust_anchor(&own, roots, &chain[1..], unix_time(now_ms), algorithms.all)
}

fn issuers_of<'a>(subject: &'a Certificate, others: &'a [Certificate]) -> impl Iterator<Item = &'a Certificate> {
    others.iter().filter(move |other| certificate::names_issuer(subject, other))
}

fn is_root(der: &[u8]) -> bool {
    certificate::names_issuer(der, der)
}
