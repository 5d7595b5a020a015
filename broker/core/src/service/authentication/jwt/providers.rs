//! Finds the identity provider of a token.
//!
//! Invariant: a token is checked only against the keys and the settings of one provider, so none can sign for another.

use std::sync::Arc;

use super::{
    token::{self, JwtError},
    verifier::JwtVerifier,
};
use crate::{
    cluster::LocalNode,
    service::authentication::{caller::Caller, failures::TokenDigest},
};

/// A verifier for each provider; at least one.
pub(in crate::service::authentication) struct JwtProviders(Vec<Arc<JwtVerifier>>);

impl JwtProviders {
    /// Starts to load the keys. `None` if no key set is configured.
    pub(in crate::service::authentication) fn start(node: &Arc<LocalNode>) -> Option<Self> {
        let verifying = Arc::new(tokio::sync::Mutex::new(()));
        let providers = node.config.jwt.all_providers();
        let verifiers: Vec<_> = providers.filter_map(|config| JwtVerifier::start(node, config, &verifying)).collect();
        (!verifiers.is_empty()).then_some(Self(verifiers))
    }

    /// The caller of a token that was verified with a key which is still in its set. The token may have expired.
    pub(in crate::service::authentication) fn cached(&self, token: TokenDigest) -> Option<Caller> {
        self.0.iter().find_map(|verifier| verifier.cached(token))
    }

    /// The number of providers whose key set could not be loaded at the last attempt.
    pub(in crate::service::authentication) fn failing(&self) -> usize {
        self.0.iter().filter(|verifier| verifier.is_load_failing()).count()
    }

    /// The verifier of the issuer that `token` claims to have.
    pub(in crate::service::authentication) fn verifier(&self, token: &str) -> Result<&Arc<JwtVerifier>, JwtError> {
        if let [only] = self.0.as_slice() {
            return Ok(only);
        }
        let issuer = token::unverified_issuer(token)?;
        self.0
            .iter()
            .find(|verifier| verifier.config.issuer.as_ref() == Some(&issuer))
            .ok_or_else(token::unknown_issuer)
    }
}
