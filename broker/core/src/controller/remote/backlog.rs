//! Paces the first upload of a topic that had records before its backup began. That *backlog* may be the whole disk,
//! and at full speed it would take the disk, the CPU and the network from the publishers.
//!
//! A node uploads one object of one backlog at a time, and then rests. A *pass* covers the records that existed when it
//! began, and the next pass those that came meanwhile. Pacing ends once the passes stop shrinking, because a topic
//! that grows faster than the paced upload would never catch up. A flush ends it too.
//!
//! A topic with remote storage is never paced, because its disks wait for the upload.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use busbar_machine::remote::Manifest;

use super::{
    RemoteError, history,
    writer::{Offsets, Writer},
};
use crate::{
    cluster::LocalNode,
    partition::{PartitionSet, Replica, remote::UploadSource},
};

/// The node rests this many times as long as an object took, so a backlog has at most a quarter of its time.
const REST_FACTOR: u32 = 3;
/// A longer rest would only leave a slow link unused.
const REST_MAX: Duration = Duration::from_secs(10);
/// What a topic gets in this time is no backlog.
const RECENT: Duration = Duration::from_secs(2);

pub(super) struct Backlog<'a> {
    node: &'a LocalNode,
    set: &'a Arc<PartitionSet>,
    has_looked: bool,
    /// `None` while uploads run at full speed.
    pass: Option<Pass>,
}

struct Pass {
    ends: Offsets,
    began: Instant,
    /// How long the pass before this one took.
    previous_took: Duration,
}

impl<'a> Backlog<'a> {
    pub(super) fn new(node: &'a LocalNode, set: &'a Arc<PartitionSet>) -> Self {
        Self { node, set, has_looked: false, pass: None }
    }

    /// Looks for a backlog at the first call, and ends the pacing if a flush waits. `delay` is how long a record may
    /// wait for its upload.
    pub(super) fn update(&mut self, committed: Option<&Manifest>, delay: Duration) {
        if !self.has_looked && self.has_backlog(committed, delay) {
            self.pass = Some(self.begin_pass(Duration::MAX));
        }
        self.has_looked = true;

        if self.set.remote().status.lock().is_hurried {
            self.pass = None;
        }
    }

    /// A new leader knows an unfinished first upload by a manifest that has left out records which were overdue by
    /// then. The records that an outage of the bucket has held up are younger than the manifest, and are not paced.
    fn has_backlog(&self, committed: Option<&Manifest>, delay: Duration) -> bool {
        let Some(oldest_ms) = self.set.remote().status.lock().pending_since_ms else { return false };
        let (at_ms, allowed) = match committed {
            Some(manifest) => (manifest.written_ms, delay.max(RECENT)),
            None => (self.node.clock.unix_ms(), RECENT),
        };
        u64::try_from(at_ms.saturating_sub(oldest_ms)).is_ok_and(|age_ms| Duration::from_millis(age_ms) > allowed)
    }

    fn begin_pass(&self, previous_took: Duration) -> Pass {
        let ends = self.set.replicas().iter().map(|it| (it.partition(), it.log().stable_bounds().1)).collect();
        Pass { ends, began: self.node.clock.now(), previous_took }
    }

    fn end_pass(&mut self) {
        let Some(ended) = self.pass.take() else { return };
        let took = self.node.clock.now().saturating_duration_since(ended.began);
        if took > RECENT && took <= ended.previous_took / 2 {
            self.pass = Some(self.begin_pass(took));
        }
    }

    /// What the current pass has left beyond the `draft`; `None` if nothing is paced any more.
    fn remaining(&mut self, draft: &Manifest) -> Option<Vec<UploadSource>> {
        if self.set.config().remote.has_remote_storage() {
            self.pass = None;
        }

        loop {
            let ends = &self.pass.as_ref()?.ends;
            let source = |replica: Arc<Replica>| {
                let start = draft.offsets_of(replica.partition()).end;
                let end = ends.get(&replica.partition()).copied().unwrap_or_default();
                UploadSource::new(replica, start..end)
            };
            let sources: Vec<_> = self.set.replicas().into_iter().map(source).collect();
            if !sources.iter().all(UploadSource::is_done) {
                return Some(sources);
            }
            self.end_pass();
        }
    }

    /// Waits for the node's turn, and adds the backlog's next object to the writer's draft. Returns false, and stores
    /// nothing, if nothing is paced any more.
    pub(super) async fn put_next(&mut self, writer: &mut Writer<'_>) -> Result<bool, RemoteError> {
        let Some(mut sources) = self.remaining(writer.draft.tree().manifest()) else { return Ok(false) };

        let node = self.node;
        let turn = async {
            let rest_ends = node.remote.backlog_rest_ends.lock().await;
            tokio::time::sleep(rest_ends.saturating_duration_since(node.clock.now())).await;
            rest_ends
        };
        let turn = tokio::select! {
            biased;
            () = self.set.remote().hurried() => None,
            rest_ends = turn => Some(rest_ends),
        };
        let Some(mut rest_ends) = turn else {
            self.pass = None;
            return Ok(false);
        };

        history::require_not_stopped(node)?;
        let began = node.clock.now();
        let is_done = writer.put_one_object(&mut sources).await?;
        let ended = node.clock.now();
        *rest_ends = ended + (ended.saturating_duration_since(began) * REST_FACTOR).min(REST_MAX);

        // The draft need not reach the ends, because retention may have overtaken the pass.
        if is_done {
            self.end_pass();
        }
        Ok(true)
    }
}
