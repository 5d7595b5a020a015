//! What the gateway needs from the node that runs it. The gateway checks no credentials and holds no rights itself.

use std::sync::Arc;

use axum::{extract::Request, http::request::Parts, response::Response};
use busbar_client::{Client, ClientBuilder, ClientError, Refusal, env::Dialing};
use futures::future::BoxFuture;

/// The node that runs the gateway.
pub trait Backend: Send + Sync + 'static {
    /// Authenticates a request. Called for every request, before the body is read.
    fn identify<'a>(&'a self, head: &'a Parts) -> BoxFuture<'a, Result<Arc<dyn Identity>, Refusal>>;

    /// The node whose gateway serves `subject`; `None` if it is this one. Nodes that see the same live nodes agree.
    fn home_of(&self, subject: &str) -> Option<u64>;

    /// This node's id; 0 if the gateway runs outside a node.
    fn node(&self) -> u64;

    /// The JSON Schema of a policy, if the gateway runs in a node.
    fn policy_schema(&self) -> Option<serde_json::Value> {
        None
    }
}

/// Equal for two requests only if they have the same credentials and come from the same host. Holds no secret.
pub type IdentityKey = [u8; 32];

/// How a caller uses a topic.
#[derive(Clone, Copy, Debug)]
pub enum CallerRole<'a> {
    /// The caller publishes.
    Producer,
    /// The caller pulls from a group.
    Consumer {
        /// The group's name.
        group: &'a str,
        /// The application's version that the pull names, or empty.
        version: &'a str,
        /// Whether the group is a queue.
        is_queue: bool,
    },
}

/// An authenticated caller.
pub trait Identity: Send + Sync + 'static {
    /// The key under which the caller's client is cached.
    fn key(&self) -> IdentityKey;

    /// The name that rules and policies match.
    fn principal(&self) -> &str;

    /// A text that is equal for two callers of one principal only if their rights are equal. The default suits a
    /// backend whose callers the rules can't tell apart.
    fn rights_key(&self) -> String {
        String::new()
    }

    /// Connects a client that the brokers treat as this caller.
    fn connect(&self) -> BoxFuture<'_, Result<Client, ClientError>>;

    /// Sends a request of this caller to the gateway of another node.
    fn forward(&self, node: u64, request: Request) -> BoxFuture<'_, Result<Response, Refusal>>;

    /// Checks that the caller may read `topics` as a member of `group`. All callers of one principal share a group
    /// member, but ACL rules may tell them apart by host or certificate, so each caller needs its own check. The
    /// default allows everything, and suits a backend whose callers the rules can't tell apart.
    fn require_membership<'a>(&'a self, _group: &'a str, _topics: &'a [String]) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Resolves when the caller no longer passes [`Self::require_membership`]. Cancel safe.
    fn membership_revoked<'a>(&'a self, _group: &'a str, _topics: &'a [String]) -> BoxFuture<'a, Refusal> {
        Box::pin(std::future::pending())
    }

    /// Like [`Self::require_membership`], for the right to publish to `topic`.
    fn require_publishing<'a>(&'a self, _topic: &'a str) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Lists the caller among the node's clients, as a user of `topic`. Called only for authorized requests.
    fn note_activity(&self, _topic: &str, _role: CallerRole<'_>) {}

    /// The caller's credentials, if the caller's access ends with them.
    fn credentials(&self) -> Option<Arc<dyn Credentials>> {
        None
    }
}

/// A caller's token or certificate, for a client that outlives it.
pub trait Credentials: Send + Sync + 'static {
    /// The bearer token; `None` for a certificate.
    fn token(&self) -> Option<&str>;

    /// When the credentials expire, in milliseconds since the Unix epoch.
    fn expires_at_ms(&self) -> Option<i64>;

    /// Fails once the credentials have expired or were revoked.
    fn revalidate(&self) -> Result<(), Refusal>;

    /// A client without credentials and without a dialer.
    fn builder(&self) -> ClientBuilder;

    /// Opens a confidential connection to a broker, with the caller's address and certificate, but not its token.
    fn dial_without_token(&self, address: &str) -> Dialing;
}
