//! The delivery rules in which `busbar push` differs from an application's own consumer, and partition order.
//!
//! Push forwards each record to an HTTP service. So no record can crash the member, and push itself decides whether a
//! failure is the record's fault: only if the service accepts other records meanwhile.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rules {
    /// Neither an open breaker nor an outage keeps a nack from counting, because the caller has ruled out an outage.
    pub(super) counts_every_nack: bool,
    /// An expired lease counts. Push's requests have their own timeout, so there an expiry says nothing of the record.
    /// Turning this off takes effect only with a breaker, which push always has.
    pub(super) counts_expired_leases: bool,
    /// A record that is dropped unsettled is released instead of nacked, so that the delivery does not count.
    pub(super) releases_dropped_records: bool,
    /// The records that a crashed owner may have held are suspected of causing the crash.
    pub(super) suspects_records_after_crash: bool,
    /// A nack that counts costs no retry budget, unless a policy sets the budget. The limit on deliveries already bounds
    /// such nacks. If the budget delayed them too, bad records would fill the window.
    pub(super) refunds_counted_nacks: bool,
    /// A breaker that opens sends the first probe without a pause, unless a policy sets the breaker. Retries of a few
    /// bad records may have opened the breaker, and a probe takes another record.
    pub(super) probes_at_once: bool,
    /// A full window reads on to find a record for a probe, because no bad record is given up until another succeeds.
    pub(super) probes_beyond_window: bool,
    /// A queue's worker keeps the builder's `lease`, which push uses as the timeout of its requests.
    pub(super) keeps_lease_in_queue: bool,
    /// A queue's worker runs its own breaker. Otherwise only the partitions' leaders run one.
    pub(super) keeps_breaker_in_queue: bool,
    /// A partition's next record is read only when all earlier ones are done. A fault policy injects no duplicates,
    /// which would run beside later records.
    pub(super) keeps_partition_order: bool,
}

impl Rules {
    /// For an application that handles records in the member's process.
    pub(super) const IN_PROCESS: Self = Self {
        counts_every_nack: false,
        counts_expired_leases: true,
        releases_dropped_records: false,
        suspects_records_after_crash: true,
        refunds_counted_nacks: false,
        probes_at_once: false,
        probes_beyond_window: false,
        keeps_lease_in_queue: false,
        keeps_breaker_in_queue: false,
        keeps_partition_order: false,
    };

    /// For `busbar push`.
    pub(super) const PUSH: Self = Self {
        counts_every_nack: true,
        counts_expired_leases: false,
        releases_dropped_records: true,
        suspects_records_after_crash: false,
        refunds_counted_nacks: true,
        probes_at_once: true,
        probes_beyond_window: true,
        keeps_lease_in_queue: true,
        keeps_breaker_in_queue: true,
        keeps_partition_order: false,
    };
}
