//! Who has used a token that was replaced with an overlap, so that an operator knows when a rotation is done.
//!
//! Invariant: at most [`USES_MAX`] clients are kept, and a new one replaces the one that has been silent longest.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
};

use busbar_machine::catalog::{Catalog, Octets};
use busbar_proto::{headers, ops};
use parking_lot::Mutex;

use crate::service::{
    ClientProtocol, RequestContext,
    diagnostics::{host_of, listed_text},
};

const USES_MAX: usize = 2_000;

/// Whether a call is one of the gateway's client for an HTTP caller. That client outlives the caller's request, and goes
/// on watching metadata and policies. The HTTP request itself is noted when it is authenticated.
pub(super) fn is_of_gateway(context: &RequestContext) -> bool {
    let name = context.client_name.as_deref().unwrap_or_default();
    context.protocol == ClientProtocol::Http && name.starts_with(headers::HTTP_CLIENT_PREFIX)
}

#[derive(Clone)]
struct TokenUse {
    token: Octets<16>,
    client: ops::OldTokenUse,
    last_used_ms: i64,
}

/// The uses on one node, by a hash of the token and the client, so that finding a known client allocates nothing.
#[derive(Default)]
pub(super) struct OldTokenUses(Mutex<BTreeMap<u64, TokenUse>>);

impl OldTokenUses {
    /// Notes that the client of `context` has used the replaced `token` of `principal`.
    pub(super) fn note(&self, context: &RequestContext, principal: &str, token: Octets<16>, now_ms: i64) {
        let protocol = context.protocol.name();
        let host = host_of(context.remote_address.as_deref().unwrap_or_default());
        let name = context.client_id.as_deref().or(context.client_name.as_deref()).unwrap_or_default();
        // The gateway's calls for an HTTP client are that client's.
        let name = name.strip_prefix(headers::HTTP_CLIENT_PREFIX).unwrap_or(name);
        let key = BuildHasherDefault::<DefaultHasher>::default().hash_one((principal, token.0, protocol, host, name));

        let mut uses = self.0.lock();
        if let Some(known) = uses.get_mut(&key) {
            known.last_used_ms = now_ms;
            return;
        }
        if uses.len() >= USES_MAX
            && let Some(stalest) = uses.iter().min_by_key(|(_, known)| known.last_used_ms).map(|(key, _)| *key)
        {
            uses.remove(&stalest);
        }

        let mut client = ops::OldTokenUse::default();
        client.principal = principal.to_owned();
        client.protocol = protocol.to_owned();
        client.host = host.to_owned();
        client.client = listed_text(name);
        uses.insert(key, TokenUse { token, client, last_used_ms: now_ms });
    }

    /// The uses of the tokens that are still valid.
    pub(super) fn list(&self, catalog: &Catalog, now_ms: i64) -> Vec<ops::OldTokenUse> {
        let uses: Vec<TokenUse> = self.0.lock().values().cloned().collect();
        let if_valid = |TokenUse { token, mut client, last_used_ms }: TokenUse| {
            client.expires_at_ms = catalog.users().get(&client.principal)?.overlap_end_ms(&token)?;
            client.idle_seconds = u64::try_from(now_ms.saturating_sub(last_used_ms) / 1_000).unwrap_or(0);
            (now_ms < client.expires_at_ms).then_some(client)
        };
        uses.into_iter().filter_map(if_valid).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_keeps_the_latest_uses() {
        let uses = OldTokenUses::default();
        let context = RequestContext::anonymous(ClientProtocol::Grpc);
        for number in 0..USES_MAX + 5 {
            uses.note(&context, &number.to_string(), Octets([1; 16]), number as i64);
        }

        let kept = uses.0.lock();
        assert_eq!(kept.len(), USES_MAX);
        assert_eq!(kept.values().map(|known| known.last_used_ms).min(), Some(5));
    }

    #[test]
    fn only_the_gateways_client_is_taken_for_the_gateway() {
        for (protocol, name, want) in [
            (ClientProtocol::Http, headers::HTTP_CLIENT_PREFIX, true),
            (ClientProtocol::Http, "curl", false),
            (ClientProtocol::Http, "", false),
            (ClientProtocol::Grpc, headers::HTTP_CLIENT_PREFIX, false),
        ] {
            let context = RequestContext { client_name: Some(name.into()), ..RequestContext::anonymous(protocol) };
            assert_eq!(is_of_gateway(&context), want, "{protocol:?} {name}");
        }
    }
}
