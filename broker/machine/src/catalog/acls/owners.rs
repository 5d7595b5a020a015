//! The principal that last claimed each producer name.
//!
//! An outbox relay needs no rule for its producer names. But a claim fences the name's holder and allows reading its
//! records, so without a rule a principal gets only a name that is unused or its own. That is checked at apply, because
//! two principals may claim a new name at the same time.

use std::collections::BTreeMap;

use busbar_proto::{ErrorCode, ProducerId, Refusal, limits};
use serde::{Deserialize, Serialize};

use super::{Catalog, Claim, Outcome, PrincipalTag};

/// The names that one principal may have without a rule. Without a limit it could fill the table of names.
const NAMES_PER_OWNER_MAX: usize = 1_000;

/// The owners by producer id. An id is never reused, so an evicted name does not keep its owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(in crate::catalog) struct ProducerOwners(BTreeMap<ProducerId, PrincipalTag>);

impl ProducerOwners {
    pub(in crate::catalog) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Catalog {
    /// Whether the name is the principal's, or is unused and the principal may have another.
    pub(super) fn is_producer_available(&self, name: &str, principal: &PrincipalTag) -> bool {
        let is_own = |id: ProducerId| self.producer_owners.0.get(&id) == Some(principal);
        match self.named_producers().find(|producer| producer.name == name) {
            Some(producer) => is_own(producer.id),
            None => self.named_producers().filter(|producer| is_own(producer.id)).count() < NAMES_PER_OWNER_MAX,
        }
    }

    pub(super) fn claim_producer_for(
        &mut self,
        owner: PrincipalTag,
        may_take_over: bool,
        name: String,
        claim: Claim,
    ) -> Result<Outcome, Refusal> {
        if !may_take_over && !self.is_producer_available(&name, &owner) {
            let message = format!("the producer name {name:?} needs an ACL rule: another principal has claimed it");
            return Err(ErrorCode::PermissionDenied.refusal(message));
        }
        let before = self.version;
        let outcome = self.claim_producer(name, claim)?;
        // A repeated claim changes nothing, and so does not change the owner either.
        if let (Outcome::ProducerClaimed { id, .. }, true) = (&outcome, self.version != before) {
            let owners = &mut self.producer_owners.0;
            owners.insert(*id, owner);
            if owners.len() > limits::NAMED_PRODUCERS_MAX {
                owners.retain(|id, _| self.producers.by_id(*id).is_some_and(|producer| producer.id == *id));
            }
        }
        Ok(outcome)
    }
}
