//! The group requests of Kafka clients. Each is served by the group's coordinator only: the clients find it themselves.
//! The rules are in `busbar_machine::group::kafka`; these handlers authorize, propose and wait.
//!
//! | file | contents |
//! |---|---|
//! | `led_group` | one request's access to a group that this node coordinates |
//! | `classic` | join, sync, heartbeat and leave |
//! | `consumer`, `regex` | the heartbeat of KIP-848, and its regular expressions |
//! | `migration` | members of both protocols in one group |
//! | `offsets` | commit, fetch and delete offsets |
//! | `admin` | list, describe and delete groups |

pub mod admin;
pub mod classic;
pub mod consumer;
mod led_group;
mod migration;
pub mod offsets;
pub mod regex;

use std::sync::Arc;

use busbar_machine::{catalog::Access, group::kafka::KafkaError};
use busbar_proto::{NodeId, Refusal};

use self::{led_group::LedGroup, regex::RegexMatcher};
use super::router::ShardRouter;
use crate::{
    cluster::LocalNode,
    service::{RequestContext, authorization::Authorizer, validate},
};

/// Why a request fails.
#[derive(Clone, Debug, thiserror::Error)]
pub enum GroupError {
    /// By the rules of the group's protocol.
    #[error(transparent)]
    Protocol(#[from] KafkaError),
    /// For a cause that concerns the group or its coordinator.
    #[error("{}", .0.message)]
    Group(Refusal),
    #[error("the caller lacks the right to one of the topics")]
    TopicDenied,
    #[error("the caller lacks the right to the transactional id")]
    TransactionDenied,
    #[error("a transaction that has not ended may change the offset")]
    UnstableOffset,
    #[error("there is no such topic or partition")]
    UnknownPartition,
    #[error("the session timeout is outside kafka.session_timeout_min_ms and kafka.session_timeout_max_ms")]
    InvalidSessionTimeout,
    /// The client must join again with this id.
    #[error("join again with the member id")]
    MemberIdRequired(String),
    #[error("the regular expression is invalid: {0}")]
    InvalidRegex(String),
    #[error("the metadata of an offset has more than 4096 bytes")]
    OffsetMetadataTooLarge,
}

impl From<Refusal> for GroupError {
    fn from(refusal: Refusal) -> Self {
        Self::Group(refusal)
    }
}

/// What the handlers of Kafka groups share.
pub struct KafkaGroups {
    node: Arc<LocalNode>,
    authorizer: Arc<Authorizer>,
    router: ShardRouter,
    pub regexes: RegexMatcher,
}

impl KafkaGroups {
    pub(crate) fn new(node: Arc<LocalNode>, authorizer: Arc<Authorizer>) -> Self {
        Self { router: ShardRouter::new(node.clone()), regexes: RegexMatcher::default(), node, authorizer }
    }

    /// The node that coordinates a group. Creates the shards if there are none. An invalid name has a coordinator too,
    /// which refuses it: clients would retry a failed lookup for ever.
    pub async fn find_coordinator(&self, context: &RequestContext, name: &str) -> Result<NodeId, Refusal> {
        self.authorizer.require(context, Access::DescribeGroup(name)).await?;
        self.router.find_leader(name).await
    }

    /// Authorizes a request for a group that this node must coordinate.
    async fn open<'a>(
        &'a self,
        context: &'a RequestContext,
        name: &str,
        access: fn(&str) -> Access<'_>,
    ) -> Result<LedGroup<'a>, Refusal> {
        self.authorizer.require(context, access(name)).await?;
        let name = validate::group_name(name)?;
        let shard = self.router.led_shard(&name)?;
        Ok(LedGroup { groups: self, context, shard, name, staging: None })
    }
}

/// A member id that starts with a client's own text, as Kafka's do.
fn new_member_id(prefix: &str) -> String {
    const PREFIX_BYTES_MAX: usize = 255;
    let hex = format!("{:032x}", rand::random::<u128>());
    let prefix = &prefix[..prefix.floor_char_boundary(PREFIX_BYTES_MAX)];
    format!("{prefix}-{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}
