//! The eviction of a group's member, and the bans that keep it out.

use std::{fmt, time::Duration};

use busbar_client::{Admin, ClientError};
use busbar_proto::{ops, time::time_text};
use serde::Serialize;
use utoipa::ToSchema;

use crate::some_unless_empty;

/// Who is kept out of a group: each process of a name, or one process.
#[derive(Debug, Serialize, ToSchema)]
pub struct GroupBan {
    #[schema(required)]
    pub name: Option<String>,
    /// The id that the process has chosen.
    #[schema(required)]
    pub process: Option<String>,
    pub until_ms: i64,
}

impl GroupBan {
    pub(crate) fn new(wire: ops::GroupBan) -> Self {
        Self {
            name: wire.is_name.then(|| wire.subject.clone()),
            process: (!wire.is_name).then_some(wire.subject),
            until_ms: wire.until_ms,
        }
    }
}

impl fmt::Display for GroupBan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "evicted until {}: ", time_text(self.until_ms))?;
        match &self.name {
            Some(name) => write!(f, "each process named {name}"),
            None => write!(f, "process {}", self.process.as_deref().unwrap_or_default()),
        }
    }
}

/// The result of an eviction.
#[derive(Debug, Serialize, ToSchema)]
pub struct Eviction {
    pub group: String,
    /// The ids of the evicted members.
    pub members: Vec<String>,
    /// The name under which no process may join; null if only the running process is kept out.
    #[schema(required)]
    pub banned_name: Option<String>,
    pub until_ms: i64,
    /// Whether the eviction is only planned.
    pub dry_run: bool,
    /// Whom else the ban hits, and what it does not prevent, for people.
    pub warnings: Vec<String>,
}

impl Eviction {
    /// Evicts the member with this id or name, or only plans that.
    ///
    /// # Errors
    /// The errors of [`Admin::evict_member`].
    pub async fn run(
        admin: &Admin,
        group: &str,
        member: &str,
        duration: Duration,
        dry_run: bool,
    ) -> Result<Self, ClientError> {
        let mut request = ops::EvictMemberRequest::default();
        request.group = group.to_owned();
        request.member = member.to_owned();
        request.duration_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        request.dry_run = dry_run;
        let response = admin.evict_member(request).await?;

        Ok(Self {
            group: group.to_owned(),
            warnings: warnings(&response),
            members: response.members,
            banned_name: some_unless_empty(response.banned_name),
            until_ms: response.until_ms,
            dry_run,
        })
    }
}

fn warnings(response: &ops::EvictMemberResponse) -> Vec<String> {
    let ops::EvictMemberResponse { members, banned_name, unreleased_partitions, .. } = response;
    let reach = if banned_name.is_empty() && response.is_queue {
        "only this process is kept out, and it returns if it is restarted; to prevent that, evict its name".to_owned()
    } else if banned_name.is_empty() {
        "the member has no name, so only this process is kept out, and it returns if it is restarted".to_owned()
    } else if members.len() > 1 {
        format!("the ban hits all {} workers named {banned_name}, and each new process of that name", members.len())
    } else {
        format!("the ban also hits each new process named {banned_name}, such as a restart or a replacement")
    };

    let mut warnings = vec![reach];
    if response.remaining == 0 {
        warnings.push("no other member is listed, so the records may wait until one joins".to_owned());
    }
    if response.keeps_leases {
        warnings.push("the queue has key order, so the worker keeps its records until their leases end".to_owned());
    }
    if *unreleased_partitions > 0 {
        warnings.push(format!(
            "in {unreleased_partitions} of the member's partitions the eviction counts as a crash, so the records in \
             flight may use up a delivery; the coordinator's log has the cause"
        ));
    }
    warnings
}

/// The result of letting a group's evicted members return.
#[derive(Debug, Serialize, ToSchema)]
pub struct LiftedEvictions {
    pub group: String,
    /// False if no member was kept out.
    pub lifted: bool,
}
