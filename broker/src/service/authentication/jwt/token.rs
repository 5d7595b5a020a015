//! The check of one JWT (RFC 7519). No claim is read before the signature is verified, and keys that a token brings or
//! points to (`jwk`, `jku`, `x5c`, `x5u`) are ignored. Pure: the caller supplies the keys and the time.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use busbar_proto::{ErrorCode, Refusal};
use serde_json::{Map, Value};

use super::keys::{Algorithm, KeySet};
use crate::{
    config::schema::Jwt,
    service::authentication::caller::{Caller, Proof},
};

/// How far `nbf` may be ahead. A token is often used at once, and the provider's clock may be ahead of this node's.
const NOT_BEFORE_LEEWAY_MS: i64 = 5_000;

/// Why a JWT is not accepted.
#[derive(Debug)]
pub(in crate::service::authentication) enum JwtError {
    /// No known key has signed it. A newer key set may have one that did.
    UnknownKey,
    Refused(Refusal),
}

impl From<JwtError> for Refusal {
    fn from(error: JwtError) -> Self {
        match error {
            JwtError::UnknownKey => {
                ErrorCode::BadCredentials.refusal("the JWT is not signed by any key of the identity provider")
            }
            JwtError::Refused(refusal) => refusal,
        }
    }
}

/// Checks everything except that the token has not expired, which the returned caller is checked for at each use.
pub(super) fn verify(token: &str, keys: &KeySet, config: &Jwt, now_ms: i64) -> Result<Caller, JwtError> {
    let malformed = || bad("the token is neither a user's token (busbar_...) nor a signed JWT, or it is incomplete");
    let (signed, signature) = token.rsplit_once('.').ok_or_else(malformed)?;
    let (header, claims) = signed.split_once('.').ok_or_else(malformed)?;
    let header = object(header).ok_or_else(malformed)?;
    let algorithm = text(&header, "alg").and_then(Algorithm::named);
    let algorithm = algorithm.ok_or_else(|| bad(format!("the JWT's algorithm is none of {}", Algorithm::names())))?;
    if header.contains_key("crit") {
        return Err(bad("the JWT requires extensions (`crit`), and none is supported"));
    }
    let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| malformed())?;
    let id = text(&header, "kid");
    let allowed = || keys.candidates(id).filter(|key| key.allows(algorithm));
    let Some(key) = allowed().find(|key| key.verifies(algorithm, signed.as_bytes(), &signature)) else {
        let is_mismatch = id.is_some() && keys.candidates(id).next().is_some() && allowed().next().is_none();
        return Err(if is_mismatch { bad("the JWT's algorithm does not match its key") } else { JwtError::UnknownKey });
    };
    let (principal, expires_at_ms) = check_claims(&object(claims).ok_or_else(malformed)?, config, now_ms)?;
    Caller::new(&principal, Proof::Jwt { key: key.clone(), expires_at_ms }).map_err(JwtError::Refused)
}

/// Returns the principal and the time of expiry.
fn check_claims(claims: &Map<String, Value>, config: &Jwt, now_ms: i64) -> Result<(String, i64), JwtError> {
    let is = |found: &Value, wanted: &Option<String>| wanted.as_ref().is_some_and(|wanted| found == wanted);
    if !claims.get("iss").is_some_and(|issuer| is(issuer, &config.issuer)) {
        return Err(bad("the JWT's issuer (`iss`) is not the one in jwt.issuer"));
    }
    let audiences = claims.get("aud").map(|one| one.as_array().map_or(std::slice::from_ref(one), Vec::as_slice));
    if !audiences.unwrap_or_default().iter().any(|audience| is(audience, &config.audience)) {
        return Err(bad("the JWT's audience (`aud`) lacks the one in jwt.audience"));
    }
    // The cast saturates.
    let milliseconds = |time: &Value| time.as_f64().map(|seconds| (seconds * 1000.0) as i64);
    let expires_at_ms = claims.get("exp").and_then(milliseconds);
    let expires_at_ms = expires_at_ms.ok_or_else(|| bad("the JWT has no time of expiry (`exp`)"))?;
    let has_begun = |time| milliseconds(time).is_some_and(|at| at <= now_ms.saturating_add(NOT_BEFORE_LEEWAY_MS));
    if !claims.get("nbf").is_none_or(has_begun) {
        return Err(bad("the JWT is not valid yet (`nbf`), by the node's clock"));
    }
    let name = text(claims, &config.principal_claim).filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| bad(format!("the JWT has no text in its claim `{}`", config.principal_claim)))?;
    Ok((format!("{}{name}", config.principal_prefix), expires_at_ms))
}

fn object(part: &str) -> Option<Map<String, Value>> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

fn text<'a>(object: &'a Map<String, Value>, name: &str) -> Option<&'a str> {
    object.get(name)?.as_str()
}

fn bad(message: impl std::fmt::Display) -> JwtError {
    JwtError::Refused(ErrorCode::BadCredentials.refusal(message))
}
