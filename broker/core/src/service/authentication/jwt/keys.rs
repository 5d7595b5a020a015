//! A JWK set (RFC 7517) and the signature algorithms (RFC 7518, RFC 8037). Only public keys are used, so `none` and HMAC
//! match no key.
//!
//! ring checks the signatures. `jsonwebtoken` brings a second cryptography library or needs this table as its provider,
//! and it neither filters keys by `use` and size nor reads padded fields. `biscuit` is built on ring, but lacks EdDSA.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;

const KEYS_MAX: usize = 100;
/// 2048 to 8192 bits.
const RSA_MODULUS_BYTES: std::ops::RangeInclusive<usize> = 256..=1024;

/// A signature algorithm.
#[derive(Clone, Copy)]
pub(super) struct Algorithm {
    name: &'static str,
    scheme: Scheme,
}

#[derive(Clone, Copy)]
enum Scheme {
    Rsa(&'static RsaParameters),
    /// An elliptic-curve algorithm, with the name of the curve.
    Curve(&'static str, &'static dyn VerificationAlgorithm),
}

static ALGORITHMS: [(&str, Scheme); 10] = [
    ("RS256", Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256)),
    ("RS384", Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384)),
    ("RS512", Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA512)),
    ("PS256", Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA256)),
    ("PS384", Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA384)),
    ("PS512", Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA512)),
    ("ES256", Scheme::Curve("P-256", &signature::ECDSA_P256_SHA256_FIXED)),
    ("ES384", Scheme::Curve("P-384", &signature::ECDSA_P384_SHA384_FIXED)),
    ("EdDSA", Scheme::Curve("Ed25519", &signature::ED25519)),
    ("Ed25519", Scheme::Curve("Ed25519", &signature::ED25519)),
];

impl Algorithm {
    /// The algorithm that a token's `alg` names, if it is supported.
    pub(super) fn named(name: &str) -> Option<Self> {
        ALGORITHMS.iter().find(|(known, _)| *known == name).map(|&(name, scheme)| Self { name, scheme })
    }

    /// The supported names, for messages.
    pub(super) fn names() -> String {
        ALGORITHMS.map(|(name, _)| name).join(", ")
    }
}

/// A key as the provider publishes it.
#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    usage: Option<String>,
    key_ops: Option<Vec<String>>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

#[derive(Debug, PartialEq, Eq)]
enum Material {
    Rsa { n: Vec<u8>, e: Vec<u8> },
    Curve { name: String, point: Vec<u8> },
}

/// A public key of the provider.
#[derive(Debug)]
pub(in crate::service::authentication) struct Key {
    id: Option<String>,
    /// The only algorithm that the key may be used with, if the provider names one.
    algorithm: Option<String>,
    material: Material,
    is_removed: AtomicBool,
}

impl Key {
    /// `None` for a key that can't verify signatures here.
    fn of(jwk: Jwk) -> Option<Self> {
        let verifies = jwk.key_ops.is_none_or(|operations| operations.iter().any(|operation| operation == "verify"));
        // A SPIFFE bundle marks its keys for tokens as `jwt-svid`.
        if !verifies || jwk.usage.is_some_and(|usage| usage != "sig" && usage != "jwt-svid") {
            return None;
        }

        let material = match (jwk.kty.as_str(), jwk.crv.as_deref()) {
            ("RSA", _) => Material::Rsa {
                n: integer(jwk.n).filter(|n| RSA_MODULUS_BYTES.contains(&n.len()))?,
                e: integer(jwk.e)?,
            },
            ("EC", Some(name @ ("P-256" | "P-384"))) => {
                let len = if name == "P-256" { 32 } else { 48 };
                // The uncompressed form of SEC 1.
                let point = [vec![4], coordinate(jwk.x, len)?, coordinate(jwk.y, len)?].concat();
                Material::Curve { name: name.to_owned(), point }
            }
            ("OKP", Some(name @ "Ed25519")) => Material::Curve { name: name.to_owned(), point: base64_bytes(jwk.x)? },
            _ => return None,
        };
        Some(Self { id: jwk.kid, algorithm: jwk.alg, material, is_removed: AtomicBool::new(false) })
    }

    /// Whether a later key set has lacked this key.
    pub(in crate::service::authentication) fn is_removed(&self) -> bool {
        self.is_removed.load(Relaxed)
    }

    /// Whether the key is of the algorithm's kind, and not reserved for another algorithm.
    pub(super) fn allows(&self, algorithm: Algorithm) -> bool {
        let is_of_kind = match (&self.material, algorithm.scheme) {
            (Material::Rsa { .. }, Scheme::Rsa(_)) => true,
            (Material::Curve { name, .. }, Scheme::Curve(curve, _)) => name == curve,
            _ => false,
        };
        is_of_kind && self.algorithm.as_ref().is_none_or(|only| only == algorithm.name)
    }

    /// Checks a signature with an algorithm that the key [allows](Self::allows).
    pub(super) fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        match (&self.material, algorithm.scheme) {
            (Material::Rsa { n, e }, Scheme::Rsa(parameters)) => {
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature).is_ok()
            }
            (Material::Curve { point, .. }, Scheme::Curve(_, scheme)) => {
                UnparsedPublicKey::new(scheme, point).verify(message, signature).is_ok()
            }
            _ => false,
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        (&self.id, &self.algorithm, &self.material) == (&other.id, &other.algorithm, &other.material)
    }
}

/// Decodes a field of a key, with or without padding. `None` if the field is missing or invalid.
fn base64_bytes(text: Option<String>) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text?.trim_end_matches('=')).ok()
}

/// A big-endian integer without leading zeros. Some providers put a zero in front if the highest bit is set.
fn integer(text: Option<String>) -> Option<Vec<u8>> {
    Some(base64_bytes(text)?.into_iter().skip_while(|byte| *byte == 0).collect())
}

/// A curve point's coordinate, padded with leading zeros to `len` bytes. `None` if it is longer.
fn coordinate(text: Option<String>, len: usize) -> Option<Vec<u8>> {
    let value = integer(text)?;
    let padding = vec![0; len.checked_sub(value.len())?];
    Some([padding, value].concat())
}

/// The usable keys of a JWK set.
#[derive(Debug, Default)]
pub(super) struct KeySet {
    keys: Vec<Arc<Key>>,
    /// The number of keys in the document, usable or not.
    listed: usize,
}

impl KeySet {
    /// Skips keys of other kinds and for other purposes, as RFC 7517 asks.
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Document {
            keys: Vec<serde_json::Value>,
        }

        let json = busbar_proto::text::decode(json).map_err(|error| error.to_string())?;
        // Serde's message may quote the file, which could be a secret that was named by mistake.
        let Document { keys } = serde_json::from_str(&json).map_err(|error| {
            format!("it is no JWK set, {{\"keys\": [...]}}: see line {}, column {}", error.line(), error.column())
        })?;
        if keys.len() > KEYS_MAX {
            return Err(format!("it has {} keys, and at most {KEYS_MAX} are allowed", keys.len()));
        }

        let listed = keys.len();
        let usable = keys.into_iter().filter_map(|jwk| Key::of(serde_json::from_value(jwk).ok()?));
        Ok(Self { keys: usable.map(Arc::new).collect(), listed })
    }

    /// Fails if every key was skipped. A set that lists none is no mistake: it revokes all tokens.
    pub(super) fn check_usable(&self) -> Result<(), String> {
        if self.listed == 0 || !self.keys.is_empty() {
            return Ok(());
        }
        Err("it has no usable key: one needs RSA of 2048 to 8192 bits, P-256, P-384 or Ed25519, and no other `use` \
             than sig or jwt-svid"
            .to_owned())
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// The keys that a token with this `kid` may be signed with.
    pub(super) fn candidates(&self, id: Option<&str>) -> impl Iterator<Item = &Arc<Key>> {
        self.keys.iter().filter(move |key| id.is_none() || key.id.is_none() || key.id.as_deref() == id)
    }

    /// Makes this set the successor of `previous`, and returns whether the sets differ. Each authenticated caller holds
    /// the `Arc` of its key. So unchanged keys keep their `Arc`, and dropped keys are marked as removed, which ends
    /// those callers' logins.
    pub(super) fn succeed(&mut self, previous: &Self) -> bool {
        let mut is_changed = false;
        for key in &mut self.keys {
            match previous.keys.iter().find(|old| old.is_same(key)) {
                Some(old) => *key = old.clone(),
                None => is_changed = true,
            }
        }

        for old in previous.keys.iter().filter(|old| !self.keys.iter().any(|key| key.is_same(old))) {
            old.is_removed.store(true, Relaxed);
            is_changed = true;
        }
        is_changed
    }
}
