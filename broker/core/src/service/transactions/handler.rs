//! The requests of transactional producers and of operators. Any node authorizes a request and passes it to the
//! coordinator, the leader of the shard that stores the transactional id. The node does not retry, except that
//! `handover` forwards requests just after the coordinator has moved. Clients may repeat every request.
//!
//! A shard numbers its transactions with ascending serials.

use std::{collections::BTreeSet, sync::Arc};

use busbar_machine::{
    catalog::{Access, Operation, PrincipalTag},
    group::PartitionKey,
    transaction::{
        Change, Description, Ended, Enlist, InitProducer, Outcome, Participant, Producer, Query, Reply, TransactionRef,
        TransactionSerial, TransactionalId, unknown_id,
    },
};
use busbar_macros::boxed;
use busbar_proto::{ErrorCode, GroupName, NodeId, Refusal};
use futures::future::try_join_all;
use parking_lot::Mutex;

use super::late_ends::{ConnectionHistory, LateEnds};
use crate::{
    cluster::LocalNode,
    cluster::shards::{leader_of, led_shard, locate, shard_groups},
    controller::transactions::{self, handover, unexpected},
    groups::{Shard, shard::no_leader},
    service::{RequestContext, authorization::Authorizer, groups::router::ShardRouter},
};

/// Serves transactions.
pub struct TransactionHandler {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    router: ShardRouter,
    late_ends: Mutex<LateEnds>,
}

impl TransactionHandler {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { router: ShardRouter::new(node.clone()), node, authorizer, late_ends: Mutex::default() }
    }

    /// The node that coordinates an id, even an invalid one. Creates the shards if there are none.
    pub async fn find_coordinator(&self, context: &RequestContext, id: &str) -> Result<NodeId, Refusal> {
        self.authorizer.require(context, Access::DescribeTransaction(id)).await?;
        self.router.find_leader(id).await
    }

    /// Asks the coordinator of an id or a group to confirm its role. That node then serves transactions for a moment
    /// even if the role moves. Returns `None` without a response. The caller has authorized the lookup.
    #[boxed]
    pub async fn confirm_coordinator(&self, name: &str) -> Result<Option<NodeId>, Refusal> {
        handover::confirm(&self.node, name).await
    }

    /// The node that probably coordinates an id.
    pub fn coordinator(&self, id: &TransactionalId) -> Option<NodeId> {
        leader_of(&self.node, locate(&self.node, id.as_str()).ok()?.1)
    }

    /// Fails unless this node coordinates the id.
    pub fn require_coordinator(&self, id: &TransactionalId) -> Result<(), Refusal> {
        self.led(id).map(drop)
    }

    /// A new id that the caller may use without a rule.
    pub fn temporary_id(&self, context: &RequestContext) -> TransactionalId {
        TransactionalId::temporary(PrincipalTag::of(context.caller.principal()).as_str(), rand::random())
    }

    /// The history of a new connection, for [`Self::end_in_epoch`].
    pub fn open_connection(&self) -> ConnectionHistory {
        self.late_ends.lock().open()
    }

    /// Records that a connection has added participants.
    pub fn note_add(&self, connection: &Mutex<ConnectionHistory>) {
        self.late_ends.lock().note_add(&mut connection.lock());
    }

    /// Gives an instance its epoch, once the id's last transaction is complete.
    pub async fn init(
        &self,
        context: &RequestContext,
        id: &TransactionalId,
        init: InitProducer,
    ) -> Result<Producer, Refusal> {
        self.authorizer.require(context, Access::Transaction(id.as_str())).await?;

        let wanted = init.timeout_ms;
        let most = self.node.config.transactions.timeout_max_ms.get();
        if !(1..=most).contains(&wanted) {
            let message =
                format!("a transaction's timeout is 1 to {most} ms (transactions.timeout_max_ms), not {wanted}");
            return Err(ErrorCode::InvalidTransactionTimeout.refusal(message));
        }

        self.router.ensure_shards().await?;
        match self.change(id, Change::Init { id: id.clone(), init }).await? {
            Reply::Initialized(producer) => Ok(producer),
            other => Err(unexpected(&other)),
        }
    }

    /// Adds partitions, whose topics the caller has resolved and authorized. Only on the coordinator: every client
    /// repeats this request, and so learns of a move.
    pub async fn add_partitions(
        &self,
        context: &RequestContext,
        id: &TransactionalId,
        producer: Producer,
        partitions: BTreeSet<PartitionKey>,
    ) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::Transaction(id.as_str())).await?;
        self.require_coordinator(id)?;
        let participants = partitions.into_iter().map(Participant::Partition).collect();
        self.change(id, addition(id, producer, participants)).await.map(drop)
    }

    /// Adds a group. Only on the coordinator, or on a node that just was.
    pub async fn add_group(
        &self,
        context: &RequestContext,
        id: &TransactionalId,
        producer: Producer,
        group: GroupName,
    ) -> Result<(), Refusal> {
        self.authorizer.require(context, Access::Transaction(id.as_str())).await?;
        self.authorizer.require(context, Access::Group(group.as_str())).await?;
        let (shard, _) = self.recently_led(id)?;
        handover::change(&self.node, &shard, addition(id, producer, [Participant::Group(group)].into())).await.map(drop)
    }

    /// Ends a transaction and its epoch. Returns when its markers are applied, or a second after the decision.
    pub async fn end(
        &self,
        context: &RequestContext,
        id: &TransactionalId,
        producer: Producer,
        outcome: Outcome,
    ) -> Result<Ended, Refusal> {
        self.authorizer.require(context, Access::Transaction(id.as_str())).await?;
        match self.change(id, Change::End { id: id.clone(), producer, outcome, serial_max: None }).await? {
            Reply::Ended(ended) => Ok(ended),
            other => Err(unexpected(&other)),
        }
    }

    /// Like [`Self::end`], for a client that keeps its epoch. Only on the coordinator, or on a node that just was.
    ///
    /// Such a request does not name its transaction. If the request is delayed and its retry succeeds, it could end the
    /// client's next transaction. So it may end only a transaction that had begun when it arrived, and none if its
    /// retry was seen. Returns false, and ends nothing, if the request is older than the open transaction.
    pub async fn end_in_epoch(
        &self,
        context: &RequestContext,
        id: &TransactionalId,
        producer: Producer,
        outcome: Outcome,
        connection: &Mutex<ConnectionHistory>,
    ) -> Result<bool, Refusal> {
        self.authorizer.require(context, Access::Transaction(id.as_str())).await?;

        // Read first: a retry may overtake this request from here on, and the next transaction then has a higher serial.
        let led = self.recently_led(id);
        // Note the request even if this node is not the coordinator: it may be by the time that the first attempt
        // arrives.
        let is_late = self.late_ends.lock().note_end(&mut connection.lock(), id, producer, outcome);
        let (shard, newest_serial) = led?;

        // The shard replies `Late` if the open transaction's serial is above `serial_max`. A request that is known to
        // be late gets the lowest limit.
        let serial_max = Some(if is_late { TransactionSerial::default() } else { newest_serial });
        let end = Change::End { id: id.clone(), producer, outcome, serial_max };
        match handover::change(&self.node, &shard, end).await? {
            Reply::Ended(_) => Ok(true),
            Reply::Late if is_late => Ok(false),
            // The open transaction may have begun on the next coordinator. A client that still waits asks that node.
            Reply::Late => Err(no_leader()),
            other => Err(unexpected(&other)),
        }
    }

    /// The outcome of an epoch's transaction, which is aborted if it has none yet. `None` if it is forgotten.
    pub async fn resolve(
        &self,
        context: &RequestContext,
        id: &TransactionalId,
        producer: Producer,
    ) -> Result<Option<Outcome>, Refusal> {
        self.authorizer.require(context, Access::Transaction(id.as_str())).await?;
        match self.change(id, Change::Resolve { id: id.clone(), producer }).await? {
            Reply::Resolved(outcome) => Ok(outcome),
            other => Err(unexpected(&other)),
        }
    }

    pub async fn describe(&self, context: &RequestContext, id: &TransactionalId) -> Result<Description, Refusal> {
        self.authorizer.require(context, Access::DescribeTransaction(id.as_str())).await?;
        self.visible(context, self.lookup(id).await?).ok_or_else(|| unknown_id(id))
    }

    /// The id of an unfinished transaction, if the caller may see it.
    pub async fn find(&self, context: &RequestContext, of: TransactionRef) -> Result<Option<Description>, Refusal> {
        self.authorizer.admit(context).await?;
        let found = transactions::describe(&self.node, of.shard, Query::Serial(of.serial)).await?.pop();
        Ok(found.and_then(|found| self.visible(context, found)))
    }

    /// The ids that this node coordinates. Fails if a client that asks every node could miss a shard.
    pub fn list_led(&self, context: &RequestContext) -> Result<Vec<Description>, Refusal> {
        let mut all = Vec::new();
        for (shard, group) in shard_groups(&self.node) {
            let leader = leader_of(&self.node, group).filter(|leader| self.node.is_in_contact(*leader));
            if leader.ok_or_else(no_leader)? == self.node.id() {
                all.extend(transactions::describe_led(&self.node, shard, &Query::All)?);
            }
        }
        Ok(all.into_iter().filter_map(|found| self.visible(context, found)).collect())
    }

    /// The cluster's ids, in order.
    #[boxed]
    pub async fn list(&self, context: &RequestContext, unfinished_only: bool) -> Result<Vec<Description>, Refusal> {
        self.authorizer.admit(context).await?;
        let query = if unfinished_only { Query::Unfinished } else { Query::All };
        let shards = shard_groups(&self.node).into_iter();
        let calls: Vec<_> = shards.map(|(shard, _)| transactions::describe(&self.node, shard, query.clone())).collect();
        let found = try_join_all(calls).await?.into_iter().flatten();
        let mut all: Vec<_> = found.filter_map(|found| self.visible(context, found)).collect();
        all.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(all)
    }

    /// Aborts an id's transaction, and returns whether one was open. Its producer may begin another.
    pub async fn abort(&self, context: &RequestContext, id: &TransactionalId) -> Result<bool, Refusal> {
        let abort = async {
            let Some(transaction) = self.lookup(id).await?.transaction else { return Ok(false) };
            self.abort_if_open(transaction).await
        };
        let name = id.as_str();
        self.authorizer.change(context, Access::Transaction(name), ("transaction.abort", name), abort).await
    }

    /// Like [`Self::abort`], for a transaction that was found in a partition.
    pub async fn abort_by_ref(&self, context: &RequestContext, transaction: TransactionRef) -> Result<bool, Refusal> {
        let access = Access::OnCluster(Operation::Alter);
        let name = transaction.to_string();
        self.authorizer.change(context, access, ("transaction.abort", &name), self.abort_if_open(transaction)).await
    }

    /// The id's shard and its newest transaction. Fails unless this node coordinates the id.
    fn led(&self, id: &TransactionalId) -> Result<(Arc<Shard>, TransactionSerial), Refusal> {
        let (_, group) = locate(&self.node, id.as_str())?;
        if let Some(shard) = self.node.replicas.shard(group) {
            shard.handover().lock().note_request(self.node.clock.now());
        }

        let shard = led_shard(&self.node, group)?;
        self.router.require_quorum(&shard)?;
        let newest = shard.confirm_leading()?;
        Ok((shard, newest))
    }

    fn recently_led(&self, id: &TransactionalId) -> Result<(Arc<Shard>, TransactionSerial), Refusal> {
        self.led(id).or_else(|refusal| handover::recently_led(&self.node, id.as_str()).ok_or(refusal))
    }

    async fn abort_if_open(&self, transaction: TransactionRef) -> Result<bool, Refusal> {
        let abort = Change::Abort { serial: transaction.serial, is_overdue: false };
        Ok(transactions::change(&self.node, transaction.shard, abort).await? == Reply::Changed(true))
    }

    async fn change(&self, id: &TransactionalId, change: Change) -> Result<Reply, Refusal> {
        let (shard, _) = locate(&self.node, id.as_str())?;
        transactions::change(&self.node, shard, change).await
    }

    async fn lookup(&self, id: &TransactionalId) -> Result<Description, Refusal> {
        let (shard, _) = locate(&self.node, id.as_str()).map_err(|_| unknown_id(id))?;
        transactions::describe(&self.node, shard, Query::Id(id.clone())).await?.pop().ok_or_else(|| unknown_id(id))
    }

    /// What the caller may see of a description. It has no partitions of deleted topics.
    fn visible(&self, context: &RequestContext, mut found: Description) -> Option<Description> {
        found.participants.retain(|participant| match participant {
            Participant::Group(group) => self.authorizer.allows(context, Access::DescribeGroup(group.as_str())),
            Participant::Partition(key) => {
                let topic = self.node.catalog.read(|catalog| Some(catalog.topics().by_id(key.topic)?.name.clone()));
                topic.is_some_and(|topic| self.authorizer.allows(context, Access::DescribeTopic(topic.as_str())))
            }
        });
        self.authorizer.allows(context, Access::DescribeTransaction(found.id.as_str())).then_some(found)
    }
}

fn addition(id: &TransactionalId, producer: Producer, participants: BTreeSet<Participant>) -> Change {
    // `ended` is an upper bound on the producer's transactions that have ended at the participants, and the coordinator
    // may confirm a later one without its log. No bound is known here, so the highest forces the request into the log.
    let ended = TransactionSerial::new(u64::MAX);
    Change::Enlist(Enlist { id: id.clone(), producer, participants, adds: true, ended })
}
