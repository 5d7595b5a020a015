//! A coordinator of one transactional id, whose decisions a test can withhold. The fake's logs have no markers, and its
//! readers see aborted records.

use busbar_client::{ErrorCode, Reason, Refusal};
use busbar_proto::{
    ops::{self, transactions_server::Transactions},
    v1,
};
use tonic::{Request, Response, Status};

use super::{State, service::Service};

#[derive(Default)]
pub(crate) struct Coordinator {
    /// Whether each transaction has committed, by epoch. The next epoch is the current one.
    pub(crate) outcomes: Vec<bool>,
    pub(crate) pending: Vec<v1::CommitRequest>,
    /// While set, requests to end a transaction fail with `OUTCOME_UNKNOWN`.
    pub(crate) is_stalled: bool,
}

impl Coordinator {
    fn next_transaction(&self) -> Response<ops::NextTransaction> {
        let mut next = ops::NextTransaction::default();
        let name = next.transaction.get_or_insert_default();
        (name.transactional_id, name.producer_id) = ("id".to_owned(), 1 << 61);
        name.producer_epoch = self.outcomes.len() as i32;
        Response::new(next)
    }
}

impl State {
    /// Decides the transaction of an epoch unless it is decided, and returns whether it has committed.
    pub(crate) fn decide(&mut self, epoch: i32, commit: bool) -> bool {
        if epoch as usize == self.transactions.outcomes.len() {
            self.transactions.outcomes.push(commit);
            for request in std::mem::take(&mut self.transactions.pending).into_iter().filter(|_| commit) {
                for entry in request.entries {
                    let key = ("t".to_owned(), entry.claim.expect("a claim").partition);
                    self.group(&request.group).committed.insert(key, entry.committed.expect("an offset"));
                }
            }
        }
        self.transactions.outcomes[epoch as usize]
    }
}

#[tonic::async_trait]
impl Transactions for Service {
    async fn init_transactions(
        &self,
        _: Request<ops::InitTransactionsRequest>,
    ) -> Result<Response<ops::NextTransaction>, Status> {
        Ok(self.shared.state.lock().transactions.next_transaction())
    }

    async fn commit_in_transaction(
        &self,
        request: Request<ops::CommitInTransactionRequest>,
    ) -> Result<Response<ops::CommitInTransactionResponse>, Status> {
        self.shared.state.lock().transactions.pending.extend(request.into_inner().commit);
        Ok(Response::new(ops::CommitInTransactionResponse::default()))
    }

    async fn end_transaction(
        &self,
        request: Request<ops::EndTransactionRequest>,
    ) -> Result<Response<ops::NextTransaction>, Status> {
        let (request, mut state) = (request.into_inner(), self.shared.state.lock());
        if state.transactions.is_stalled {
            return Err(Refusal::new(Reason::OutcomeUnknown, "scripted").into());
        }
        self.shared.changed();
        match (state.decide(request.transaction.expect("a name").producer_epoch, request.commit), request.commit) {
            (false, true) => Err(ErrorCode::TransactionAborted.refusal("it timed out").into()),
            (true, false) => Err(ErrorCode::InvalidTransactionState.refusal("it has committed").into()),
            _ => Ok(state.transactions.next_transaction()),
        }
    }

    async fn resolve_transaction(
        &self,
        request: Request<ops::TransactionName>,
    ) -> Result<Response<ops::ResolveTransactionResponse>, Status> {
        let mut response = ops::ResolveTransactionResponse::default();
        response.committed = Some(self.shared.state.lock().decide(request.get_ref().producer_epoch, false));
        Ok(Response::new(response))
    }
}
