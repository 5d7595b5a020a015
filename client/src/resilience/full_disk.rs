//! Whether a client waits for space on a full disk.
//!
//! An application's client does, until its timeouts. The HTTP gateway's does not: its caller can't see the retries, and
//! would learn only that time has run out.

use busbar_proto::{ErrorCode, Reason, Refusal};

/// A leader whose own disk is full hands the partition to a node with space within about three seconds. A refusal asks
/// for a pause of one second, so these attempts outlast the transfer.
const ATTEMPTS_FOR_TRANSFER: u32 = 5;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FullDisk {
    #[default]
    Wait,
    Report,
}

impl FullDisk {
    /// Whether `refusal` is of a full disk, and is to be reported instead of waited out.
    pub(crate) fn reports(self, refusal: &Refusal) -> bool {
        self == Self::Report && refusal.reason == Reason::DiskFull
    }

    /// Whether `refusal`, which the last of `attempts` has met, ends the retries.
    pub(crate) fn gives_up(self, refusal: &Refusal, attempts: u32) -> bool {
        let has_no_other_leader =
            matches!(refusal.error_code(), Some(ErrorCode::QuorumDiskFull | ErrorCode::TopicFull));
        self.reports(refusal) && (has_no_other_leader || attempts >= ATTEMPTS_FOR_TRANSFER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_waits_only_for_a_transfer_of_leadership() {
        let own = Refusal::new(Reason::DiskFull, "full");
        let of_quorum = ErrorCode::QuorumDiskFull.refusal("full");
        let of_topic = ErrorCode::TopicFull.refusal("full");
        let other = Refusal::new(Reason::Overloaded, "busy");
        for (rule, refusal, attempts, want) in [
            (FullDisk::Report, &of_quorum, 1, true),
            (FullDisk::Report, &of_topic, 1, true),
            (FullDisk::Report, &own, 1, false),
            (FullDisk::Report, &own, ATTEMPTS_FOR_TRANSFER, true),
            (FullDisk::Report, &other, 100, false),
            (FullDisk::Wait, &of_quorum, 100, false),
        ] {
            assert_eq!(rule.gives_up(refusal, attempts), want, "{rule:?}, {refusal}, {attempts}");
        }
    }
}
