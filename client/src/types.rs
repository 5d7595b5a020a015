//! An index of the types that the other modules document. Each can also be imported from the crate's root, as in
//! `busbar_client::Producer`.

#[doc(no_inline)]
pub use crate::{
    admin::{
        Acls, Admin, Cleanup, ClusterTraffic, Durability, Erase, IssuedToken, Monitoring, NodePolicyStatus, Permission,
        Placement, Policies, Restores, Retention, RunningPolicies, TopicChanges, TopicConfigs, TopicLineage,
        TopicOptions, Transactions, Users,
    },
    connection::{Address, ConnectionState, ConnectionWatch, InvalidAddress, Staleness, TlsError, TlsErrorKind},
    consumer::{
        Backlog, ConsumedRecord, Consumer, ConsumerBuilder, LastRecords, MultiBacklog, MultiConsumer,
        MultiConsumerBuilder, OnLoss, ReadFrom, StartAt,
    },
    error::{
        ClientError, ConsumeError, DeliveryError, EnvironmentError, KeyError, LookupError, PublishError, SendError,
        TableError, TransportError, TrySendError,
    },
    group::{
        AssignmentChange, AssignmentEvent, BatchWorker, BatchWorkerBuilder, DeadLetterPolicy, Dedup, DeliveryAction,
        DeliveryEvent, DeliverySettings, Expired, FromJob, GroupBreaker, GroupBuilder, GroupConsumer, GroupError,
        GroupHandle, GroupProgress, GroupStats, Handler, HandlerError, Health, HealthStatus, Job, LeaseEnd,
        OffsetUpdate, PartitionClaim, QueueBuilder, Received, RemovedRecords, SettleError, Worker, WorkerBuilder,
    },
    keys::{
        Condition, History, HistoryPage, HolderWatch, KeyCancel, KeyEvent, KeyList, KeyPage, KeyRecord, KeyWatch,
        KeyWrite, Keys, Lock, LockBuilder, LockError, LockHolder, Update, UpdateError, Version, WatchPosition,
    },
    patterns::{
        DeadLetterError, DeadLetterFilter, DeadLetterMetadata, DeadLetterReader, DeadLetterRecord, DeadLetters,
        DiscardReport, GroupReplay, MemoryOutbox, OUTBOX_SEQUENCE_HEADER, OutboxFull, OutboxRow, OutboxStore, Relay,
        RelayBuilder, RelayError, RelayHandle, RelayStats, ReplayReport, Replier, ReplierStats, ReplyError, Request,
        RequestError, RequestReport, RequestStatus, Requester, RequesterBuilder, RequesterStats, Responder,
        ResponderBuilder, ResponderError, ShadowBuilder, ShadowError, ShadowFollower, ShadowStats,
    },
    producer::{
        Attempt, AttemptOutcome, BreakerState, BrokerStats, CircuitBreaker, Delivered, Delivery, DeliveryReport,
        LastStored, MultiTopicProducer, MultiTopicProducerBuilder, PolicyAction, PolicyEffect, Producer,
        ProducerBuilder, ProducerStats, RetryBudget, RetryDecision, StoredOnce,
    },
    queue::{InvalidReceipt, LeasedRecord, PullOptions, Queue, Receipt, Settle, Settled},
    table::{Table, TableBuilder, TableChanges},
    transactional::{
        Transaction, TransactionError, TransactionOutcome, TransactionToken, TransactionalProducer,
        TransactionalProducerBuilder,
    },
    why::{DeadLetterLocation, DeliveryState, GroupDelivery, RecordOwner, RecordPresence, RecordQuery, RecordReport},
};
