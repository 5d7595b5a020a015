//! Keeps the derived producer ids of principals apart.
//!
//! A *derived* producer id is a hash of an idempotency key and its records. A partition takes a second batch with that
//! id for a retry, and a higher epoch for a new owner. So a caller that could choose the stored id could drop or fence
//! the records of another principal.
//!
//! Invariant: the derived id that an enforcing node stores is a cryptographic hash that covers the caller's principal.
//! The node that has authenticated the caller computes it: in the HTTP gateway, or here for a gRPC stream. The gateway
//! has a formula of its own, which must not change, or a retry across an upgrade would be stored again.

use busbar_proto::{ANONYMOUS, ProducerId};
use ring::digest::{self, SHA256};

use crate::service::{ClientProtocol, RequestContext};

/// Producer ids from here on are derived.
pub(super) const DERIVED_ID_MIN: ProducerId = ProducerId::new(1 << 62);

/// Whether a publish stream of this caller replaces `producer` by the result of [`bind`]. The node's mode has no say,
/// so a record keeps its id while the nodes change their mode one by one.
pub(super) fn needs_binding(context: &RequestContext, producer: ProducerId) -> bool {
    producer >= DERIVED_ID_MIN && context.protocol == ClientProtocol::Grpc && context.caller.principal() != ANONYMOUS
}

/// The id to store for the derived id that `principal` has sent.
pub(super) fn bind(principal: &str, sent: ProducerId) -> ProducerId {
    let mut digest = digest::Context::new(&SHA256);
    digest.update(&sent.get().to_be_bytes());
    digest.update(principal.as_bytes());

    let mut first_bytes = [0; 8];
    first_bytes.copy_from_slice(&digest.finish().as_ref()[..8]);
    ProducerId::new(DERIVED_ID_MIN.get() | (i64::from_be_bytes(first_bytes) & i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_id_follows_the_principal_and_the_sent_id() {
        let bound = bind("shop", DERIVED_ID_MIN);
        assert_ne!(bind("till", DERIVED_ID_MIN), bound);
        assert_ne!(bind("shop", ProducerId::new(i64::MAX)), bound);
        assert_eq!(bound.get(), 8_687_901_840_965_858_055, "a retry across an upgrade needs the same id");
    }
}
