//! An ACL as Kafka defines it. It is stored as it was created.

use std::fmt;

use busbar_proto::{Reason, Refusal, pattern::PATTERN_BYTES_MAX};
use serde::{Deserialize, Serialize};

use super::{Effect, RuleId};

/// Any name, user or host.
pub(super) const WILDCARD: &str = "*";

/// Declares an enum whose variants have Kafka's names and codes.
macro_rules! coded {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $code:literal),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum $name {
            $(#[doc = concat!("Kafka's `", stringify!($variant), "`.")] $variant = $code,)*
        }

        impl $name {
            /// The value with this code in Kafka's protocol.
            pub fn from_code(code: i8) -> Option<Self> {
                match code {
                    $($code => Some(Self::$variant),)*
                    _ => None,
                }
            }

            /// Kafka's name for it.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => stringify!($variant),)*
                }
            }
        }
    };
}

coded! {
    /// What an ACL is about.
    ResourceType { Topic = 2, Group = 3, Cluster = 4, TransactionalId = 5, DelegationToken = 6, User = 7 }
}

coded! {
    /// How an ACL's name matches that of a resource.
    PatternType { Literal = 3, Prefixed = 4 }
}

coded! {
    /// What an ACL allows or denies.
    Operation {
        All = 2, Read = 3, Write = 4, Create = 5, Delete = 6, Alter = 7, Describe = 8, ClusterAction = 9,
        DescribeConfigs = 10, AlterConfigs = 11, IdempotentWrite = 12, CreateTokens = 13, DescribeTokens = 14,
        TwoPhaseCommit = 15,
    }
}

/// Allows or denies one operation on some resources to a principal at a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KafkaAcl {
    /// Whether the ACL allows or denies.
    pub effect: Effect,
    /// `TYPE:NAME`. Callers have the type `User`, and `User:*` matches all.
    pub principal: String,
    /// An IP address, a network such as `10.0.0.0/8`, or `*`.
    pub host: String,
    /// The operation.
    pub operation: Operation,
    /// The type of the resources.
    pub resource: ResourceType,
    /// Whether `name` is a prefix.
    pub pattern: PatternType,
    /// The resources' name. A literal `*` matches all.
    pub name: String,
}

/// A stored [`KafkaAcl`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KafkaRule {
    /// The ACL's id, which no native rule has.
    pub id: RuleId,
    /// The ACL.
    pub acl: KafkaAcl,
}

impl KafkaAcl {
    /// The name of the only resource of the type `Cluster`.
    pub const CLUSTER_NAME: &str = "kafka-cluster";
    /// The longest principal. It may be a certificate's subject.
    pub const PRINCIPAL_BYTES_MAX: usize = 1024;
    const HOST_BYTES_MAX: usize = 255;

    /// Refuses what Kafka refuses, and texts that are too long or have control characters.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`].
    pub fn validate(&self) -> Result<(), Refusal> {
        let invalid = |fault: &str| Err(Refusal::new(Reason::InvalidArgument, fault));
        for (field, text, max) in [
            ("principal", &self.principal, Self::PRINCIPAL_BYTES_MAX),
            ("host", &self.host, Self::HOST_BYTES_MAX),
            ("resource name", &self.name, PATTERN_BYTES_MAX),
        ] {
            if text.len() > max || text.contains(char::is_control) {
                return invalid(&format!("an ACL's {field} may have {max} bytes, and no control characters"));
            }
        }

        if self.resource == ResourceType::Cluster && self.name != Self::CLUSTER_NAME {
            return invalid(&format!("the cluster's resource has the name {}", Self::CLUSTER_NAME));
        }
        if self.name.is_empty() {
            return invalid("the resource name is empty: give a name, a prefix, or * for all");
        }
        if self.principal.contains(':') { Ok(()) } else { invalid("a principal has the form User:NAME") }
    }

    /// Also refuses a malformed network, and a denial for any other host that matches no caller: Kafka stores that one,
    /// and nobody notices that it denies nothing. Apply and decoding must not, because release 0.6.0 has stored them.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`].
    pub fn validate_new(&self) -> Result<(), Refusal> {
        self.validate()?;
        let matches_nobody = self.host != WILDCARD && super::host::network(&self.host).is_none();
        if matches_nobody && (self.host.contains('/') || self.effect == Effect::Deny) {
            let fault = format!("the host '{}' is no network such as 10.0.0.0/8, no IP address and not *", self.host);
            return Err(Refusal::new(Reason::InvalidArgument, fault));
        }
        Ok(())
    }

    /// The bytes of the ACL's principal, host and name.
    pub fn text_bytes(&self) -> usize {
        self.principal.len() + self.host.len() + self.name.len()
    }

    /// The principal's name, if it has the type that callers have.
    pub(super) fn user(&self) -> Option<&str> {
        self.principal.strip_prefix("User:")
    }

    pub(super) fn covers_resource(&self, resource: ResourceType, name: &str) -> bool {
        self.resource == resource
            && match self.pattern {
                PatternType::Literal => self.name == name || self.name == WILDCARD,
                PatternType::Prefixed => name.starts_with(&self.name),
            }
    }

    /// Only an ACL that allows implies other operations.
    pub(super) fn covers_operation(&self, wanted: Operation) -> bool {
        use Operation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
        match (self.operation, wanted) {
            (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs) => self.effect == Effect::Allow,
            (stated, _) => stated == All || stated == wanted,
        }
    }
}

/// `allow 'User:shop' at '*' Write on Prefixed Topic 'orders'`.
impl fmt::Display for KafkaAcl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { effect, principal, host, operation, resource, pattern, name } = self;
        write!(f, "{} '{principal}' at '{host}' {operation:?} on {pattern:?} {resource:?} '{name}'", effect.as_str())
    }
}
