//! The *subject* of a native rule: whom the rule is for.
//!
//! A *role* is a name that an identity provider gives to a caller, in a claim of the caller's JWT.
//!
//! Invariant: no principal's name matches a role, and no role matches a principal's pattern.

use std::fmt;

use busbar_proto::{NamePattern, Reason, Refusal};
use serde::{Deserialize, Serialize};

/// Whom a rule is for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// The callers that have this role.
    Role(NamePattern),
    /// The principals that match. Stored as the bare pattern.
    #[serde(untagged)]
    Principal(NamePattern),
}

impl Subject {
    /// The role, or the pattern of principals.
    pub fn name(&self) -> &NamePattern {
        let (Self::Role(name) | Self::Principal(name)) = self;
        name
    }

    /// The pattern of principals; `None` for a role.
    pub fn principal(&self) -> Option<&NamePattern> {
        match self {
            Self::Principal(pattern) => Some(pattern),
            Self::Role(_) => None,
        }
    }

    /// Whether the subject is a role.
    pub fn is_role(&self) -> bool {
        matches!(self, Self::Role(_))
    }

    /// Roles are looked up by their whole names, so a deny rule for a prefix would protect nothing.
    pub(super) fn validate(&self) -> Result<(), Refusal> {
        if self.is_role() && self.name().prefix().is_some() {
            return Err(Refusal::new(Reason::InvalidName, format!("'{}' is a prefix: name one role", self.name())));
        }
        Ok(())
    }
}

/// As the arguments of `busbar acl`: `'shop'`, or `--role 'ops'`.
impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Role(role) => write!(f, "--role '{role}'"),
            Self::Principal(pattern) => write!(f, "'{pattern}'"),
        }
    }
}
