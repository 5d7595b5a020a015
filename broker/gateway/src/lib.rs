//! The HTTP API and the console. The gateway is an application of `busbar-client`: it does everything through a client
//! that acts as the caller, so the brokers authorize, audit and limit its requests like any others.
//!
//! | module | contents |
//! |---|---|
//! | `backend` | what the gateway needs from the node that runs it |
//! | `state`, `cache`, `caller` | the state that requests share; the client of each caller |
//! | `problem`, `extract`, `body`, `paging` | errors, inputs and their limits, pages |
//! | `admission`, `browser`, `response_budget` | what every request passes: other sites' pages are kept out, and requests and responses are limited |
//! | `options`, `confirmation` | a request is refused if it has an option that would be ignored, or may be meant for another path |
//! | `json`, `fuzz` | JSON within bounded memory; what the fuzz target checks |
//! | `compression` | gzip and zstd, in requests and in reads |
//! | `staleness` | the mark on a response that no quorum has confirmed |
//! | `openapi` | `/openapi.json` |
//! | `events` | a record as a CloudEvent |
//! | `publish`, `read`, `keys`, `groups` | the paths for records |
//! | `admin`, `console` | administration; the pages at `/` |
//!
//! A panic stops the node, so no input may cause one.

mod admin;
mod admission;
mod backend;
mod body;
mod browser;
mod cache;
mod caller;
mod compression;
mod confirmation;
mod console;
mod events;
mod extract;
#[doc(hidden)]
pub mod fuzz;
mod groups;
mod json;
mod keys;
mod openapi;
mod options;
mod paging;
mod problem;
mod publish;
mod read;
mod response_budget;
mod staleness;
mod state;
#[cfg(test)]
mod testing;

use std::sync::Arc;

use axum::{Router, http::Uri, middleware::from_fn_with_state};
use utoipa_axum::{router::OpenApiRouter, routes};

pub use self::{
    backend::{Backend, CallerRole, Credentials, Identity, IdentityKey},
    browser::check as check_browser,
    events::{BinaryEvent, StructuredEvent},
    state::Options,
};
use self::{options::Operations, problem::Problem, state::Gateway};

/// All paths of the gateway, with a fallback for unknown ones. Must be called inside a tokio runtime.
pub fn router(backend: impl Backend, options: Options) -> Router {
    routes_of(Gateway::start(Box::new(backend), options))
}

/// Not generic, so that this crate compiles the middleware.
fn routes_of(gateway: Gateway) -> Router {
    let (api, document) = api().split_for_parts();
    let document = openapi::complete(&document);
    let operations = Arc::new(Operations::of(&document));
    api.route(openapi::PATH, openapi::route(&document))
        .merge(console::router())
        .method_not_allowed_fallback(async || Problem::method_not_allowed())
        .fallback(async |uri: Uri| Problem::unknown_path(uri.path()))
        .layer(from_fn_with_state((gateway.clone(), operations), admission::admit))
        .with_state(gateway)
}

/// The paths that the OpenAPI document describes.
fn api() -> OpenApiRouter<Gateway> {
    OpenApiRouter::with_openapi(openapi::base())
        .routes(routes!(caller::whoami))
        .routes(routes!(publish::publish, read::read))
        .routes(routes!(publish::publish_batch, read::read_batch))
        .merge(keys::router())
        .merge(groups::router())
        .merge(admin::router())
}
