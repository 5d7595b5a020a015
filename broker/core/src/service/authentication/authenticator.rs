//! Checks the credentials of each request, and decides by the security mode what follows if they fail.
//!
//! An `enforced` node refuses the request, and a `permissive` node lets the caller go on as `anonymous`. So does an
//! `open` node, except for a wrong secret of an existing user. A token is either a user's token, which Busbar issues
//! and checks against the catalog, or a JWT.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::ScramHash;
use busbar_proto::{ErrorCode, Refusal, limits::TOKEN_BYTES_MAX};
use parking_lot::Mutex;

use super::{
    caller::{Caller, Proof},
    failures::{Failures, Source, TokenDigest},
    jwt::{JwtError, JwtProviders},
    login::Login,
    old_tokens::is_of_gateway,
    scram::ScramChallenge,
    user_token,
    user_verifier::UserVerifier,
};
use crate::{
    cluster::LocalNode,
    config::SecurityMode,
    service::{ClientProtocol, RequestContext, audit::Audit},
    telemetry::exposition::Exposition,
    tls::ClientCertificate,
};

/// The longest wait of a source with failed logins before a signature is checked for it. It is short, because valid
/// clients at that address wait too, once for each new token.
const SIGNATURE_DELAY_MAX: Duration = Duration::from_millis(100);

/// What a request presents.
#[derive(Clone, Copy, Default)]
pub struct Credentials<'a> {
    /// The value of the header `authorization`.
    pub authorization: Option<&'a [u8]>,
    /// The verified certificate of the connection.
    pub certificate: Option<&'a ClientCertificate>,
}

/// Checks credentials.
pub struct Authenticator {
    node: Arc<LocalNode>,
    audit: Arc<Audit>,
    users: Arc<UserVerifier>,
    jwts: Option<JwtProviders>,
    failures: Mutex<Failures>,
}

impl Authenticator {
    pub(crate) fn new(node: Arc<LocalNode>, audit: Arc<Audit>) -> Self {
        let users = UserVerifier::start(node.clone());
        let jwts = JwtProviders::start(&node);
        Self { node, audit, users, jwts, failures: Mutex::default() }
    }

    pub(crate) fn export(&self, out: &mut Exposition) {
        out.gauge(
            "busbar_jwt_key_sets_failing",
            "Identity providers whose key set could not be loaded at the last attempt.",
            self.jwts.as_ref().map_or(0, JwtProviders::failing),
        );
    }

    /// Returns `context` with the caller that `credentials` prove. A caller without valid credentials is refused or
    /// goes on as `anonymous`, depending on the mode. Cancel safe.
    ///
    /// # Errors
    /// `NO_CREDENTIALS`, `BAD_CREDENTIALS` or `EXPIRED_CREDENTIALS`; a retryable reason if a token can't be checked now.
    pub async fn authenticate(
        &self,
        context: RequestContext,
        credentials: Credentials<'_>,
    ) -> Result<RequestContext, Refusal> {
        let refusal = match self.identify(&context, credentials).await {
            Ok(Some(caller)) => return Ok(RequestContext { caller, ..context }),
            Ok(None) if self.mode() == SecurityMode::Open => return Ok(context),
            Ok(None) => {
                let message = "this cluster requires a token (BUSBAR_TOKEN) or a client certificate (BUSBAR_TLS_CERT, \
                               BUSBAR_TLS_KEY) with one SPIFFE id, a common name or a DNS name";
                return self.fail(context, None, ErrorCode::NoCredentials.refusal(message)).await;
            }
            Err(refusal) => refusal,
        };

        let token = bearer_token(credentials.authorization.unwrap_or_default()).ok().flatten();
        let login = Login::of(None, token);
        self.fail(RequestContext { caller: Caller::refused(refusal.clone()), ..context }, login, refusal).await
    }

    /// Like [`Self::authenticate`], for a token from SASL. A user's token must belong to `user`, if that is given. With a
    /// JWT the name is not used, because clients that need one can't know the principal.
    pub async fn authenticate_token(
        &self,
        context: RequestContext,
        token: &str,
        user: Option<&str>,
    ) -> Result<RequestContext, Refusal> {
        let verified = self.verify_token_of(&context, token, user).await;
        self.end_login(context, Login::of(user, Some(token)), verified).await
    }

    /// Like [`Self::authenticate_token`], for SASL/PLAIN, whose secret may also be a password that was set for SCRAM.
    pub async fn authenticate_plain(
        &self,
        context: RequestContext,
        user: &str,
        secret: &str,
    ) -> Result<RequestContext, Refusal> {
        let verified = if secret.len() > TOKEN_BYTES_MAX || user_token::user_of(secret).is_some() {
            self.verify_token_of(&context, secret, Some(user)).await
        } else if self.jwts.is_some() && secret.split('.').count() == 3 {
            self.verify_jwt_or_password(&context, user, secret).await
        } else if self.mode() == SecurityMode::Open && !self.node.config.kafka.enforce_acls && self.users.has_none() {
            // The client goes on with all rights anyway, and a catch-up would delay each of its connections by a second.
            Err(ErrorCode::BadCredentials.refusal("this node knows no users"))
        } else {
            self.users.verify_password(user, secret).await
        };
        self.end_login(context, Login::of(Some(user), Some(secret)), verified).await
    }

    /// Verifies a secret that has the three parts of a JWT. A password may have two dots too.
    async fn verify_jwt_or_password(
        &self,
        context: &RequestContext,
        user: &str,
        secret: &str,
    ) -> Result<Caller, Refusal> {
        let jwt_error = match self.verify_token(context, secret).await {
            Ok(caller) => return Ok(caller),
            Err(refusal) => refusal,
        };

        // Report the JWT's error only if the password is certainly wrong; otherwise the client must retry.
        let verified = self.users.verify_password(user, secret).await;
        verified.map_err(|refusal| if refusal.denies_access() { jwt_error } else { refusal })
    }

    /// Refuses a token that is too long or names another user than `user`, and verifies any other.
    async fn verify_token_of(
        &self,
        context: &RequestContext,
        token: &str,
        user: Option<&str>,
    ) -> Result<Caller, Refusal> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(ErrorCode::BadCredentials.refusal("the token is too long"));
        }
        if let Some(owner) = user_token::user_of(token)
            && user.is_some_and(|user| user != owner)
        {
            return Err(ErrorCode::BadCredentials.refusal("the user name is not the one in the token"));
        }
        self.verify_token(context, token).await
    }

    /// Where ACLs apply, a failed SASL login is refused: as `anonymous`, the client would get denials that hide the cause.
    async fn end_login(
        &self,
        context: RequestContext,
        login: Option<Login<'_>>,
        verified: Result<Caller, Refusal>,
    ) -> Result<RequestContext, Refusal> {
        match verified.and_then(|caller| self.revalidate(&caller).map(|()| caller)) {
            Ok(caller) => Ok(RequestContext { caller, ..context }),
            Err(refusal) if self.node.config.kafka.enforce_acls => Err(self.refuse(&context, login, refusal).await),
            Err(refusal) => {
                self.fail(RequestContext { caller: Caller::refused(refusal.clone()), ..context }, login, refusal).await
            }
        }
    }

    /// Starts a SCRAM exchange, also for a user that does not exist.
    pub fn scram_challenge(&self, hash: ScramHash, user: &str) -> ScramChallenge {
        self.users.challenge(hash, user)
    }

    /// Ends a SCRAM exchange, and also returns the server's signature of `message`. A wrong proof fails in every mode,
    /// because a client does not go on without that signature.
    pub async fn authenticate_scram(
        &self,
        context: RequestContext,
        challenge: &ScramChallenge,
        message: &[u8],
        proof: &[u8],
    ) -> Result<(RequestContext, Vec<u8>), Refusal> {
        let verified = match challenge.verify(message, proof) {
            Some((id, signature)) => Caller::new(&challenge.user, Proof::UserToken { id })
                .and_then(|caller| self.revalidate(&caller).map(|()| (caller, signature))),
            None => Err(self.users.explain_mismatch(challenge).await),
        };
        match verified {
            Ok((caller, signature)) => Ok((RequestContext { caller, ..context }, signature)),
            Err(refusal) => Err(self.refuse(&context, Login::of(Some(challenge.user.as_str()), None), refusal).await),
        }
    }

    /// Audits and delays a login that breaks its protocol's rules, like one with wrong credentials.
    pub async fn refuse_login(&self, context: &RequestContext, message: &str) -> Refusal {
        self.refuse(context, None, ErrorCode::BadCredentials.refusal(message)).await
    }

    /// Whether a failed login is refused. `user` is the user that its credentials name.
    fn refuses_failed_login(&self, user: Option<&str>) -> bool {
        match self.mode() {
            SecurityMode::Enforced => true,
            // Its purpose is to find the clients with wrong credentials without stopping them.
            SecurityMode::Permissive => false,
            // Whoever has created a user expects its secret to be checked. Other credentials may be meant for another
            // broker, as after a move from Kafka.
            SecurityMode::Open => user.is_some_and(|user| self.users.may_exist(user)),
        }
    }

    /// Refuses a failed login, or else lets the caller go on with `context`, and the audit log says so.
    async fn fail(
        &self,
        context: RequestContext,
        login: Option<Login<'_>>,
        refusal: Refusal,
    ) -> Result<RequestContext, Refusal> {
        if self.refuses_failed_login(login.map(|login| login.name)) {
            return Err(self.refuse(&context, login, refusal).await);
        }

        // A Kafka client logs in once, so it stays anonymous even if the node could not check it for only a moment.
        let is_sasl = context.protocol == ClientProtocol::Kafka;
        if is_sasl || (self.mode() != SecurityMode::Open && refusal.error_code().is_some()) {
            let is_refused = false;
            self.audit_failure(&context, login, &refusal, is_refused);
        }
        Ok(context)
    }

    fn audit_failure(&self, context: &RequestContext, login: Option<Login<'_>>, refusal: &Refusal, is_refused: bool) {
        let shown = login.map(|login| login.shown(self.users.is_known(login.name)));
        self.audit.record_failed_login(context, shown, refusal, is_refused);
    }

    /// Audits a refused login, and delays the response to wrong credentials.
    async fn refuse(&self, context: &RequestContext, login: Option<Login<'_>>, refusal: Refusal) -> Refusal {
        if refusal.error_code().is_some() {
            let is_refused = true;
            self.audit_failure(context, login, &refusal, is_refused);
        }

        if refusal.error_code() == Some(ErrorCode::BadCredentials) {
            let source = Source::of(context.remote_address.as_deref());
            let delay = self.failures.lock().record(source, self.node.clock.now());
            tokio::time::sleep(delay).await;
        }
        refusal
    }

    fn mode(&self) -> SecurityMode {
        self.node.config.security.mode()
    }

    /// Checks that the credentials of `caller` have not expired and were not revoked since it authenticated. Costs at
    /// most one lookup. The result does not depend on the security mode.
    ///
    /// # Errors
    /// `EXPIRED_CREDENTIALS` or `BAD_CREDENTIALS`.
    pub fn revalidate(&self, caller: &Caller) -> Result<(), Refusal> {
        self.check_validity(caller, None)
    }

    /// Like [`Self::revalidate`] for a client's request or open stream, which counts as a use of its token. The
    /// gateway's own calls do not count.
    pub(crate) fn revalidate_use(&self, context: &RequestContext) -> Result<(), Refusal> {
        self.check_validity(&context.caller, (!is_of_gateway(context)).then_some(context))
    }

    /// Like [`Self::revalidate_use`] for a stream of records. The gateway's counts too, because an HTTP caller reads it.
    pub(crate) fn revalidate_reader(&self, context: &RequestContext) -> Result<(), Refusal> {
        self.check_validity(&context.caller, Some(context))
    }

    /// The clients that have used a replaced token which is still valid.
    pub(crate) fn old_token_uses(&self) -> Vec<busbar_proto::ops::OldTokenUse> {
        self.users.old_token_uses()
    }

    fn check_validity(&self, caller: &Caller, client: Option<&RequestContext>) -> Result<(), Refusal> {
        let expired = |what: &str, at_ms: i64| match self.node.clock.credentials_unix_ms().saturating_sub(at_ms) {
            ..0 => Ok(()),
            age_ms => Err(ErrorCode::ExpiredCredentials.refusal(format_args!(
                "the {what} expired {} ago, by the node's clock: get a new one",
                humantime::format_duration(Duration::from_secs(age_ms.unsigned_abs() / 1000))
            ))),
        };

        match caller.proof() {
            Some(Proof::UserToken { id }) if !self.users.is_current(caller.principal(), id, client) => {
                Err(ErrorCode::BadCredentials.refusal("the token was rotated, or its user was deleted"))
            }
            Some(Proof::Jwt { key, .. }) if key.is_removed() => {
                Err(ErrorCode::BadCredentials.refusal("the key that signed the JWT was removed from the key set"))
            }
            Some(Proof::Jwt { expires_at_ms, .. }) => expired("JWT", *expires_at_ms),
            Some(Proof::Certificate { expires_at_ms, .. }) => expired("client certificate", *expires_at_ms),
            Some(Proof::UserToken { .. } | Proof::Refused(_)) | None => Ok(()),
        }
    }

    /// The caller; `None` if the request has no credentials.
    async fn identify(
        &self,
        context: &RequestContext,
        credentials: Credentials<'_>,
    ) -> Result<Option<Caller>, Refusal> {
        let caller = match (bearer_token(credentials.authorization.unwrap_or_default())?, credentials.certificate) {
            // Boxed, so that calls without a token do not pay for the size of this future.
            (Some(token), _) => Box::pin(self.verify_token(context, token)).await?,
            (None, Some(ClientCertificate { name, subject, expires_at_ms })) => {
                Caller::new(name, Proof::Certificate { subject: subject.clone(), expires_at_ms: *expires_at_ms })?
            }
            (None, None) => return Ok(None),
        };
        self.check_validity(&caller, (!is_of_gateway(context)).then_some(context)).map(|()| Some(caller))
    }

    /// Verifies a user's token or a JWT. Expiry is left to [`Self::revalidate`].
    ///
    /// A valid token may be newer than this node's catalog or key set, and clients do not retry a token that was called
    /// wrong. So the node refreshes the catalog or the keys, and checks again, before it refuses an unknown token.
    async fn verify_token(&self, context: &RequestContext, token: &str) -> Result<Caller, Refusal> {
        if let Some(name) = user_token::user_of(token) {
            if let Ok(caller) = self.users.verify(name, token) {
                return Ok(caller);
            }
            self.refresh_once(TokenDigest::of(token), Some(name), self.users.refresh(name, token)).await?;
            return self.users.verify(name, token);
        }

        let Some(jwts) = &self.jwts else {
            let message = "the token is not a user's token (busbar_...), or is incomplete; this node accepts no JWTs";
            return Err(ErrorCode::BadCredentials.refusal(message));
        };
        let digest = TokenDigest::of(token);
        if let Some(caller) = jwts.cached(digest) {
            return Ok(caller);
        }

        // A signature check is costly, so a source with recent failed logins waits first.
        let source = Source::of(context.remote_address.as_deref());
        let delay = self.failures.lock().last_delay(source, self.node.clock.now());
        if !delay.is_zero() {
            tokio::time::sleep(delay.min(SIGNATURE_DELAY_MAX)).await;
        }

        let verifier = jwts.verifier(token)?;
        match verifier.verify(token, digest).await {
            Ok(caller) => return Ok(caller),
            Err(JwtError::UnknownKey) => {}
            Err(error) => return Err(error.into()),
        }

        // The signing key is unknown. Each such request asks for a reload, but a token waits for one only once.
        verifier.request_keys();
        self.refresh_once(digest, None, verifier.wait_for_keys()).await?;
        Ok(verifier.verify(token, digest).await?)
    }

    /// Waits for `refresh`, unless an earlier request with this token has already waited for a refresh.
    async fn refresh_once(
        &self,
        token: TokenDigest,
        user: Option<&str>,
        refresh: impl Future<Output = Result<(), Refusal>>,
    ) -> Result<(), Refusal> {
        let has_waited_before = self.failures.lock().remembers(token);
        if has_waited_before {
            return Ok(());
        }

        let refreshed = refresh.await;
        // A failed refresh counts too if the calls are admitted anyway, because each would wait.
        if refreshed.is_ok() || !self.refuses_failed_login(user) {
            self.failures.lock().remember(token);
        }
        refreshed
    }
}

/// The token in the value of an `authorization` header; `None` if it is empty.
fn bearer_token(value: &[u8]) -> Result<Option<&str>, Refusal> {
    let malformed = || {
        let limit = TOKEN_BYTES_MAX >> 10;
        ErrorCode::BadCredentials.refusal(format_args!("send `authorization: Bearer TOKEN`, with at most {limit} KiB"))
    };
    let value = str::from_utf8(value).map_err(|_| malformed())?.trim();
    let (scheme, token) = value.split_once(' ').unwrap_or((value, ""));
    if !(value.is_empty() || scheme.eq_ignore_ascii_case("bearer")) || token.len() > TOKEN_BYTES_MAX {
        return Err(malformed());
    }
    Ok(Some(token.trim_start()).filter(|token| !token.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bearer_tokens_are_read() {
        for (value, token) in [("", None), ("Bearer ", None), ("Bearer a.b", Some("a.b")), ("bEARER  a ", Some("a"))] {
            assert_eq!(bearer_token(value.as_bytes()), Ok(token));
        }
        let long = format!("Bearer {}", "secret".repeat(TOKEN_BYTES_MAX));
        for value in [&b"secret"[..], b"Basic secret", b"Bearer secret\xff", long.as_bytes()] {
            let refusal = bearer_token(value).unwrap_err();
            assert_eq!(refusal.error_code(), Some(ErrorCode::BadCredentials));
            assert!(!refusal.message.contains("secret"));
        }
    }
}
