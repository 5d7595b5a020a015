//! The `Users` service of `busbar.ops.v1`: translates requests about users and the caller's identity.

use std::sync::Arc;

use busbar_broker::service::Broker;
use busbar_macros::grpc_service;
use busbar_proto::ops::{
    CreateUserRequest, CreateUserResponse, DeleteUserRequest, DeleteUserResponse, ListUsersRequest, ListUsersResponse,
    RotateUserTokenResponse, RotateUserTokenWithOverlapRequest, WhoAmIRequest, WhoAmIResponse,
    users_server::{Users, UsersServer},
};
use tonic::{Request, Response, Status};

use super::{admin_read::AdminRead, convert};

/// A request holds at most a user's name.
const REQUEST_BYTES_MAX: usize = 4 << 10;

pub(super) fn server(broker: Arc<Broker>) -> UsersServer<UsersService> {
    UsersServer::new(UsersService { broker }).max_decoding_message_size(REQUEST_BYTES_MAX)
}

pub(super) struct UsersService {
    broker: Arc<Broker>,
}

#[grpc_service]
impl Users for UsersService {
    async fn create_user(&self, request: Request<CreateUserRequest>) -> Result<Response<CreateUserResponse>, Status> {
        let (context, request) = convert::split(request);
        let mut response = CreateUserResponse::default();
        response.token = self.broker.users.create(&context, &request.name).await?;
        Ok(Response::new(response))
    }

    async fn list_users(&self, request: Request<ListUsersRequest>) -> Result<Response<ListUsersResponse>, Status> {
        // Lets this node's copy of the users catch up with the cluster. `respond` marks a list that may still be stale.
        let read = AdminRead::begin(&self.broker, request.metadata()).await;
        let (context, _) = convert::split(request);
        read.respond(self.broker.users.list(&context).await.map(|users| {
            let mut response = ListUsersResponse::default();
            response.users = users;
            response
        }))
    }

    async fn rotate_user_token_with_overlap(
        &self,
        request: Request<RotateUserTokenWithOverlapRequest>,
    ) -> Result<Response<RotateUserTokenResponse>, Status> {
        let (context, request) = convert::split(request);
        let mut response = RotateUserTokenResponse::default();
        response.token = self.broker.users.rotate_with_overlap(&context, &request.name, request.overlap_ms).await?;
        Ok(Response::new(response))
    }

    async fn delete_user(&self, request: Request<DeleteUserRequest>) -> Result<Response<DeleteUserResponse>, Status> {
        let (context, request) = convert::split(request);
        let mut response = DeleteUserResponse::default();
        response.rules_removed = self.broker.users.delete(&context, &request.name).await?;
        Ok(Response::new(response))
    }

    async fn who_am_i(&self, request: Request<WhoAmIRequest>) -> Result<Response<WhoAmIResponse>, Status> {
        let (context, _) = convert::split(request);
        Ok(Response::new(self.broker.users.who_am_i(&context)))
    }
}
