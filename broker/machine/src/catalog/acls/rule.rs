//! One access control rule: it allows or denies one right on some names to a subject.

use std::fmt;

use busbar_proto::{ANONYMOUS, GroupName, NamePattern, Reason, Refusal, TopicName};
use serde::{Deserialize, Serialize};

use super::{DerivedTopic, Requester, Subject};

/// Identifies a rule. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RuleId(pub u64);

/// Whether a rule allows or denies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    /// Allows, unless another rule denies.
    Allow,
    /// Denies, whatever other rules allow.
    Deny,
}

/// What a rule is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Right {
    /// Publishing to topics.
    Publish,
    /// Reading topics.
    Subscribe,
    /// Creating, changing and deleting topics.
    Manage,
    /// Using consumer groups.
    Group,
    /// Using producer names and transactional ids.
    Producer,
    /// Seeing the cluster's state and metrics, and so the names of all topics and groups.
    Monitor,
    /// Changing the cluster, its users, rules and policies. Implies all other rights.
    Admin,
}

/// A right, and the names that it covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Permission {
    /// The right.
    pub right: Right,
    /// `None` for the rights that cover the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<NamePattern>,
}

/// An access control rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// The rule's id.
    pub id: RuleId,
    /// Whether the rule allows or denies.
    pub effect: Effect,
    /// Whom the rule is for.
    #[serde(rename = "principal")]
    pub subject: Subject,
    /// What the rule allows or denies.
    pub permission: Permission,
}

impl Effect {
    /// The word that commands use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
        }
    }
}

impl Right {
    /// The word that commands use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Publish => "publish",
            Self::Subscribe => "subscribe",
            Self::Manage => "manage",
            Self::Group => "group",
            Self::Producer => "producer",
            Self::Monitor => "monitor",
            Self::Admin => "admin",
        }
    }
}

impl Permission {
    /// Refuses a permission that could never match, because a deny rule with it would protect nothing.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`], [`Reason::InvalidName`].
    pub fn validate(&self) -> Result<(), Refusal> {
        let right = self.right.as_str();
        let invalid = |fault: &str| Err(Refusal::new(Reason::InvalidArgument, format!("the right {right} {fault}")));
        if matches!(self.right, Right::Monitor | Right::Admin) {
            return if self.name.is_none() { Ok(()) } else { invalid("covers the whole cluster and takes no name") };
        }
        let Some(name) = &self.name else { return invalid("needs a name, or a prefix followed by `*`") };

        // Topics and producers share the rules for names. With a letter appended, a valid prefix is a name.
        let shortest = name.prefix().map_or_else(|| name.to_string(), |prefix| format!("{prefix}a"));
        let no_match = |error| Refusal::new(Reason::InvalidName, format!("no name can match '{name}': {error}"));
        match self.right {
            Right::Group => GroupName::from_free_text(&shortest).map(drop).map_err(|error| no_match(error.to_string())),
            _ => shortest.parse::<TopicName>().map(drop).map_err(|error| no_match(error.to_string())),
        }
    }
}

impl Rule {
    /// Whether the rule applies to a caller. A prefix never allows anything to a caller without credentials.
    pub fn applies_to(&self, Requester { principal, roles, .. }: Requester<'_>) -> bool {
        match &self.subject {
            Subject::Role(role) => roles.iter().any(|held| held == role.as_str()),
            Subject::Principal(pattern) => {
                let is_excluded = principal == ANONYMOUS && self.effect == Effect::Allow && pattern.prefix().is_some();
                pattern.matches(principal) && !is_excluded
            }
        }
    }

    /// Whether the rule can decide who may publish to, read or manage `topic`. The rights on a derived topic, such as
    /// dead letters, follow from those on its origin.
    pub fn bears_on_topic(&self, topic: &str) -> bool {
        let Permission { right, name } = &self.permission;
        let mut origins = std::iter::successors(Some(topic), |topic| DerivedTopic::of(topic).map(DerivedTopic::origin));
        match right {
            Right::Publish | Right::Subscribe | Right::Manage => {
                origins.any(|topic| name.as_ref().is_some_and(|name| name.matches(topic)))
            }
            Right::Admin => true,
            Right::Group | Right::Producer | Right::Monitor => false,
        }
    }
}

impl fmt::Display for RuleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// As the flag of `busbar acl`: `--publish 'orders*'`.
impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{}", self.right.as_str())?;
        self.name.as_ref().map_or(Ok(()), |name| write!(f, " '{name}'"))
    }
}

/// `rule 3 (allow 'shop' --publish 'orders*')`.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rule {} ({} {} {})", self.id, self.effect.as_str(), self.subject, self.permission)
    }
}
