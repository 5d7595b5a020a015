//! Administration of users, and the caller's own identity.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use busbar_machine::catalog::{
    Access, Command, Operation, Outcome, ScramHash, User, UserChange, UserCommand, check_user_name,
};
use busbar_proto::{ErrorCode, Reason, Refusal, ops};

use super::{
    RequestContext,
    audit::{Audit, Changes},
    authentication::{SaltedPassword, issue_token},
    authorization::Authorizer,
};
use crate::cluster::LocalNode;

/// How long a completed change waits for this node's catalog to catch up.
const CATCH_UP_WAIT: Duration = Duration::from_secs(2);
/// How often the creation of a user is retried. A concurrent deletion of any other user makes a creation conflict.
const CREATE_RETRIES_MAX: u32 = 10;
/// A mistyped overlap must not keep a replaced token valid for years.
const OVERLAP_DAYS_MAX: u64 = 30;
const DAY_MS: u64 = 86_400_000;

/// Submits changes of users to the catalog.
pub struct UserHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    audit: Arc<Audit>,
}

impl UserHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>, audit: Arc<Audit>) -> Self {
        Self { node, authorizer, audit }
    }

    /// Creates a user, and returns its token.
    pub async fn create(&self, context: &RequestContext, name: &str) -> Result<String, Refusal> {
        self.admit(context, name).await?;
        let (token, verifiers) = issue_token(name, rand::random(), &mut rand::rng());
        self.change(context, "user.create", name, UserChange::Create(verifiers.into())).await.map(|_| token)
    }

    /// Replaces a user's token, and returns the new one.
    pub async fn rotate(&self, context: &RequestContext, name: &str) -> Result<String, Refusal> {
        self.admit(context, name).await?;
        let (token, verifiers) = issue_token(name, rand::random(), &mut rand::rng());
        self.change(context, "user.rotate", name, UserChange::Rotate(verifiers.into())).await.map(|_| token)
    }

    /// Like [`Self::rotate`], but the replaced token stays valid for `overlap_ms`.
    pub async fn rotate_with_overlap(
        &self,
        context: &RequestContext,
        name: &str,
        overlap_ms: u64,
    ) -> Result<String, Refusal> {
        if overlap_ms == 0 {
            return self.rotate(context, name).await;
        }

        self.admit(context, name).await?;
        if overlap_ms > OVERLAP_DAYS_MAX * DAY_MS {
            let message = format!("the overlap may be at most {OVERLAP_DAYS_MAX} days");
            return Err(Refusal::new(Reason::InvalidArgument, message));
        }

        // SCRAM offers a client one salt, which must fit both tokens.
        self.catch_up().await?;
        let salt = self.node.catalog.read(|catalog| Some(catalog.users().get(name)?.token.as_ref()?.salt.0));
        let (token, verifiers) = issue_token(name, salt.unwrap_or_else(rand::random), &mut rand::rng());

        let change = UserChange::RotateWithOverlap { token: verifiers.into(), overlap_ms };
        self.change(context, "user.rotate_with_overlap", name, change).await.map(|_| token)
    }

    /// Deletes a user. Returns the number of ACL rules that were removed with it.
    pub async fn delete(&self, context: &RequestContext, name: &str) -> Result<u32, Refusal> {
        self.admit(context, name).await?;
        self.change(context, "user.delete", name, UserChange::Delete).await
    }

    /// Sets a user's password for a SCRAM mechanism, or removes it. The first password creates the user.
    pub async fn set_password(
        &self,
        context: &RequestContext,
        name: &str,
        hash: ScramHash,
        password: Option<SaltedPassword<'_>>,
    ) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::OnCluster(Operation::Alter)).await?;
        check_user_name(name)?;

        let (action, change) = match password {
            Some(it) => {
                ("user.set_password", UserChange::SetPassword(hash, it.verifiers(hash, rand::random())?.into()))
            }
            None => ("user.remove_password", UserChange::RemovePassword(hash)),
        };
        self.change(context, action, name, change).await.map(drop)
    }

    /// The users that have passwords, with the mechanism and the iteration count of each.
    pub async fn passwords(
        &self,
        context: &RequestContext,
    ) -> Result<BTreeMap<String, Vec<(ScramHash, u32)>>, Refusal> {
        self.authorizer.require(context, Access::OnCluster(Operation::Describe)).await?;
        Ok(self.node.catalog.read(|catalog| {
            let users = catalog.users().iter().filter(|(_, user)| !user.passwords.is_empty());
            let counts =
                |user: &User| user.passwords.iter().map(|(hash, it)| (*hash, it.iterations)).collect::<Vec<_>>();
            users.map(|(name, user)| (name.to_owned(), counts(user))).collect()
        }))
    }

    /// The users.
    pub async fn list(&self, context: &RequestContext) -> Result<Vec<ops::User>, Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        Ok(self.node.catalog.read(|catalog| {
            let users = catalog.users().iter().map(|(name, user)| {
                let mut entry = ops::User::default();
                entry.name = name.to_owned();
                entry.created_at_ms = user.created_at_ms;
                entry.token_issued_at_ms = user.token_issued_at_ms;
                entry.old_token_expires_at_ms = user.last_overlap_end_ms(self.node.clock.credentials_unix_ms());
                entry
            });
            users.collect()
        }))
    }

    /// The caller's principal. Needs no right.
    pub fn who_am_i(&self, RequestContext { caller, .. }: &RequestContext) -> ops::WhoAmIResponse {
        let mut response = ops::WhoAmIResponse::default();
        response.principal = caller.principal().to_owned();
        response.roles = caller.roles().to_vec();
        response.method = caller.method().to_owned();
        response.expires_at_ms = self.node.catalog.read(|catalog| caller.valid_until_ms(catalog)).unwrap_or_default();
        response.security_mode = self.node.config.security.mode().as_str().to_owned();
        response.credentials_error = caller.credentials_error().map(ToString::to_string).unwrap_or_default();
        response
    }

    /// Requires an admin and a valid user name. An invalid name is not audited: it may be a token given by mistake.
    async fn admit(&self, context: &RequestContext, name: &str) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::Admin).await?;
        check_user_name(name)
    }

    /// Submits and audits a change. Returns the number of ACL rules that were removed.
    async fn change(
        &self,
        context: &RequestContext,
        action: &str,
        name: &str,
        change: UserChange,
    ) -> Result<u32, Refusal> {
        let may_create_user = matches!(change, UserChange::Create(_) | UserChange::SetPassword(..));
        let retries = if may_create_user { CREATE_RETRIES_MAX } else { 0 };
        if matches!(change, UserChange::Delete) {
            // The record lists the user's rules, and one of them may just have been added through another node.
            self.node.catalog.catch_up_within(CATCH_UP_WAIT).await;
        }

        let mut changes = Changes::default();
        match &change {
            UserChange::Delete => {
                for rule in self.node.catalog.read(|catalog| catalog.acls().granted_to(name)) {
                    changes.set("removed", rule);
                }
            }
            UserChange::RotateWithOverlap { overlap_ms, .. } => changes.set("overlap_ms", overlap_ms),
            UserChange::SetPassword(hash, _) | UserChange::RemovePassword(hash) => {
                changes.set("hash", format_args!("{hash:?}"));
            }
            _ => {}
        }

        let attempts = async {
            for _ in 0..retries {
                match self.submit(name, change.clone()).await {
                    Err(refusal) if refusal.error_code() == Some(ErrorCode::VersionConflict) => {}
                    result => return result,
                }
            }
            self.submit(name, change).await
        };

        let rules_removed = self.audit.record_changes(context, (action, name), changes, attempts).await?;
        // Catch up, so that this node refuses a revoked token at once. The heartbeats of that read barrier also tell
        // the other nodes of the commit.
        self.node.catalog.catch_up_within(CATCH_UP_WAIT).await;
        Ok(rules_removed)
    }

    async fn catch_up(&self) -> Result<(), Refusal> {
        if self.node.catalog.catch_up().await {
            return Ok(());
        }
        let message = "this node can't catch up with the catalog: is a quorum of the cluster's nodes running?";
        Err(Refusal::new(Reason::NoLeader, message))
    }

    /// Submits `change` with the revision of the users that this node has seen, by which the catalog detects a
    /// conflict. Returns the number of ACL rules that were removed.
    async fn submit(&self, name: &str, change: UserChange) -> Result<u32, Refusal> {
        let catalog = &self.node.catalog;
        self.catch_up().await?;

        let seen = catalog.read(|catalog| match change {
            // The catalog accepts the deletion of an unknown user, because it may be a retry.
            UserChange::Delete => catalog.users().require(name).map(|_| catalog.users().revision()),
            UserChange::RemovePassword(hash) if !catalog.users().require(name)?.passwords.contains_key(&hash) => {
                Err(ErrorCode::NotFound.refusal(format!("user '{name}' has no password for this mechanism")))
            }
            _ => Ok(catalog.users().revision()),
        })?;

        let command =
            UserCommand { name: name.to_owned(), seen, now_ms: self.node.clock.credentials_unix_ms(), change };
        match catalog.submit(Command::ChangeUser(command)).await? {
            Outcome::UserChanged { rules_removed } => Ok(rules_removed),
            other => Err(Refusal::new(Reason::Internal, format!("unexpected response from the catalog: {other:?}"))),
        }
    }
}
