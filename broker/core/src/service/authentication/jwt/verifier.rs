//! Keeps the provider's keys current, and verifies each JWT once. While the key set can't be read, the last good one
//! stays in use.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use busbar_proto::{Reason, Refusal};
use parking_lot::Mutex;

use super::{
    keys::KeySet,
    source::KeySource,
    token::{self, JwtError},
};
use crate::{
    cluster::{LocalNode, refresh::Refresh},
    config::schema::Jwt,
    service::authentication::{
        caller::{Caller, Proof},
        failures::TokenDigest,
    },
    telemetry::LogRateLimiter,
};

const CACHED_MAX: usize = 16_384;
/// How long a login waits for the key set to be read. Shorter than a client's timeout for one node.
const KEYS_WAIT: Duration = Duration::from_secs(4);

/// Checks the JWTs of one provider.
pub(in crate::service::authentication) struct JwtVerifier {
    node: Arc<LocalNode>,
    pub(super) config: Jwt,
    keys: ArcSwap<KeySet>,
    reload: Refresh,
    reload_failures: LogRateLimiter,
    is_load_failing: AtomicBool,
    verified: Mutex<BTreeMap<TokenDigest, Caller>>,
    /// All providers check one signature at a time, so that any number of forged tokens takes at most one core.
    verifying: Arc<tokio::sync::Mutex<()>>,
}

impl JwtVerifier {
    /// Starts to load the keys. `None` if no key set is configured.
    pub(super) fn start(
        node: &Arc<LocalNode>,
        config: &Jwt,
        verifying: &Arc<tokio::sync::Mutex<()>>,
    ) -> Option<Arc<Self>> {
        let source = KeySource::of(node, config)?;
        let config = config.clone();
        let verifying = verifying.clone();
        let (keys, reload, reload_failures, is_load_failing, verified) = Default::default();
        let verifier = Arc::new(Self {
            node: node.clone(),
            config,
            keys,
            reload,
            reload_failures,
            is_load_failing,
            verified,
            verifying,
        });

        verifier.request_keys();
        let this = verifier.clone();
        node.tasks.spawn("load JWT keys", async move {
            let (pause, idle_max) = source.pace();
            this.reload.serve(pause, Some(idle_max), || this.load(&source)).await;
        });
        Some(verifier)
    }

    /// Reads the key set, and replaces the current one if they differ. Returns whether the set could be read.
    async fn load(&self, source: &KeySource) -> bool {
        let previous = self.keys.load_full();
        let loaded = source.read().await.and_then(|json| KeySet::parse(&json));
        self.is_load_failing.store(loaded.is_err(), Relaxed);

        match loaded {
            Ok(mut keys) => {
                if let Err(error) = keys.check_usable()
                    && self.reload_failures.note(self.node.clock.now()).is_some()
                {
                    tracing::warn!(%source, error, "the key set verifies no JWT");
                }
                if keys.succeed(&previous) {
                    tracing::info!(%source, usable_keys = keys.len(), "loaded the keys for JWTs");
                    self.keys.store(Arc::new(keys));
                }
                true
            }
            Err(error) => {
                if self.reload_failures.note(self.node.clock.now()).is_some() {
                    tracing::warn!(%source, error, keys_in_use = previous.len(), "can't load the keys for JWTs");
                }
                false
            }
        }
    }

    /// Whether the last attempt to load the key set has failed.
    pub(super) fn is_load_failing(&self) -> bool {
        self.is_load_failing.load(Relaxed)
    }

    /// The caller of a token that was verified with a key which is still in the set. The token may have expired.
    pub(super) fn cached(&self, token: TokenDigest) -> Option<Caller> {
        let has_key = |caller: &&Caller| matches!(caller.proof(), Some(Proof::Jwt { key, .. }) if !key.is_removed());
        self.verified.lock().get(&token).filter(has_key).cloned()
    }

    /// Verifies a token with the current keys, without checking its expiry. Cancel safe.
    pub(in crate::service::authentication) async fn verify(
        self: &Arc<Self>,
        token: &str,
        digest: TokenDigest,
    ) -> Result<Caller, JwtError> {
        let turn = self.verifying.clone().lock_owned().await;
        // A client starts many calls with a new token at once, so another call may have verified the token meanwhile.
        if let Some(caller) = self.cached(digest) {
            return Ok(caller);
        }

        let this = self.clone();
        let token = token.to_owned();
        let verified = self.node.tasks.spawn_blocking(move || {
            // The check goes on if the request is cancelled, so the blocking task holds the lock.
            let _turn = turn;
            let now_ms = this.node.clock.credentials_unix_ms();
            let caller = token::verify(&token, &this.keys.load(), &this.config, now_ms)?;
            this.cache(digest, caller.clone(), now_ms);
            Ok(caller)
        });

        let stopping = |_| JwtError::Refused(Refusal::new(Reason::ShuttingDown, "the node is stopping"));
        verified.await.map_err(stopping)?
    }

    fn cache(&self, token: TokenDigest, caller: Caller, now_ms: i64) {
        let mut verified = self.verified.lock();
        if verified.len() >= CACHED_MAX {
            verified.retain(|_, caller| caller.expires_at_ms().is_some_and(|at_ms| at_ms > now_ms));
            // Digests are in no meaningful order, so this drops tokens at random.
            while verified.len() > CACHED_MAX * 3 / 4 {
                verified.pop_first();
            }
        }
        verified.insert(token, caller);
    }

    /// Has the key set read again, as soon as the rate limit allows.
    pub(in crate::service::authentication) fn request_keys(&self) {
        self.reload.request();
    }

    /// Waits until the key set has been read again.
    ///
    /// # Errors
    /// `OVERLOADED`, which a client retries.
    pub(in crate::service::authentication) async fn wait_for_keys(&self) -> Result<(), Refusal> {
        let message = "this node does not know the JWT's key, and can't load the identity provider's keys: see its log";
        let unavailable = || Refusal::new(Reason::Overloaded, message).retry_after(Duration::from_secs(1));
        self.reload.wait(KEYS_WAIT).await.then_some(()).ok_or_else(unavailable)
    }
}
