//! Consumer groups over HTTP: pull with a lease, then settle by receipt.
//!
//! A group's pulls go to one node, whichever node gets them, and share a member there. With a member on each node, a
//! pull behind a load balancer would see only the partitions of the node that it happened to reach. A receipt names the
//! node that holds its lease. A queue needs neither a member nor forwarding.
//!
//! | module | job |
//! |---|---|
//! | `pull`, `settle` | the handlers |
//! | `queue` | pulls and settlements for a queue |
//! | `member` | one member and its leases |
//! | `members` | a node's members |
//! | `renewal` | the members' clients, which follow the workers' credentials |

mod member;
mod members;
mod pull;
mod queue;
mod renewal;
mod settle;

use std::{fmt, ops::RangeInclusive, str::FromStr, time::Duration};

use axum::{
    body::Body,
    http::{Request, request::Parts},
    response::Response,
};
use serde::Serialize;
use utoipa_axum::{router::OpenApiRouter, routes};

pub(crate) use self::{members::Members, queue::OpenQueue};
use crate::{caller::Caller, problem::Problem, state::Gateway};

/// Marks a request that is served where it arrives, even if the nodes disagree on who is alive.
pub(crate) const FORWARDED: &str = "busbar-forwarded";

pub(crate) fn router() -> OpenApiRouter<Gateway> {
    OpenApiRouter::new()
        .routes(routes!(pull::pull))
        .routes(routes!(settle::ack))
        .routes(routes!(settle::nack))
        .routes(routes!(settle::reject))
        .routes(routes!(settle::extend))
}

/// Names one delivery. It is no secret: only the member's principal can use it.
struct Receipt {
    node: u64,
    member: u64,
    number: u64,
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:016x}-{:x}", self.node, self.member, self.number)
    }
}

impl FromStr for Receipt {
    type Err = Problem;

    fn from_str(text: &str) -> Result<Self, Problem> {
        match text.splitn(3, '-').map(|part| u64::from_str_radix(part, 16).ok()).collect::<Vec<_>>()[..] {
            [Some(node), Some(member), Some(number)] => Ok(Self { node, member, number }),
            _ => Err(Problem::invalid(format_args!("{text:.60?} is not a receipt from a pull"))),
        }
    }
}

/// The response of another `node`; `None` if the request is to be served here.
async fn forward(
    caller: &Caller,
    node: Option<u64>,
    head: &Parts,
    body: &(impl Serialize + Sync),
) -> Result<Option<Response>, Problem> {
    let Some(node) = node.filter(|_| !head.headers.contains_key(FORWARDED)) else { return Ok(None) };
    let body = Body::from(serde_json::to_vec(body).map_err(Problem::invalid)?);
    let request = Request::post(head.uri.path()).header(FORWARDED, "1").body(body).map_err(Problem::invalid)?;
    Ok(Some(caller.identity().forward(node, request).await?))
}

fn within(name: &str, value: u64, range: RangeInclusive<u64>) -> Result<u64, Problem> {
    let min = range.start();
    let max = range.end();
    let outside = || Problem::invalid(format_args!("{name} is {value}: it must be from {min} to {max}"));
    Some(value).filter(|value| range.contains(value)).ok_or_else(outside)
}

fn lease(lease_ms: u64) -> Result<Duration, Problem> {
    within("lease_ms", lease_ms, member::LEASE_MIN.as_millis() as u64..=3_600_000).map(Duration::from_millis)
}
