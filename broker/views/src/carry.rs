//! What resets and copies share when they give one group's progress to another: its text in a saved description, and
//! the guard against the records that the other group would repeat or never get.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use busbar_client::{
    Admin, ClientError, ErrorCode,
    internal::{self, Carried},
};
use busbar_proto::{
    Offset, Refusal, limits,
    v1::{self, describe_group_response::Partition},
};

use crate::text::{count, printable};

/// In a text, stands for a state that the description has left out.
const UNKNOWN_STATE: &str = "?";

/// A partition's progress in a description; `None` if only its offset is known.
pub(crate) fn of_description(partition: &Partition) -> Option<Carried> {
    Carried::described(partition).ok().filter(|_| !partition.is_state_left_out)
}

/// A partition's progress as its described offset. Unless that says it all, a commit follows: `:OFFSET:BASE64`.
pub(crate) fn text(partition: &Partition) -> Option<String> {
    let offset = partition.committed.as_ref()?.offset;
    let carried = of_description(partition).map(Carried::without_identities);
    // The text names the described offset, so that a reset notices when someone has edited that.
    Some(match carried.and_then(|carried| carried.commit(usize::MAX)) {
        None => format!("{offset}:{UNKNOWN_STATE}"),
        Some(committed) if committed.offset == offset && committed.state.is_empty() => offset.to_string(),
        Some(committed) => format!("{offset}:{}:{}", committed.offset, STANDARD.encode(&committed.state)),
    })
}

/// Reads a [`text`]: the described offset, and the progress unless that is unknown. Returns `None` for any other text.
pub(crate) fn parse(text: &str) -> Option<(u64, Option<Carried>)> {
    let mut parts = text.split(':');
    let described: u64 = parts.next()?.parse().ok()?;
    let (offset, state) = match (parts.next(), parts.next(), parts.next()) {
        (None, ..) => (described, Vec::new()),
        (Some(UNKNOWN_STATE), None, _) => return Some((described, None)),
        (Some(offset), Some(state), None) if state.len() <= 2 * limits::QUEUE_STATE_BYTES_MAX => {
            (offset.parse().ok()?, STANDARD.decode(state).ok()?)
        }
        _ => return None,
    };
    Some((described, Some(Carried::of(Offset::new(offset), &state).ok()?)))
}

/// What a group can store beside an offset.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Capacity {
    /// Also a group that does not exist yet.
    #[default]
    Group,
    Queue,
    Kafka,
}

impl Capacity {
    pub(crate) fn of(group: &v1::DescribeGroupResponse) -> Self {
        if !group.can_rewind {
            Self::Kafka
        } else if group.is_queue {
            Self::Queue
        } else {
            Self::Group
        }
    }

    /// The state to store beside the progress's offset; `None` if the group can't hold it.
    pub(crate) fn state_of(self, carried: &Carried) -> Option<bytes::Bytes> {
        let bytes_max = match self {
            Self::Group => limits::COMMIT_STATE_BYTES_MAX,
            Self::Queue => limits::QUEUE_STATE_BYTES_MAX,
            Self::Kafka => 0,
        };
        carried.commit(bytes_max).map(|committed| committed.state)
    }

    /// The loss if the group gets only the offsets of a progress that has finished `records` beyond them.
    pub(crate) fn loss(self, group: &str, records: u64) -> String {
        let cause = match self {
            Self::Kafka => "a Kafka group stores only offsets",
            Self::Group | Self::Queue => "the progress has more gaps than a group can store",
        };
        repeats(cause, group, records)
    }
}

/// The loss of a `group` that gets finished records again.
pub(crate) fn repeats(cause: &str, group: &str, records: u64) -> String {
    format!("{cause}, so group {} would get up to {} again", printable(group), count(records, "finished record"))
}

/// The loss of a `group` whose source's progress is known only by its offsets.
pub(crate) fn unknown_progress(group: &str) -> String {
    format!(
        "the source's progress is too large to be read, so group {} may get finished records again",
        printable(group)
    )
}

/// Refuses a change that has `losses`, in the words of the brokers' guard.
pub(crate) fn refuse(losses: &[String]) -> Result<(), ClientError> {
    if losses.is_empty() {
        return Ok(());
    }
    // The command shows what follows ", because " in its question.
    let refusal: Refusal = ErrorCode::WouldLoseData.refusal(format_args!(
        "the change needs --allow-data-loss, or allow_data_loss in a program, because {}",
        losses.join("; ")
    ));
    Err(refusal.into())
}

/// Resets a group. If the cluster can't store the request's states and that loss `is_allowed`, only the offsets are set.
pub(crate) async fn store(
    admin: &Admin,
    mut request: v1::ResetGroupRequest,
    is_allowed: bool,
) -> Result<(), ClientError> {
    if request.states.iter().all(bytes::Bytes::is_empty) {
        request.states.clear();
    }
    match internal::apply_reset(admin, request.clone()).await {
        Err(ClientError::Refused(refusal)) if is_allowed && refusal.error_code() == Some(ErrorCode::WouldLoseData) => {
            internal::apply_reset(admin, v1::ResetGroupRequest { states: Vec::new(), ..request }).await
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition(state: &'static [u8]) -> Partition {
        let committed = v1::Committed { offset: 7, state: state.into(), record_time_ms: 0 };
        Partition { committed: Some(committed), ..Partition::default() }
    }

    /// Version 1, in which the 50 records after the one at the offset are finished.
    const FIFTY_FINISHED: &[u8] = &[1, 0, 1, 1, 50, 0];

    #[test]
    fn a_saved_progress_keeps_its_text() {
        for (partition, want) in [
            (partition(&[]), "7"),
            (partition(FIFTY_FINISHED), "7:7:AQABATIA"),
            (Partition { is_state_left_out: true, ..partition(&[]) }, "7:?"),
        ] {
            assert_eq!(text(&partition).as_deref(), Some(want));
            assert_eq!(parse(want), Some((7, of_description(&partition))));
        }
        for invalid in ["", "x", "7:", "7:7", "7:7:!", "7:7:Yw==", "7:7:AQABATIA:"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_kafka_group_holds_only_a_plain_offset() {
        let [plain, with_gap] = [&[][..], FIFTY_FINISHED].map(|state| of_description(&partition(state)).unwrap());
        assert_eq!(Capacity::Kafka.state_of(&plain), Some(bytes::Bytes::new()));
        assert_eq!(Capacity::Kafka.state_of(&with_gap), None);
        assert_eq!(Capacity::Group.state_of(&with_gap).as_deref(), Some(FIFTY_FINISHED));
    }
}
