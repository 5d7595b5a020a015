//! Checks users' tokens and passwords against this node's replica of the catalog.
//!
//! The replica may lag, so credentials count as wrong only after the node has caught up with the catalog's leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use busbar_machine::catalog::{Catalog, Octets, ScramHash, User};
use busbar_proto::{ErrorCode, Reason, Refusal, ops};
use tokio::sync::Semaphore;

use super::{
    caller::{Caller, Proof},
    old_tokens::OldTokenUses,
    scram::ScramChallenge,
    user_token,
};
use crate::{
    cluster::{LocalNode, refresh::Refresh},
    service::RequestContext,
};

/// Anyone can send wrong tokens. They make a node catch up at most once in this time.
const CATCH_UP_PAUSE: Duration = Duration::from_secs(1);
/// How long a login waits for the catalog to catch up. Shorter than a client's timeout for one node.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(3);
/// Anyone can send passwords, and each takes milliseconds of a core.
const CONCURRENT_HASHES_MAX: usize = 2;

/// Checks the tokens of users.
pub(super) struct UserVerifier {
    node: Arc<LocalNode>,
    /// Whether the catalog has caught up since the node started. Until then it may have tokens that were long revoked.
    has_recovered: AtomicBool,
    catch_up: Refresh,
    hashing: Arc<Semaphore>,
    old_tokens: OldTokenUses,
}

impl UserVerifier {
    pub(super) fn start(node: Arc<LocalNode>) -> Arc<Self> {
        let verifier = Arc::new(Self {
            node,
            has_recovered: AtomicBool::new(false),
            catch_up: Refresh::default(),
            hashing: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)),
            old_tokens: OldTokenUses::default(),
        });
        verifier.node.tasks.spawn("catch up for tokens", verifier.clone().run());
        verifier
    }

    async fn run(self: Arc<Self>) {
        let catalog = &self.node.catalog;
        catalog.trust.wait_usable().await;
        self.has_recovered.store(true, Ordering::Release);
        self.catch_up.serve(CATCH_UP_PAUSE, None, || catalog.catch_up()).await;
    }

    /// Checks a token against the catalog as this node has it now.
    pub(super) fn verify(&self, name: &str, token: &str) -> Result<Caller, Refusal> {
        let id =
            self.node.catalog.read(|catalog| self.matching_token_id(catalog, name, token)).ok_or_else(wrong_token)?;
        Caller::new(name, Proof::UserToken { id })
    }

    /// Waits until the catalog has the token, or has everything that was committed before this call. A token is shown
    /// only after it is committed, so one that is missing then is wrong for good.
    ///
    /// # Errors
    /// `NO_LEADER`, which a client retries.
    pub(super) async fn refresh(&self, name: &str, token: &str) -> Result<(), Refusal> {
        let has_token = |catalog: &Catalog| self.matching_token_id(catalog, name, token).is_some();
        let is_current = tokio::select! {
            biased;
            true = self.node.catalog.wait_until(CATCH_UP_LIMIT, has_token) => true,
            has_caught_up = self.catch_up.wait(CATCH_UP_LIMIT) => has_caught_up,
        };
        is_current.then_some(()).ok_or_else(not_caught_up)
    }

    /// The challenge for a user, by the catalog as this node has it now. It takes no longer for an unknown user.
    pub(super) fn challenge(&self, hash: ScramHash, name: &str) -> ScramChallenge {
        self.node.catalog.read(|catalog| {
            let user = catalog.users().get(name).filter(|_| self.has_recovered.load(Ordering::Acquire));
            // An unknown user gets a decoy salt, keyed by `secret`. The salt must be the same on all nodes and
            // unpredictable for clients, or it would reveal which users exist. The first user's stored bytes serve as
            // such a key.
            let secret = catalog.users().iter().next().and_then(|(_, first)| secret_of(first)).unwrap_or_default();
            let passwords = user.map(|user| user.scram_passwords(hash, self.node.clock.credentials_unix_ms()));
            ScramChallenge::new(hash, name, passwords.unwrap_or_default(), secret)
        })
    }

    /// Whether the catalog, as this node has it now, has no users. False until it has caught up after the start.
    pub(super) fn has_none(&self) -> bool {
        self.has_recovered.load(Ordering::Acquire)
            && self.node.catalog.read(|catalog| catalog.users().iter().next().is_none())
    }

    /// Whether the catalog, as this node has it now, has this user. True until it has caught up after the start,
    /// because any user may have been created while the node was down.
    pub(super) fn may_exist(&self, name: &str) -> bool {
        !self.has_recovered.load(Ordering::Acquire) || self.is_known(name)
    }

    /// Whether the catalog, as this node has it now, has this user.
    pub(super) fn is_known(&self, name: &str) -> bool {
        self.node.catalog.read(|catalog| catalog.users().get(name).is_some())
    }

    /// Checks a password in clear text against the user's verifiers for both SCRAM mechanisms. After a mismatch the
    /// node catches up, because the password may be new. Hashing is costly, and is repeated only if the verifiers
    /// changed.
    pub(super) async fn verify_password(&self, name: &str, password: &str) -> Result<Caller, Refusal> {
        let challenges = || [ScramHash::Sha256, ScramHash::Sha512].map(|hash| self.challenge(hash, name));
        let known = challenges();
        let mut id = self.matching_id(known.clone(), password).await?;
        if id.is_none() {
            if !self.catch_up.wait(CATCH_UP_LIMIT).await {
                return Err(not_caught_up());
            }
            let current = challenges();
            if current.iter().zip(&known).any(|(current, known)| !current.has_same_password(known)) {
                id = self.matching_id(current, password).await?;
            }
        }

        Caller::new(name, Proof::UserToken { id: id.ok_or_else(wrong_password)? })
    }

    async fn matching_id(
        &self,
        challenges: [ScramChallenge; 2],
        password: &str,
    ) -> Result<Option<Octets<16>>, Refusal> {
        let turn = self.hashing.clone().acquire_owned().await;
        let password = password.to_owned();
        let hashed = self.node.tasks.spawn_blocking(move || {
            // Hashing goes on if the request is cancelled, so the blocking task holds the permit.
            let _turn = turn;
            challenges.iter().find_map(|challenge| challenge.verify_text(&password))
        });
        hashed.await.map_err(|_| Refusal::new(Reason::NoLeader, "this node is stopping: connect again"))
    }

    /// Why a proof did not match. If the node was behind when it made the challenge, the client must try again.
    pub(super) async fn explain_mismatch(&self, challenge: &ScramChallenge) -> Refusal {
        if !self.catch_up.wait(CATCH_UP_LIMIT).await {
            return not_caught_up();
        }
        if self.challenge(challenge.hash(), &challenge.user).has_same_password(challenge) {
            wrong_password()
        } else {
            Refusal::new(Reason::NoLeader, "this node was behind when the login began: connect again")
        }
    }

    /// Whether the user still has the token or password with this id. If it is a replaced token, notes that `client`
    /// uses it.
    pub(super) fn is_current(&self, name: &str, id: &Octets<16>, client: Option<&RequestContext>) -> bool {
        let now_ms = self.node.clock.credentials_unix_ms();
        let is_replaced = self.node.catalog.read(|catalog| {
            let user = catalog.users().get(name).filter(|user| user.credential_ids(now_ms).any(|it| it == *id))?;
            Some(user.overlap_end_ms(id).is_some())
        });
        if let (Some(true), Some(client)) = (is_replaced, client) {
            self.old_tokens.note(client, name, *id, now_ms);
        }
        is_replaced.is_some()
    }

    /// The clients that have used a replaced token which is still valid.
    pub(super) fn old_token_uses(&self) -> Vec<ops::OldTokenUse> {
        let now_ms = self.node.clock.credentials_unix_ms();
        self.node.catalog.read(|catalog| self.old_tokens.list(catalog, now_ms))
    }

    fn matching_token_id(&self, catalog: &Catalog, name: &str, token: &str) -> Option<Octets<16>> {
        let user = catalog.users().get(name).filter(|_| self.has_recovered.load(Ordering::Acquire));
        let now_ms = self.node.clock.credentials_unix_ms();
        user_token::matching_id(token, user.into_iter().flat_map(|user| user.tokens(now_ms)))
    }
}

/// Bytes that no client knows, and that do not help to guess a password.
fn secret_of(user: &User) -> Option<&[u8]> {
    let of_password = user.passwords.values().next().map(|password| password.id.0.as_slice());
    user.token.as_ref().map(|token| token.bearer.0.as_slice()).or(of_password)
}

/// One message for all cases, so that it does not tell which users exist.
fn wrong_token() -> Refusal {
    ErrorCode::BadCredentials.refusal("the token is wrong, was rotated, or its user was deleted")
}

fn wrong_password() -> Refusal {
    ErrorCode::BadCredentials.refusal("the password or the token is wrong, or its user was deleted")
}

fn not_caught_up() -> Refusal {
    let message = "this node can't check the token, because it can't catch up with the catalog: is a quorum of the \
                   cluster's nodes running?";
    Refusal::new(Reason::NoLeader, message)
}
