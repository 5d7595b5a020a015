//! Access control rules, and the decision that they give for a request.
//!
//! | module | job |
//! |---|---|
//! | `rule` | one rule |
//! | `table` | the bounded set of rules |
//! | `decision` | what the rules allow a principal, including the rights that they imply |
//! | `derived` | the names of the topics and producers that the client's patterns derive from a topic's name |
//! | `owners` | the principal that last claimed each producer name |

mod decision;
mod derived;
mod owners;
mod rule;
mod table;

use std::sync::Arc;

use busbar_proto::{NamePattern, ProducerEpoch, Refusal};
use serde::{Deserialize, Serialize};

pub use self::{
    decision::{Access, Decision, Rights},
    derived::{DerivedTopic, PrincipalTag, is_replay_producer},
    rule::{Effect, Permission, Right, Rule, RuleId},
    table::{Acls, RULES_MAX, RULES_PER_COMMAND_MAX},
};
pub(super) use owners::ProducerOwners;

use super::{Catalog, Outcome, claims::Claim};

/// A change of the rules, or one that depends on a principal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AclCommand {
    /// Adds one rule for each permission, unless it exists.
    Add {
        /// Whether the rules allow or deny.
        effect: Effect,
        /// The principals that they apply to.
        principal: NamePattern,
        /// What they allow or deny.
        permissions: Vec<Permission>,
    },
    /// Removes those of these rules that exist.
    Remove {
        /// Their ids.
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
        /// Whether it may claim a name that is in use and not its own.
        may_take_over: bool,
    },
}

impl Catalog {
    /// The access control rules.
    pub fn acls(&self) -> &Arc<Acls> {
        &self.acls
    }

    /// Like [`Rights::decide`], and also allows a relay's producer name unless another principal has it.
    pub fn decide<'a>(&'a self, principal: &'a str, access: Access<'_>) -> Decision<'a> {
        let rights = self.acls.rights_of(principal);
        let decision = rights.decide(access);
        let Access::Producer(name) = access else { return decision };
        decision.or_implied_by(|| {
            let by_topic = rights.decide_relay_name(name);
            let is_available = || self.is_producer_available(name, &PrincipalTag::of(principal));
            if by_topic.is_allowed() && is_available() { by_topic } else { Decision::NoRule }
        })
    }

    pub(super) fn apply_acl(&mut self, command: AclCommand) -> Result<Outcome, Refusal> {
        let before = self.acls.version();
        match command {
            AclCommand::Add { effect, principal, permissions } => {
                Arc::make_mut(&mut self.acls).add(effect, &principal, permissions)?;
            }
            AclCommand::Remove { ids } => Arc::make_mut(&mut self.acls).remove(&ids),
            AclCommand::Barrier => {}
            AclCommand::ClaimProducer { name, instance, renews, now_ms, owner, may_take_over } => {
                return self.claim_producer_for(owner, may_take_over, name, Claim { instance, renews, now_ms });
            }
        }
        self.version += u64::from(self.acls.version() != before);
        Ok(Outcome::AclsApplied { version: self.version })
    }
}
