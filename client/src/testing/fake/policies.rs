//! The fake's policies: the client's own tests set them, and clients watch them. Nothing is validated.

use std::collections::BTreeMap;

use busbar_proto::{ANONYMOUS, Reason, Refusal, ops};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};

use super::{State, service::Service};

#[derive(Default)]
pub(crate) struct Policies {
    pub(crate) revision: u64,
    pub(crate) in_force: Vec<ops::PolicyVersion>,
    pub(crate) former_splits: Vec<ops::FormerSplit>,
    /// As in a cluster below feature level 15.
    pub(crate) keeps_idempotency_keys_unsplit: bool,
    /// While set, clients are told this instead of the current policies.
    pub(crate) delayed_update: Option<ops::PolicyUpdate>,
    /// The last version of each name.
    pub(crate) versions: BTreeMap<String, u64>,
    /// The principal that clients are told; `None` = anonymous.
    pub(crate) principal: Option<String>,
    /// While set, new streams are refused with this status.
    pub(crate) refuse_with: Option<Status>,
    /// This node has no contact with the catalog's leader.
    pub(crate) cut_off: Option<u64>,
    /// The node and the last report of each open stream.
    pub(crate) streams: BTreeMap<usize, (u64, ops::PolicyReport)>,
    /// Streams requested so far.
    pub(crate) requests: usize,
}

impl Policies {
    pub(crate) fn update(&self) -> ops::PolicyUpdate {
        if let Some(delayed) = &self.delayed_update {
            return delayed.clone();
        }

        let mut update = ops::PolicyUpdate::default();
        update.revision = self.revision;
        update.policies.clone_from(&self.in_force);
        update.former_splits.clone_from(&self.former_splits);
        update.splits_idempotency_keys = !self.keeps_idempotency_keys_unsplit;
        update.principal = self.principal.as_deref().unwrap_or(ANONYMOUS).to_owned();
        update
    }
}

#[tonic::async_trait]
impl ops::policies_server::Policies for Service {
    async fn watch_policies(
        &self,
        request: Request<Streaming<ops::PolicyReport>>,
    ) -> Result<Response<BoxStream<ops::PolicyUpdate>>, Status> {
        let (id, refusal) = {
            let policies = &mut self.shared.state.lock().policies;
            policies.requests += 1;
            if policies.refuse_with.is_none() {
                policies.streams.insert(policies.requests, (self.node, ops::PolicyReport::default()));
            }

            (policies.requests, policies.refuse_with.clone())
        };
        self.shared.changed();
        if let Some(status) = refusal {
            return Err(status);
        }

        let (updates, stream) = mpsc::channel(8);
        let service = self.clone();
        tokio::spawn(async move {
            serve(&service, id, request.into_inner(), updates).await;
            service.shared.state.lock().policies.streams.remove(&id);
            service.shared.changed();
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

/// Sends each change of the policies and stores the client's reports, until the client leaves or the node is cut off.
async fn serve(
    service: &Service,
    id: usize,
    mut reports: Streaming<ops::PolicyReport>,
    updates: mpsc::Sender<Result<ops::PolicyUpdate, Status>>,
) {
    let mut sent = None;
    loop {
        let next_update = |state: &mut State| {
            if state.policies.cut_off == Some(service.node) {
                return Some(Err(Status::from(Refusal::new(Reason::NoLeader, "this node is cut off"))));
            }
            let current = state.policies.update();
            if sent.as_ref() == Some(&current) { None } else { Some(Ok(current)) }
        };

        tokio::select! {
            update = service.shared.until(next_update) => {
                let is_cut_off = update.is_err();
                sent = update.clone().ok();
                if updates.send(update).await.is_err() || is_cut_off {
                    return;
                }
            }
            report = reports.message() => {
                let Ok(Some(report)) = report else { return };
                service.shared.state.lock().policies.streams.insert(id, (service.node, report));
                service.shared.changed();
            }
        }
    }
}

#[tonic::async_trait]
impl ops::canaries_server::Canaries for Service {
    /// No member is a canary.
    async fn report_progress(
        &self,
        _: Request<ops::ReportOutcomesRequest>,
    ) -> Result<Response<ops::ReportProgressResponse>, Status> {
        Ok(Response::new(ops::ReportProgressResponse::default()))
    }
}
