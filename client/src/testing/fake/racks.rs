//! The racks of the nodes.

use busbar_proto::ops::{ListRacksRequest, ListRacksResponse, NodeRack, placement_server::Placement};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl Placement for Service {
    async fn list_racks(&self, _: Request<ListRacksRequest>) -> Result<Response<ListRacksResponse>, Status> {
        let mut response = ListRacksResponse::default();
        for (node, rack) in (1..).zip(&self.shared.state.lock().racks) {
            let mut listed = NodeRack::default();
            listed.node = node;
            listed.rack = (*rack).to_owned();
            response.racks.push(listed);
        }
        Ok(Response::new(response))
    }
}
