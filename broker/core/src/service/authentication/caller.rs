//! The result of authentication: a principal, and what is needed to check that its credentials are still valid.

use std::sync::Arc;

use busbar_machine::catalog::{Alias, Catalog, Octets};
use busbar_proto::{ANONYMOUS, ErrorCode, Refusal, pattern::PATTERN_BYTES_MAX};

use super::jwt::Key;

/// Who made a request, and with which credentials. Holds no secret. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Caller(Option<Arc<Login>>);

#[derive(Debug)]
struct Login {
    principal: Box<str>,
    proof: Proof,
}

/// What a caller has presented.
#[derive(Debug)]
pub(super) enum Proof {
    /// A user's token or password.
    UserToken {
        id: Octets<16>,
    },
    Jwt {
        key: Arc<Key>,
        /// The length of the provider's prefix in the principal.
        prefix_bytes: usize,
        /// Sorted, without repeats.
        roles: Box<[String]>,
        expires_at_ms: i64,
    },
    Certificate {
        subject: Option<Arc<str>>,
        expires_at_ms: i64,
    },
    /// Credentials that were not accepted, by a node that does not enforce them. The caller is anonymous.
    Refused(Refusal),
}

impl Caller {
    /// A caller without credentials.
    pub const ANONYMOUS: Self = Self(None);

    /// # Errors
    /// `BAD_CREDENTIALS` for a name that is reserved, or that no rule could name.
    pub(super) fn new(principal: &str, proof: Proof) -> Result<Self, Refusal> {
        let fits = (1..=PATTERN_BYTES_MAX).contains(&principal.len());
        if !fits || principal == ANONYMOUS || principal.contains(char::is_control) {
            return Err(ErrorCode::BadCredentials.refusal(format_args!(
                "the credentials name no valid principal: it needs 1 to {PATTERN_BYTES_MAX} bytes without control \
                 characters, and can't be '{ANONYMOUS}'"
            )));
        }
        Ok(Self(Some(Arc::new(Login { principal: principal.into(), proof }))))
    }

    pub(super) fn refused(refusal: Refusal) -> Self {
        Self(Some(Arc::new(Login { principal: ANONYMOUS.into(), proof: Proof::Refused(refusal) })))
    }

    /// The name that ACLs and policies match.
    pub fn principal(&self) -> &str {
        self.0.as_ref().map_or(ANONYMOUS, |login| &login.principal)
    }

    /// The roles that ACL rules match, sorted. Only a JWT has any.
    pub fn roles(&self) -> &[String] {
        match self.proof() {
            Some(Proof::Jwt { roles, .. }) => roles,
            _ => &[],
        }
    }

    /// The other name by which Kafka's ACLs know the caller: the certificate's subject, or the JWT's unprefixed claim.
    pub(crate) fn alias(&self) -> Option<Alias<'_>> {
        match self.proof()? {
            Proof::Certificate { subject, .. } => subject.as_deref().map(Alias::Subject),
            Proof::Jwt { prefix_bytes, .. } => self.principal().get(*prefix_bytes..).map(Alias::Claim),
            _ => None,
        }
    }

    /// How the caller was authenticated: `token`, `jwt`, `certificate` or `none`.
    pub fn method(&self) -> &'static str {
        match self.proof() {
            Some(Proof::UserToken { .. }) => "token",
            Some(Proof::Jwt { .. }) => "jwt",
            Some(Proof::Certificate { .. }) => "certificate",
            Some(Proof::Refused(_)) | None => "none",
        }
    }

    /// When the caller's credentials expire, in milliseconds since the Unix epoch.
    pub fn expires_at_ms(&self) -> Option<i64> {
        match self.proof()? {
            Proof::Jwt { expires_at_ms, .. } | Proof::Certificate { expires_at_ms, .. } => Some(*expires_at_ms),
            Proof::UserToken { .. } | Proof::Refused(_) => None,
        }
    }

    /// Like [`Self::expires_at_ms`], and also knows the end of a user's token that was replaced with an overlap.
    pub fn valid_until_ms(&self, catalog: &Catalog) -> Option<i64> {
        match self.proof()? {
            Proof::UserToken { id } => catalog.users().get(self.principal())?.overlap_end_ms(id),
            _ => self.expires_at_ms(),
        }
    }

    /// Why the caller's credentials were not accepted, if the caller is anonymous for that reason.
    pub fn credentials_error(&self) -> Option<&Refusal> {
        match self.proof()? {
            Proof::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    pub(super) fn proof(&self) -> Option<&Proof> {
        self.0.as_ref().map(|login| &login.proof)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_can_not_name_the_anonymous_principal_or_forge_a_log_line() {
        let caller = |name: &str| Caller::new(name, Proof::Certificate { subject: None, expires_at_ms: 0 });
        assert_eq!(caller("spiffe://example.org/shop").unwrap().principal(), "spiffe://example.org/shop");
        for name in ["", "anonymous", "a\nb", &"a".repeat(PATTERN_BYTES_MAX + 1)] {
            assert_eq!(caller(name).unwrap_err().error_code(), Some(ErrorCode::BadCredentials), "{name:?}");
        }
    }
}
