//! The only place where the client spawns tasks. A task exits when it is done, or at its next await after its [`Tasks`]
//! are stopped. No task outlives the client, producer or consumer that started it.

use std::future::Future;

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};

use super::background::with_runtime;

/// What a task is for. Every kind may be cancelled at an await, because none holds state that must be saved.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// Makes a client's first connection.
    Connect,
    /// Watches one topic's leaders.
    TopicWatch,
    /// Watches the policies.
    PolicyWatch,
    /// Watches the token file.
    TokenFile,
    /// Refreshes the list of nodes, or their racks.
    NodeRefresh,
    /// Probes a connection whose node sends nothing.
    Liveness,
    /// One Publish stream to one node.
    PublishStream,
    /// A producer's timers.
    ProducerMaintenance,
    /// Requests a producer id or epoch, or fences older epochs.
    Identify,
    /// Sends the calls by key for one partition.
    KeyCalls,
    /// Commits or aborts a transaction.
    TransactionEnding,
    /// One Subscribe stream to one node.
    SubscribeStream,
    /// A consumer's timers.
    ConsumerMaintenance,
    /// Keeps a table up to date.
    Table,
    /// Fetches the bounds of a partition.
    Bounds,
    /// Reserves memory for a large batch, or for a matched topic's next batches.
    FetchRoom,
    /// A group member's stream to its coordinator.
    GroupSession,
    /// A group member's commits and revocations.
    GroupCommitter,
    /// Reports how a group member's deliveries end.
    GroupOutcomes,
    /// Opens the partitions that were assigned to a group member.
    GroupOpening,
    /// Awaits a hook of the application for one partition.
    GroupHook,
    /// Applies policies to a group member, or tells its application what they did.
    GroupPolicies,
    /// Answers questions about a group member's records.
    GroupInspector,
    /// Asks a key index whether a partition's timers were replaced.
    TimerCheck,
    /// Asks a partition's index of due times for the records that are due.
    DueQuery,
    /// Asks a partition's leader which of a member's records are erased.
    ErasureCheck,
    /// Stores a group's dead letters.
    DeadLetterTask,
    /// Settles and leases for a queue's worker.
    QueueWorker,
    /// One call to a queue, which may outlast its caller.
    QueueCall,
    /// Renews and releases a lock.
    Lock,
    /// Reads a requester's replies.
    Replies,
    /// Settles a group's request once the outcome of its reply is known.
    SettleRequest,
    /// Delivers the last replies of a producer that is evicted for another.
    ReplyProducerClose,
    /// Does nothing, and is dropped when the runtime ends.
    RuntimeWatch,
}

/// What an error says about a client whose tasks are gone.
pub(crate) const RUNTIME_ENDED: &str =
    "the tokio runtime that created this client has ended; create a client in each runtime, such as in each test";

/// Starts a handler of the application, on the caller's runtime if there is one.
pub(crate) fn spawn_handler<T: Send + 'static>(
    handler: impl Future<Output = T> + Send + 'static,
) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(with_runtime(Handle::current).spawn(handler))
}

/// Calls a function if it is dropped before its tasks are stopped.
struct RuntimeGuard<F: FnMut()> {
    stop: CancellationToken,
    on_end: F,
}

impl<F: FnMut()> Drop for RuntimeGuard<F> {
    fn drop(&mut self) {
        if !self.stop.is_cancelled() {
            (self.on_end)();
        }
    }
}

/// The tasks of one owner. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Tasks {
    runtime: Handle,
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Tasks {
    /// Tasks on the caller's runtime, or else on the background runtime.
    pub(crate) fn new() -> Self {
        Self { runtime: with_runtime(Handle::current), tracker: TaskTracker::new(), stop: CancellationToken::new() }
    }

    /// Tasks that stop with these, or earlier on their own.
    pub(crate) fn child(&self) -> Self {
        Self { runtime: self.runtime.clone(), tracker: TaskTracker::new(), stop: self.stop.child_token() }
    }

    /// Starts a task; it may be called from any thread.
    pub(crate) fn spawn(&self, kind: Kind, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(kind, Box::pin(task));
    }

    /// Not generic, because Tokio compiles its task harness again for each type of future.
    fn spawn_boxed(&self, kind: Kind, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        let until_stopped = async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => tracing::trace!(?kind, "task stopped"),
                () = task => tracing::trace!(?kind, "task done"),
            }
        };
        self.tracker.spawn_on(until_stopped, &self.runtime);
    }

    /// Calls `on_end` if the runtime ends before these tasks are stopped. Without that call, the owner would wait for
    /// the tasks forever.
    pub(crate) fn on_runtime_end(&self, on_end: impl FnMut() + Send + 'static) {
        let guard = RuntimeGuard { stop: self.stop.clone(), on_end };
        self.spawn(Kind::RuntimeWatch, async move {
            let _guard = guard;
            std::future::pending().await
        });
    }

    /// Whether the runtime has ended. An ended runtime cancels a new task at once.
    pub(crate) fn has_runtime_ended(&self) -> bool {
        AbortOnDropHandle::new(self.runtime.spawn(std::future::pending::<()>())).is_finished()
    }

    /// Signals every task to stop.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Waits, after [`Self::stop`], until every task has exited. Cancel safe.
    pub(crate) async fn ended(&self) {
        self.tracker.wait().await;
    }
}
