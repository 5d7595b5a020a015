//! Share groups (KIP-932): translates their messages for the handlers of queues.
//!
//! | file | contents |
//! |---|---|
//! | `members` | ShareGroupHeartbeat, ShareGroupDescribe |
//! | `session` | the partitions that a member fetches from this node, and the epoch of its next request |
//! | `fetch` | ShareFetch, ShareAcknowledge |
//! | `records` | acknowledgements as settlements, and leases as acquired records |
//! | `offsets` | DescribeShareGroupOffsets, AlterShareGroupOffsets, DeleteShareGroupOffsets |

mod fetch;
pub(super) mod members;
pub(super) mod offsets;
mod records;
mod session;

use busbar_broker::service::validate;
use busbar_kafka::ErrorCode;
use busbar_machine::catalog::Access;
use busbar_proto::{GroupName, Reason, Refusal};

pub(super) use self::{
    fetch::{acknowledge, fetch},
    session::{ConnectionSessions, Sessions},
};
use super::{
    Call,
    errors::{self, Resource},
};

/// Why a request or one of its parts fails.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Failure {
    code: ErrorCode,
    message: Option<String>,
}

impl Failure {
    fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: Some(message.into()) }
    }

    fn invalid(message: &str) -> Self {
        Self::new(ErrorCode::INVALID_REQUEST, message)
    }

    /// After [`open`], only a topic can be denied.
    fn of_group(refusal: Refusal) -> Self {
        let resource = if refusal.denies_access() { Resource::Topic } else { Resource::Group };
        Self::new(errors::code(&refusal, resource), refusal.message)
    }

    /// For a request that makes the group a queue. Kafka's code for a group of another type says that there is none.
    fn of_creation(refusal: Refusal) -> Self {
        match refusal.reason {
            Reason::GroupActive => Self::new(ErrorCode::GROUP_ID_NOT_FOUND, refusal.message),
            _ => Self::of_group(refusal),
        }
    }
}

/// Checks the right to a group, and its name.
async fn open(call: &Call, name: &str, access: fn(&str) -> Access<'_>) -> Result<GroupName, Failure> {
    let failure = |refusal: Refusal| Failure::new(errors::code(&refusal, Resource::Group), refusal.message);
    call.broker.authorizer.require(&call.context, access(name)).await.map_err(failure)?;
    validate::group_name(name).map_err(failure)
}

fn millis(time: std::time::Duration) -> i32 {
    time.as_millis().try_into().unwrap_or(i32::MAX)
}
