//! Access control rules, and the decision that they give for a request.
//!
//! | module | job |
//! |---|---|
//! | `rule`, `subject` | one native rule, and whom it is for |
//! | `kafka_acl`, `host` | one ACL of Kafka, and the addresses that it is for |
//! | `table` | the bounded set of rules |
//! | `requester`, `access` | who asks, and for what |
//! | `native_rights`, `kafka_rights` | what each kind allows, including the rights that it implies |
//! | `decision` | what both allow together |
//! | `derivations` | where the ownership table overrules a derived name |
//! | `derived` | the names of the topics and producers that the client's patterns derive from a topic's name |

mod access;
mod decision;
mod derivations;
mod derived;
mod host;
mod kafka_acl;
mod kafka_rights;
mod native_rights;
mod requester;
mod rule;
mod subject;
mod table;

use busbar_proto::ProducerEpoch;
pub use busbar_proto::derived::DerivedTopic;
use serde::{Deserialize, Serialize};

pub use self::{
    access::Access,
    decision::{Decision, Rights},
    derivations::Derivations,
    derived::{PrincipalTag, is_replay_producer},
    kafka_acl::{KafkaAcl, KafkaRule, Operation, PatternType, ResourceType},
    requester::{Alias, Requester},
    rule::{Effect, Permission, Right, Rule, RuleId},
    subject::Subject,
    table::{Acls, AnyRule, RULES_MAX, RULES_PER_COMMAND_MAX},
};

/// A change of the rules, or one that depends on a principal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AclCommand {
    /// Adds one rule for each permission, unless it exists.
    Add {
        /// Whether the rules allow or deny.
        effect: Effect,
        /// Whom the rules are for.
        #[serde(rename = "principal")]
        subject: Subject,
        /// What the rules allow or deny.
        permissions: Vec<Permission>,
    },
    /// Adds those of these ACLs that do not exist.
    AddKafka {
        /// The ACLs.
        acls: Vec<KafkaAcl>,
    },
    /// Removes those of these rules that exist, of either kind.
    Remove {
        /// The rules' ids.
        ids: Vec<RuleId>,
    },
    /// Changes nothing. A node that reaches the version in the outcome has everything that was committed before.
    Barrier,
    /// [`Command::ClaimProducer`](super::Command::ClaimProducer), which also makes a principal the name's owner.
    ClaimProducer {
        /// The producer's name.
        name: String,
        /// The instance's random id.
        instance: u64,
        /// Set if the instance holds the name and needs an epoch after this one.
        renews: Option<ProducerEpoch>,
        /// The proposer's clock, in milliseconds since the Unix epoch.
        now_ms: i64,
        /// The principal that claims the name.
        owner: PrincipalTag,
        /// Whether `owner` may claim a name that is in use and not its own.
        may_take_over: bool,
    },
}
