//! The caller of a request, and the client that acts as it.

use std::sync::Arc;

use axum::{extract::FromRequestParts, http::request::Parts};
use busbar_client::Client;
use serde::Serialize;
use utoipa::ToSchema;

use crate::{
    backend::{Identity, IdentityKey},
    extract::Json,
    problem::Problem,
    state::Gateway,
};

/// What the requests with the same credentials from the same host share.
pub(crate) struct Session {
    client: Client,
}

/// An authenticated caller. A handler that takes one does not run without valid credentials on an enforced cluster.
/// The caller's client stays open while this value is held.
#[derive(Clone)]
pub(crate) struct Caller {
    identity: Arc<dyn Identity>,
    key: IdentityKey,
    session: Arc<Session>,
}

impl Caller {
    /// A client with exactly the caller's rights.
    pub(crate) fn client(&self) -> &Client {
        &self.session.client
    }

    pub(crate) fn key(&self) -> IdentityKey {
        self.key
    }

    pub(crate) fn identity(&self) -> &dyn Identity {
        &*self.identity
    }
}

impl FromRequestParts<Gateway> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(head: &mut Parts, gateway: &Gateway) -> Result<Self, Problem> {
        let identity = gateway.backend.identify(head).await?;
        let connect = async || {
            let client = identity.connect().await?;
            busbar_client::internal::report_full_disks(&client);
            Ok(Session { client })
        };
        let key = identity.key();
        let session = gateway.sessions.get_or_open(&key, connect).await?;
        Ok(Self { identity, key, session })
    }
}

/// Who the cluster takes the caller for.
#[derive(Serialize, ToSchema)]
pub(crate) struct WhoAmI {
    /// The name that ACLs and policies match.
    principal: String,
    /// The roles in the caller's JWT, as ACL rules name them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<String>,
    /// `token`, `jwt`, `certificate` or `none`.
    method: String,
    /// The node's `security.mode`: `open`, `permissive` or `enforced`.
    mode: String,
    /// When the credentials expire, in milliseconds since the Unix epoch.
    #[schema(required)]
    expires_at_ms: Option<i64>,
    /// Why the credentials were not accepted, if the node allows the request anyway.
    #[schema(required)]
    credentials_error: Option<String>,
}

/// Identify the caller
#[utoipa::path(get, path = "/v1/whoami", tag = "identity", responses((status = OK, description = "The caller.", body = WhoAmI)))]
pub(crate) async fn whoami(caller: Caller) -> Result<Json<WhoAmI>, Problem> {
    let found = caller.client().whoami().await?;
    Ok(Json(WhoAmI {
        expires_at_ms: Some(found.expires_at_ms).filter(|at| *at != 0),
        credentials_error: Some(found.credentials_error).filter(|error| !error.is_empty()),
        principal: found.principal,
        roles: found.roles,
        method: found.method,
        mode: found.security_mode,
    }))
}
