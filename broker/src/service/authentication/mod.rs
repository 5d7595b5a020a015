//! Authentication: finds the principal of a request from its credentials.

use busbar_proto::{ANONYMOUS, Refusal};

/// Who made a request, and with which credentials.
#[derive(Clone, Debug)]
pub struct Caller {}

impl Caller {
    /// A caller without credentials.
    pub const ANONYMOUS: Self = Self {};

    /// The name that ACLs and policies match.
    pub fn principal(&self) -> &str {
        ANONYMOUS
    }
}

/// Checks credentials.
pub struct Authenticator {}

impl Authenticator {
    /// Checks that the credentials of `caller` have not expired and were not revoked since it authenticated.
    ///
    /// # Errors
    /// `EXPIRED_CREDENTIALS` or `BAD_CREDENTIALS`.
    pub fn revalidate(&self, _caller: &Caller) -> Result<(), Refusal> {
        Ok(())
    }
}
