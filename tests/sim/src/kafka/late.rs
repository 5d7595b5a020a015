//! Chooses requests that arrive after their client has given up on them, as behind a stalled proxy.

use std::time::Duration;

use busbar_kafka::Request;

use crate::rng::SimRng;

/// The delay of a late request: it comes before its retry, or during one of the next transactions.
pub(super) fn draw_delay(rng: &mut SimRng, request: &Request, version: i16) -> Option<Duration> {
    let percent = match request {
        Request::EndTxn(_) => 25,
        Request::Produce(_) | Request::AddPartitionsToTxn(_) | Request::AddOffsetsToTxn(_) => 5,
        // No broker can tell the others from those of the next transaction, or of the next instance.
        Request::TxnOffsetCommit(_) if version >= 5 => 30,
        Request::InitProducerId(init) if init.producer_id >= 0 => 25,
        _ => 0,
    };
    let longest = *rng.pick(&[100, 700, 700, 1_500]);
    rng.percent(percent).then(|| rng.ms(0..longest))
}
