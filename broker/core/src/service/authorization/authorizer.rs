//! Decides requests: applies the node's mode and `security.admins` to the decision of the rules, and audits denials.
//!
//! An `enforced` node refuses what the ACL rules do not allow, a `permissive` node only audits it, and an `open` node
//! ignores the rules. With `kafka.enforce_acls` the last two refuse requests as well, except for what is allowed by
//! default, such as a resource without ACLs. A rule is either native or one of Kafka's ACLs.
//!
//! The node's copy of the rules may lag. To *confirm* the copy is to catch up with the leader of the catalog.

use std::{sync::Arc, time::Duration};

use busbar_machine::catalog::{
    Access, Acls, Decision, DerivedTopic, KafkaRule, Requester, Rule, RuleId, is_replay_producer,
};
use busbar_proto::{ANONYMOUS, ErrorCode, ProducerId, Reason, Refusal, TopicId, TopicName, once::DERIVED_ID_MIN};
use tokio::sync::watch;

use super::{
    journals,
    rules::{LocalRules, unconfirmed},
};
use crate::{
    cluster::{
        LocalNode,
        local_node::unknown_topic_id,
        read_barrier::{Freshness, ReadWait},
    },
    config::SecurityMode,
    service::{ClientProtocol, RequestContext, audit::Audit, authentication::Authenticator},
};

/// How often the credentials of an open stream are checked.
const REVALIDATE_INTERVAL: Duration = Duration::from_millis(250);

/// Turns a topic's name into a request, as [`Access::Publish`] does.
pub type TopicAccess = for<'a> fn(&'a str) -> Access<'a>;

/// Decides what callers may do.
pub struct Authorizer {
    pub(super) node: Arc<LocalNode>,
    pub(super) rules: LocalRules,
    pub(super) audit: Arc<Audit>,
    authenticator: Arc<Authenticator>,
}

impl Authorizer {
    /// Starts the tasks that keep the rules current.
    pub(crate) fn start(node: Arc<LocalNode>, authenticator: Arc<Authenticator>, audit: Arc<Audit>) -> Arc<Self> {
        let authorizer = Arc::new(Self { rules: LocalRules::new(node.clone()), node, audit, authenticator });
        let following = authorizer.clone();
        let confirming = authorizer.clone();
        authorizer.node.tasks.spawn("follow ACLs", async move { following.rules.follow().await });
        if authorizer.can_deny() {
            authorizer.node.tasks.spawn("confirm ACLs", async move { confirming.rules.confirm_after_start().await });
        }
        authorizer
    }

    /// Checks a request that needs credentials and no right. A listing calls this before [`Self::allows`]. Cancel safe.
    ///
    /// # Errors
    /// The credentials are missing or no longer valid; `NO_LEADER` if the node has not caught up since its start.
    pub async fn admit(&self, context: &RequestContext) -> Result<(), Refusal> {
        if !self.may_decide(context) {
            self.rules.wait_confirmed().await?;
        }

        if !self.needs_valid_login(context) {
            // The result does not matter here, but the use of a replaced token is noted.
            let _ = self.authenticator.revalidate_use(context);
            return Ok(());
        }
        if context.caller.principal() == ANONYMOUS {
            let refusal = ErrorCode::NoCredentials.refusal("this cluster requires a token or a client certificate");
            return self.refuse(context, refusal);
        }

        // The caller may have authenticated before the node caught up.
        self.authenticator.revalidate_use(context).or_else(|refusal| self.refuse_login(context, refusal))
    }

    /// Kafka's ACLs go by the principal, so under them a login ends with its credentials, in any mode.
    fn needs_valid_login(&self, context: &RequestContext) -> bool {
        let has_kafka_login = context.protocol == ClientProtocol::Kafka && context.caller.principal() != ANONYMOUS;
        self.is_enforcing() || (self.can_deny() && has_kafka_login)
    }

    /// Audits credentials that are no longer valid, and refuses them if the caller needs a valid login.
    fn refuse_login(&self, context: &RequestContext, denial: Refusal) -> Result<(), Refusal> {
        let is_refused = self.needs_valid_login(context);
        self.audit.record_denial(context, &denial, is_refused);
        if is_refused { Err(denial) } else { Ok(()) }
    }

    /// Checks a request. The rules are confirmed before a denial, so that a new grant works at once on every node. A
    /// denial is audited. Cancel safe.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`; `NO_LEADER` if the node can't confirm a denial; those of [`Self::admit`].
    pub async fn require(&self, context: &RequestContext, access: Access<'_>) -> Result<(), Refusal> {
        self.admit(context).await?;
        if !self.grants(context, access) {
            self.rules.confirm().await?;
        }
        self.authorize(context, access)
    }

    /// Like [`Self::require`], but by the rules that this node has now, which may lack one that was just added.
    ///
    /// # Errors
    /// `PERMISSION_DENIED`; `NO_LEADER` if the node has not caught up since its start.
    pub fn authorize(&self, context: &RequestContext, access: Access<'_>) -> Result<(), Refusal> {
        if !self.may_decide(context) {
            return Err(unconfirmed());
        }

        // Whether a denial by the rules, if there is one, refuses the request or is only audited. A node that is not
        // enforcing refuses only under `kafka.enforce_acls`, which `grants` takes into account.
        let is_refused = self.is_enforcing() || !self.grants(context, access);
        // An open node audits only what it refuses.
        if !is_refused && self.mode() == SecurityMode::Open {
            return Ok(());
        }

        let denial = self.denial(context, access).or_else(|| {
            let lacks_right = journals::lacks_right(&self.node, access, |right| self.denial(context, right).is_none());
            lacks_right.then(|| not_allowed(context, access, journals::CAUSE))
        });
        let Some(denial) = denial else { return Ok(()) };
        self.audit.record_denial(context, &denial, is_refused);
        if is_refused { Err(denial) } else { Ok(()) }
    }

    /// Like [`Self::require`], for a topic that the request names by id. Returns the topic's name.
    ///
    /// # Errors
    /// Also `UNKNOWN_TOPIC`. A denial names the topic only to a caller that may see it.
    pub async fn require_topic(
        &self,
        context: &RequestContext,
        topic: TopicId,
        access: TopicAccess,
    ) -> Result<TopicName, Refusal> {
        self.admit(context).await?;
        let name = self.node.catalog.read(|catalog| Some(catalog.topics().by_id(topic)?.name.clone()));
        let name = name.ok_or_else(|| unknown_topic_id(topic))?;

        match self.require(context, access(name.as_str())).await {
            Ok(()) => Ok(name),
            Err(refusal) if refusal.error_code() != Some(ErrorCode::PermissionDenied) => Err(refusal),
            Err(refusal) if self.allows(context, Access::DescribeTopic(name.as_str())) => Err(refusal),
            Err(_) => Err(not_allowed(context, access(&topic.to_string()), "the topic has this id")),
        }
    }

    /// Like [`Self::require`], for a producer that the request names by id. An unnamed producer needs no right.
    ///
    /// # Errors
    /// A denial does not reveal the producer's name.
    pub async fn require_producer(&self, context: &RequestContext, producer: ProducerId) -> Result<(), Refusal> {
        // The id is not bound to the caller, so it could be that of another principal's records; see `derived_ids`.
        if producer >= DERIVED_ID_MIN && context.protocol != ClientProtocol::Http && self.mode() != SecurityMode::Open {
            let message = format!("producer id {producer} is reserved for idempotency keys: allocate an id");
            return self.refuse(context, ErrorCode::PermissionDenied.refusal(message));
        }

        let name = self.node.catalog.read(|catalog| Some(catalog.producers().by_id(producer)?.name.clone()));
        let Some(name) = name else { return Ok(()) };
        self.require(context, Access::Producer(&name)).await.map_err(|refusal| match refusal.error_code() {
            Some(code @ ErrorCode::PermissionDenied) => {
                let principal = context.caller.principal();
                code.refusal(format!("'{principal}' is not allowed to use the name of producer {producer}"))
            }
            _ => refusal,
        })
    }

    /// Checks a request for a change, runs the change and audits it.
    ///
    /// # Errors
    /// The errors of [`Self::require`] and of `change`.
    pub async fn change<T>(
        &self,
        context: &RequestContext,
        access: Access<'_>,
        (action, resource): (&str, &str),
        change: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        self.require(context, access).await?;
        self.audit.record(context, action, resource, change).await
    }

    pub(crate) fn authenticator(&self) -> &Authenticator {
        &self.authenticator
    }

    /// Whether the caller has `access`, for filtering a listing. Nothing is audited.
    pub fn allows(&self, context: &RequestContext, access: Access<'_>) -> bool {
        if !self.can_deny() {
            return true;
        }

        self.may_decide(context) && self.allows_requester(context.requester(), access)
    }

    /// Like [`Self::allows`], for a request. It may lock the catalog, which the caller of `allows` may hold.
    fn grants(&self, context: &RequestContext, access: Access<'_>) -> bool {
        self.allows(context, access) && !journals::lacks_right(&self.node, access, |right| self.allows(context, right))
    }

    /// A text that is equal for two callers of one principal only if their rights are equal.
    pub fn rights_key(&self, context: &RequestContext) -> String {
        if !self.can_deny() {
            return String::new();
        }

        let requester = context.requester();
        let address = requester.address.filter(|_| self.rules.current().names_a_host_for(requester));
        let host = address.and_then(|address| address.rsplit_once(':')).map(|(host, _port)| host);
        format!("{:?} {:?} {host:?}", requester.alias, requester.roles)
    }

    /// Checks a right of a principal on whose behalf the node acts by itself.
    pub(crate) fn require_principal(&self, requester: Requester<'_>, access: Access<'_>) -> Result<(), Refusal> {
        if self.allows_requester(requester, access) {
            return Ok(());
        }
        let principal = requester.principal;
        Err(busbar_proto::ErrorCode::PermissionDenied.refusal(format!("'{principal}' is not allowed to {access}")))
    }

    fn allows_requester(&self, requester: Requester<'_>, access: Access<'_>) -> bool {
        if !self.can_deny() || self.decide(requester, access, |verdict| verdict.is_allowed()) {
            return true;
        }
        !self.is_enforcing()
            && self.rules.current().rights_of(requester).allows_by_default(access, &self.rules.derivations())
    }

    /// Whether a principal is no user, and no rule allows anything to it by name or to one of its roles.
    pub(crate) fn is_gone(&self, requester: Requester<'_>) -> bool {
        !self.rules.current().grants_to(requester)
            && self.node.catalog.read(|it| it.users().get(requester.principal).is_none())
    }

    /// Whether any of this node's identity providers gives roles.
    pub(crate) fn reads_roles(&self) -> bool {
        self.node.config.jwt.all_providers().any(|provider| provider.roles_claim.is_some())
    }

    /// Why rules for roles do nothing on this node, if that is so.
    pub fn role_warning(&self) -> Option<String> {
        (!self.reads_roles()).then(|| "no caller has a role until jwt.roles_claim is set on every node".to_owned())
    }

    /// Whether any caller may read the topic `dead_letters` but not its `source`, and so would see records that are
    /// otherwise hidden from that caller. `excepts_named` leaves out callers whose rule names the dead-letter topic.
    pub(crate) fn has_reader_of_only(&self, dead_letters: &str, source: &str, excepts_named: bool) -> bool {
        if !self.can_deny() {
            return false;
        }

        let rules = self.rules.current();
        let derivations = self.rules.derivations();
        let reading = Access::Subscribe(dead_letters);
        let is_named = |caller: Requester<'_>| match rules.rights_of(caller).decide(reading, &derivations) {
            // No other native rule allows a dead-letter topic without its source.
            Decision::Allowed(_) => true,
            Decision::Kafka(rule) => rule.acl.name == dead_letters,
            _ => false,
        };

        let is_exposed_to = |caller: Requester<'_>| {
            let reads_only_dead_letters = self.allows_requester(caller, Access::Subscribe(dead_letters))
                && !self.allows_requester(caller, Access::Subscribe(source));
            reads_only_dead_letters && !(excepts_named && is_named(caller))
        };

        // The samples have one caller for each class of callers that the rules can tell apart.
        let role_sets = rules.sample_roles(dead_letters, source);
        rules.sample_callers().iter().any(|(principal, address)| {
            let caller = Requester { address: address.as_deref(), ..principal.as_str().into() };
            role_sets.iter().any(|roles| is_exposed_to(Requester { roles, ..caller }))
        })
    }

    /// Signals each change that may affect [`Self::allows`].
    pub(crate) fn watch_rules(&self) -> watch::Receiver<Arc<Acls>> {
        self.rules.watch()
    }

    /// Whether only Kafka's ACLs decide for the caller. Such a caller sees what Kafka would show, where native rules
    /// differ.
    pub fn is_kafka_only(&self, context: &RequestContext) -> bool {
        self.rules.current().rights_of(context.requester()).is_kafka_only()
    }

    /// The guard of a stream: resolves when the caller's credentials expire or are revoked, or when it loses one of
    /// `accesses`. Select it against the stream's work, and end the stream with the result. Cancel safe.
    pub async fn revoked(&self, context: &RequestContext, accesses: &[Access<'_>]) -> Refusal {
        tokio::select! {
            biased;
            refusal = self.credentials_revoked(context, Authenticator::revalidate_use) => refusal,
            refusal = self.rights_revoked(context, accesses) => refusal,
        }
    }

    /// Like [`Self::revoked`], for a stream on which a caller consumes. It counts as a use of the caller's token also if
    /// the gateway has opened it.
    pub async fn reader_revoked(&self, context: &RequestContext, accesses: &[Access<'_>]) -> Refusal {
        tokio::select! {
            biased;
            refusal = self.credentials_revoked(context, Authenticator::revalidate_reader) => refusal,
            refusal = self.rights_revoked(context, accesses) => refusal,
        }
    }

    /// The part of [`Self::revoked`] that needs no timer, for one of many subscriptions on a guarded stream.
    pub async fn rights_revoked(&self, context: &RequestContext, accesses: &[Access<'_>]) -> Refusal {
        let mut changes = self.rules.watch();
        // The rules may have changed since the request was checked. A permissive node would log that check twice.
        if self.can_deny() {
            changes.mark_changed();
        }

        while changes.changed().await.is_ok() {
            if let Err(refusal) = accesses.iter().try_for_each(|access| self.authorize(context, *access)) {
                return refusal;
            }
        }
        std::future::pending().await
    }

    /// Like [`Self::rights_revoked`], for a topic that a stream names by id and that had the name `known` then. After a
    /// rename, the rules for the new name decide.
    pub async fn topic_revoked(
        &self,
        context: &RequestContext,
        (topic, known): (TopicId, &TopicName),
        access: TopicAccess,
    ) -> Refusal {
        let mut changes = self.rules.watch();
        if self.can_deny() {
            changes.mark_changed();
        }

        while changes.changed().await.is_ok() {
            let name = self.node.catalog.read(|catalog| Some(catalog.topics().by_id(topic)?.name.clone()));
            let name = name.as_ref().unwrap_or(known);
            match self.authorize(context, access(name.as_str())) {
                Ok(()) => {}
                Err(refusal) if name == known || refusal.error_code() != Some(ErrorCode::PermissionDenied) => {
                    return refusal;
                }
                // The caller may be unable to see the new name.
                Err(_) => return not_allowed(context, access(known.as_str()), "the topic has another name now"),
            }
        }
        std::future::pending().await
    }

    /// Resolves when the caller's credentials end, if the caller needs a valid login. Otherwise their end is at most
    /// audited, once, and the future stays pending.
    async fn credentials_revoked(
        &self,
        context: &RequestContext,
        revalidate: fn(&Authenticator, &RequestContext) -> Result<(), Refusal>,
    ) -> Refusal {
        let is_checked = self.mode() != SecurityMode::Open || self.needs_valid_login(context);
        while is_checked && context.caller.principal() != ANONYMOUS {
            if let Err(refusal) = revalidate(self.authenticator(), context) {
                match self.refuse_login(context, refusal) {
                    Ok(()) => break,
                    Err(refusal) => return refusal,
                }
            }

            // All streams check at the same instants, so that a crowd of idle ones wakes the node only once.
            let elapsed_ms = self.node.clock.unix_ms().unsigned_abs() % REVALIDATE_INTERVAL.as_millis() as u64;
            tokio::time::sleep(REVALIDATE_INTERVAL - Duration::from_millis(elapsed_ms)).await;
        }
        std::future::pending().await
    }

    /// Waits briefly until this node's catalog has everything that was committed before this call. Cancel safe.
    pub async fn catch_up(&self) -> Result<(), Refusal> {
        self.rules.confirm().await
    }

    /// See [`Broker::before_read`](crate::service::Broker::before_read).
    pub(crate) async fn before_read(&self, wait: ReadWait) -> Freshness {
        self.rules.before_read(wait).await
    }

    pub(crate) fn audit(&self) -> &Audit {
        &self.audit
    }

    pub(crate) fn mode(&self) -> SecurityMode {
        self.node.config.security.mode()
    }

    pub fn is_enforcing(&self) -> bool {
        self.mode() == SecurityMode::Enforced
    }

    /// Whether the node refuses any request for a lack of rights.
    pub fn can_deny(&self) -> bool {
        self.is_enforcing() || self.node.config.kafka.enforce_acls
    }

    /// Whether the node neither refuses nor audits any request for a lack of rights.
    pub(super) fn ignores_rules(&self) -> bool {
        self.mode() == SecurityMode::Open && !self.can_deny()
    }

    /// Checks that a new ACL of Kafka would do something. As in Kafka, its creation is taken as proof of that.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` on a node that ignores the rules.
    pub fn check_kafka_acls_apply(&self) -> Result<(), Refusal> {
        if !self.ignores_rules() {
            return Ok(());
        }
        let message = "the ACL would do nothing, because security.mode is open: set kafka.enforce_acls, or set the \
                       mode to permissive to prepare for enforced";
        Err(Refusal::new(Reason::InvalidArgument, message))
    }

    pub(crate) fn is_configured_admin(&self, principal: &str) -> bool {
        self.node.config.security.admins.iter().any(|admin| admin == principal)
    }

    /// Whether a rule, or `security.admins`, lets the caller claim a producer name even if another principal has it.
    pub(crate) fn may_take_over(&self, context: &RequestContext, producer: &str) -> bool {
        let principal = context.caller.principal();
        let rules = self.rules.current();
        let derivations = self.rules.derivations();
        !self.is_enforcing()
            || self.is_configured_admin(principal)
            || rules.rights_of(context.requester()).decide(Access::Producer(producer), &derivations).is_allowed()
    }

    /// Whether the node knows enough to decide this caller's requests. An admin can inspect a node without a quorum.
    fn may_decide(&self, context: &RequestContext) -> bool {
        !self.can_deny() || self.rules.is_confirmed() || self.is_configured_admin(context.caller.principal())
    }

    /// Why an enforcing node would deny the request.
    pub(super) fn denial(&self, context: &RequestContext, access: Access<'_>) -> Option<Refusal> {
        self.decide(context.requester(), access, |verdict| match verdict {
            _ if verdict.is_allowed() => None,
            _ if let Some(id) = verdict.denying_rule() => {
                Some(not_allowed(context, access, &format!("ACL rule {id} denies it")))
            }
            _ if let Some(cause) = self.rules.derivations().cause_of_denial(access) => {
                Some(not_allowed(context, access, cause))
            }
            _ => {
                let cause = match self.denial_behind(context.requester(), access) {
                    Some(id) => format!("ACL rule {id} denies one of these, and no rule allows another"),
                    None => no_rule(access),
                };
                Some(not_allowed(context, access, &cause))
            }
        })
    }

    /// A client describes a topic before it uses it, so that is where it meets a rule that denies the use.
    fn denial_behind(&self, requester: Requester<'_>, access: Access<'_>) -> Option<RuleId> {
        let Access::DescribeTopic(topic) = access else { return None };
        let uses = [Access::Publish(topic), Access::Subscribe(topic)];
        uses.into_iter().find_map(|access| self.decide(requester, access, |verdict| verdict.denying_rule()))
    }

    /// Decides as an enforcing node does.
    pub(super) fn decide<T>(
        &self,
        requester: Requester<'_>,
        access: Access<'_>,
        read: impl FnOnce(Verdict<'_>) -> T,
    ) -> T {
        if self.is_configured_admin(requester.principal) {
            return read(Verdict::ConfiguredAdmin);
        }
        match access {
            Access::Producer(_) => self.node.catalog.read(|catalog| {
                let rights = catalog.acls().rights_of(requester);
                let derivations = self.rules.derivations();
                read(Verdict::ByRules(rights.decide_with(access, &derivations, Some(catalog.producers()))))
            }),
            _ => {
                let rules = self.rules.current();
                let derivations = self.rules.derivations();
                read(Verdict::ByRules(rules.rights_of(requester).decide(access, &derivations)))
            }
        }
    }

    /// Audits a denial, and returns it unless the node is permissive.
    pub(super) fn refuse(&self, context: &RequestContext, denial: Refusal) -> Result<(), Refusal> {
        self.audit.denial(context, &denial);
        if self.is_enforcing() { Err(denial) } else { Ok(()) }
    }
}

/// What decides a request.
#[derive(Clone, Copy)]
pub(super) enum Verdict<'a> {
    /// The principal is in `security.admins`.
    ConfiguredAdmin,
    ByRules(Decision<'a>),
}

impl Verdict<'_> {
    pub(super) fn is_allowed(self) -> bool {
        match self {
            Self::ConfiguredAdmin => true,
            Self::ByRules(decision) => decision.is_allowed(),
        }
    }

    fn denying_rule(self) -> Option<RuleId> {
        match self {
            _ if self.is_allowed() => None,
            Self::ByRules(Decision::Denied(Rule { id, .. }) | Decision::Kafka(KafkaRule { id, .. })) => Some(*id),
            _ => None,
        }
    }
}

pub(super) fn not_allowed(context: &RequestContext, access: Access<'_>, cause: &str) -> Refusal {
    ErrorCode::PermissionDenied
        .refusal(format!("'{}' is not allowed to {access} ({cause})", context.caller.principal()))
}

/// The message that no rule allows `access`, with advice for names that a prefix rule only seems to cover.
pub(super) fn no_rule(access: Access<'_>) -> String {
    let derived = match access {
        Access::Publish(topic) | Access::Subscribe(topic) => DerivedTopic::of(topic),
        _ => None,
    };
    let advice = match (access, derived) {
        (_, Some(DerivedTopic::Replies { .. })) => ": a private reply topic needs a rule with its exact name",
        _ if access.uses_topic_set_aside() => ": only an administrator may use what a deleted topic has left behind",
        (_, Some(DerivedTopic::Replays { .. })) => {
            ": a replay topic is written with the right to publish to its origin, and read with its group's rights"
        }
        (Access::Subscribe(_), Some(_)) => {
            ": it needs the right to subscribe to its origin, or a rule with its exact name"
        }
        (Access::Publish(_), Some(DerivedTopic::Journal { .. })) => {
            ": a replay or discard needs the rights to read the dead letters, and to publish to or manage their \
             original topic"
        }
        (Access::Producer(name), _) if is_replay_producer(name) => {
            ": a replay or discard needs the rights to read the dead letters, to publish to or manage their original \
             topic, and to publish to its target"
        }
        _ => "",
    };
    format!("no ACL rule allows it{advice}")
}
