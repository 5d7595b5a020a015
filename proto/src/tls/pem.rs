//! Reads certificates and keys from PEM files, as people save them: with a byte order mark, in UTF-16, with any line
//! ends or none, indented, concatenated, or with text between the blocks.
//!
//! rustls decodes each block, but does not find them: its reader skips in silence a block that is indented, or that is
//! cut off before the next one, and a CA would then be missing.
//!
//! Invariant: no error quotes a file's contents, which may be a private key.

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
    sync::Arc,
};

use rustls::{
    InconsistentKeys, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SigningKey},
};

use super::{describe_error, ec_key::EcKey, provider};
use crate::text;

/// Many times the size of a system's CA bundle.
const FILE_BYTES_MAX: u64 = 4 << 20;
const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";

/// What is wrong with a file. Each message continues a sentence that starts with the file's name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PemError {
    /// The file has no block of the wanted kind.
    #[error(
        "has no {0} in PEM format: convert DER or PKCS#12 with `openssl`, and a Java keystore with `keytool` first"
    )]
    Missing(&'static str),
    /// A block is cut off, or is not base64.
    #[error("has an incomplete or damaged PEM block at line {0}")]
    Damaged(usize),
    /// The key needs a password.
    #[error("has an encrypted private key: decrypt it with `openssl pkey -in FILE -out NEW_FILE`")]
    EncryptedKey,
    /// The file has several private keys.
    #[error("has more than one private key")]
    SeveralKeys,
    /// The key's algorithm or size is not supported.
    #[error(
        "has a private key that can't be used: use ECDSA with the named curve P-256 or P-384, Ed25519, or RSA \
         (not RSA-PSS) of 2048 to 4096 bits"
    )]
    UnsupportedKey,
    /// The key belongs to no certificate of the chain.
    #[error("has a private key that does not match the certificate")]
    KeyMismatch,
    /// A certificate can't be used.
    #[error("has a certificate that {0}")]
    InvalidCertificate(String),
}

impl PemError {
    /// Whether an error of [`certified_key`] is about the key's file, as opposed to the certificate's.
    pub fn is_about_key(&self) -> bool {
        matches!(self, Self::UnsupportedKey | Self::KeyMismatch)
    }

    fn invalid(error: rustls::Error) -> Self {
        Self::InvalidCertificate(describe_error(&error))
    }
}

/// Reads a file of keys or certificates.
///
/// # Errors
/// The file can't be read, or is too large to be one.
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        Err(io::Error::other(format!("it is larger than {} MiB", FILE_BYTES_MAX >> 20)))
    } else {
        Ok(bytes)
    }
}

/// The certificates of a file, in its order. Other blocks are ignored.
///
/// # Errors
/// The file is damaged, or has no certificate.
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let blocks = blocks(file)?;
    let found = blocks.iter().filter(|block| block.label == "CERTIFICATE").map(Block::decode);
    let found = found.collect::<Result<Vec<_>, _>>()?;
    if found.is_empty() { Err(PemError::Missing("certificate")) } else { Ok(found) }
}

/// The private key of a file, in PKCS#8, PKCS#1 or SEC1. Other blocks are ignored.
///
/// # Errors
/// The file is damaged, or does not have exactly one unencrypted key.
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let mut keys = blocks(file)?;
    keys.retain(|block| block.label.ends_with("PRIVATE KEY"));
    match keys.as_slice() {
        [] => Err(PemError::Missing("private key")),
        [key] if key.label.starts_with("ENCRYPTED") || key.body.contains("Proc-Type:") => Err(PemError::EncryptedKey),
        [key] if matches!(&*key.label, "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY") => key.decode(),
        [_] => Err(PemError::UnsupportedKey),
        _ => Err(PemError::SeveralKeys),
    }
}

/// Pairs a key with its chain. The key's own certificate is moved to the front, where TLS needs it.
///
/// # Errors
/// The key can't be used, or belongs to none of the certificates.
pub fn certified_key(
    mut chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, PemError> {
    let ec_key = EcKey::parse(&key);
    let loaded = provider().key_provider.load_private_key(key);

    let mut failure = PemError::KeyMismatch;
    for at in 0..chain.len() {
        let matching_key = if let Ok(key) = &loaded {
            require_match(key.clone(), &chain[at])
        } else if let Some(ec_key) = &ec_key {
            // ring refuses an ECDSA key without its public point, as Java writes it. Try this certificate's point.
            load_with_point_of(ec_key, &chain[at])
        } else {
            return Err(PemError::UnsupportedKey);
        };

        match matching_key {
            Ok(key) => {
                chain[..=at].rotate_right(1);
                return Ok(CertifiedKey::new(chain, key));
            }
            // This is the certificate of another key, such as a CA's.
            Err(rustls::Error::InconsistentKeys(_)) => {}
            // An invalid certificate is reported only if no other one matches.
            Err(error) => failure = PemError::invalid(error),
        }
    }
    Err(failure)
}

/// Returns `key` if it belongs to `certificate`.
fn require_match(
    key: Arc<dyn SigningKey>,
    certificate: &CertificateDer<'static>,
) -> Result<Arc<dyn SigningKey>, rustls::Error> {
    CertifiedKey::new(vec![certificate.clone()], key.clone()).keys_match()?;
    Ok(key)
}

/// Completes `key` with the public point of `certificate`, and loads the key if the two belong together.
fn load_with_point_of(
    key: &EcKey,
    certificate: &CertificateDer<'static>,
) -> Result<Arc<dyn SigningKey>, rustls::Error> {
    let completed = key.with_point_of(certificate)?;
    let Ok(loaded) = provider().key_provider.load_private_key(completed) else {
        return Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch));
    };
    require_match(loaded, certificate)
}

/// Trusts all of these CAs.
///
/// # Errors
/// One of them is not a valid certificate.
pub fn root_store(certificates: &[CertificateDer<'static>]) -> Result<RootCertStore, PemError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone()).map_err(PemError::invalid)?;
    }
    Ok(roots)
}

/// One `BEGIN` to `END` block.
struct Block {
    label: String,
    /// The text between the two markers, without whitespace.
    body: String,
    /// The line at which the block begins, from 1.
    line: usize,
}

impl Block {
    fn decode<T: PemObject>(&self) -> Result<T, PemError> {
        let Self { label, body, line } = self;
        let canonical = format!("{BEGIN}{label}{DASHES}\n{body}\n-----END {label}{DASHES}\n");
        T::from_pem_slice(canonical.as_bytes()).map_err(|_| PemError::Damaged(*line))
    }
}

/// The blocks of a file, except those that are commented out with `#`.
fn blocks(file: &[u8]) -> Result<Vec<Block>, PemError> {
    // A block that was copied out of JSON has its line ends escaped.
    let text = text::decode_lossy(file).replace("\\r", " ").replace("\\n", " ");

    let mut blocks = Vec::new();
    // Each part after the preamble has one block, and then any text up to the next `BEGIN`.
    let mut parts = text.split(BEGIN);
    let preamble = parts.next().unwrap_or_default();
    let mut line = 1 + preamble.matches('\n').count();
    let mut is_commented_out = ends_in_comment(preamble);
    for part in parts {
        if !is_commented_out {
            let (label, rest) = part.split_once(DASHES).ok_or(PemError::Damaged(line))?;
            let (body, _) = rest.split_once(&format!("-----END {label}{DASHES}")).ok_or(PemError::Damaged(line))?;
            blocks.push(Block { label: label.to_owned(), body: body.split_whitespace().collect(), line });
        }

        line += part.matches('\n').count();
        // Without a line end, the next `BEGIN` is on the same line as this one, and so is commented out if this one is.
        if part.contains('\n') {
            is_commented_out = ends_in_comment(part);
        }
    }
    Ok(blocks)
}

/// Whether the last line of `text` starts with `#`.
fn ends_in_comment(text: &str) -> bool {
    let last_line = text.rsplit('\n').next().unwrap_or_default();
    last_line.trim_start().starts_with('#')
}
