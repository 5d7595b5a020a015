//! A node's service `Deliveries`, of which the fake has only the search for erased records.

use busbar_proto::{
    NodeId, Reason, Refusal,
    ops::{FindErasedRequest, FindErasedResponse, deliveries_server::Deliveries},
};
use tonic::{Request, Response, Status};

use super::{State, service::Service};

/// Like a broker, the fake checks only a part of a large request.
const CHECKED_MAX: usize = 3;

impl State {
    fn find_erased(&mut self, node: u64, request: &FindErasedRequest) -> Result<FindErasedResponse, Refusal> {
        let partition = self.by_id(&request.topic_id, request.partition)?;
        if partition.leader != node {
            let leader = (partition.leader > 0).then(|| NodeId::new(partition.leader));
            return Err(Refusal::new(Reason::NotLeader, "not here").led_by(leader));
        }
        if partition.lags_behind_erasures {
            return Err(Refusal::new(Reason::Overloaded, "scripted"));
        }

        let log = &partition.log;
        let checked = request.offsets.iter().copied().take(CHECKED_MAX);
        let mut response = FindErasedResponse::default();
        response.checked = checked.len() as u32;
        response.erased = checked.filter(|offset| *offset >= log.start && log.is_erased(*offset)).collect();
        Ok(response)
    }
}

#[tonic::async_trait]
impl Deliveries for Service {
    async fn find_erased(&self, request: Request<FindErasedRequest>) -> Result<Response<FindErasedResponse>, Status> {
        let response = self.shared.state.lock().find_erased(self.node, request.get_ref())?;
        Ok(Response::new(response))
    }
}
