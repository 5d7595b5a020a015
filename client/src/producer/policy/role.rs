//! What a producer is used for. Some uses are exempt from policies that would break their guarantees.

/// The use of a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// An application's records or requests, in its own topic or in the target of a split.
    Application,
    /// A named producer's records, which are never split. The name's fencing and its last stored record concern one
    /// topic.
    Named,
    /// The records of transactions. A shadow would expose those that are aborted.
    Transactional,
    /// The rows of an outbox.
    Relay,
    /// Replayed dead letters, a shadow follower's copies, and the journals of both.
    Replay,
    /// Dead letters and replies, which their readers expect in one particular topic.
    Addressed,
    /// The copies for a shadow topic.
    Shadow,
}

impl Role {
    /// Whether an oversized record is compressed to fit. Replays and dead letters copy records, which may have fitted
    /// their own topic only because they were compressed.
    pub(crate) fn compresses_to_fit(self) -> bool {
        matches!(self, Self::Replay | Self::Addressed)
    }

    /// Whether the caller is the record's first publisher, who can correct its times.
    pub(crate) fn refuses_undeliverable(self) -> bool {
        matches!(self, Self::Application | Self::Named | Self::Transactional)
    }

    pub(crate) fn allows_split(self) -> bool {
        self == Self::Application
    }

    /// Whether the records are the topic's own traffic, so that a split either moves or counts those that it selects.
    pub(crate) fn is_seen_by_split(self) -> bool {
        matches!(self, Self::Application | Self::Named | Self::Transactional | Self::Relay)
    }

    /// Whether a policy may copy the records to a shadow topic. A replayed record was copied when it was first
    /// published.
    pub(crate) fn allows_shadow(self) -> bool {
        matches!(self, Self::Application | Self::Named | Self::Relay)
    }

    /// Whether a policy may inject duplicates. All roles but `Application` promise to store a record once, or are not
    /// the topic's own traffic.
    pub(crate) fn allows_duplicates(self) -> bool {
        self == Self::Application
    }

    /// Whether `send` waits for rate limits. Relays and replays buffer one batch for each partition and then flush. If
    /// they waited meanwhile, the batch could expire, and the records after it would hide the gap. The brokers still
    /// enforce the limits.
    pub(crate) fn allows_pacing(self) -> bool {
        !matches!(self, Self::Relay | Self::Replay)
    }

    /// Whether a policy may set the delivery timeout. Relays and replays stop at the first record that fails, so a
    /// short timeout would end them.
    pub(crate) fn allows_timeouts(self) -> bool {
        !matches!(self, Self::Relay | Self::Replay)
    }
}
