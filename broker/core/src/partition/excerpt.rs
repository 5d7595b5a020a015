//! Cuts a read down to the few records that a subscriber wants. A page of 100 records would otherwise bring a whole
//! batch of thousands over the network, and so would each further page.

use busbar_machine::partition::records::excerpt;
use busbar_proto::{
    Offset,
    batch::{self, BatchHeader},
    limits::BATCH_BYTES_MAX,
};
use bytes::Bytes;

use super::reader::Run;

/// A smaller batch costs less to send than to rewrite.
const THINNED_BYTES_MIN: usize = 4 << 10;
/// The search for the first wanted record runs on the runtime's thread, and would hold it for too long in a larger batch.
const THINNED_BYTES_MAX: usize = BATCH_BYTES_MAX as usize;

/// Drops from `runs` what is not needed for the first `limit` records from offset `from` on. If the runs certainly have
/// that many, returns the offset at which they now end.
pub(super) fn keep_first(runs: &mut Vec<Run>, from: Offset, limit: u32) -> Option<Offset> {
    let mut missing = limit;
    let last = runs.iter_mut().position(|run| {
        missing = keep_first_of(run, from, missing);
        missing == 0
    })?;
    runs.truncate(last + 1);
    Some(runs[last].next_offset)
}

/// Returns how many of the `missing` records the run may lack.
fn keep_first_of(run: &mut Run, from: Offset, mut missing: u32) -> u32 {
    let mut kept = Vec::new();
    for found in batch::split(run.batches.clone()) {
        // The client reports a batch that is malformed.
        let Ok((header, batch)) = found else { return missing };
        let (records, next_offset, batch) = thin(&header, batch, from, missing);
        kept.push(batch);
        missing = missing.saturating_sub(records);
        if missing == 0 {
            run.next_offset = next_offset;
            break;
        }
    }

    run.batches = match <[Bytes; 1]>::try_from(kept) {
        Ok([only]) => only,
        Err(several) => several.concat().into(),
    };
    missing
}

/// The batch to send, with the least number of its records from `from` on, and the offset after it.
fn thin(header: &BatchHeader, batch: Bytes, from: Offset, wanted: u32) -> (u32, Offset, Bytes) {
    let has_unwanted = header.base_offset < from || header.record_count > wanted;
    if has_unwanted
        && (THINNED_BYTES_MIN..=THINNED_BYTES_MAX).contains(&batch.len())
        && let Some((thinned, batch)) = excerpt(header, &batch, from, wanted)
    {
        return (thinned.record_count, thinned.next_offset(), batch);
    }

    let below = u32::try_from(from.distance_from(header.base_offset)).unwrap_or(u32::MAX);
    (header.record_count.saturating_sub(below), header.next_offset(), batch)
}

#[cfg(test)]
mod tests {
    use busbar_machine::partition::records::OpenBatch;
    use busbar_proto::batch::{BatchBuilder, BatchOptions, Compression, NO_HEADERS, ProducerState};
    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// A batch with an offset for each of `kept`, and a record for each that is true.
    fn stored(base: Offset, compression: Compression, value_bytes: usize, kept: &[bool]) -> Bytes {
        let mut builder = BatchBuilder::new(BatchOptions { compression, ..BatchOptions::default() });
        for number in 0..kept.len() {
            builder.push(number as i64, None, Some(&vec![number as u8; value_bytes]), NO_HEADERS).unwrap();
        }
        let mut batch = builder.build(ProducerState::NONE).to_vec();
        batch::stamp(&mut batch, base, 1);
        let open = OpenBatch::new(batch.into(), THINNED_BYTES_MAX).unwrap();
        open.thinned(|record| kept[record.offset.distance_from(base) as usize]).unwrap()
    }

    fn records_from(runs: &[Run], from: Offset) -> Vec<batch::RecordView> {
        let batches = runs.iter().flat_map(|run| batch::split(run.batches.clone())).map(|found| found.unwrap().1);
        let verified = batches.inspect(|batch| assert!(batch::verify_stored(batch).is_ok()));
        let records = verified.flat_map(|batch| batch::records(batch).unwrap()).map(Result::unwrap);
        records.filter(|record| record.offset >= from).collect()
    }

    #[test]
    fn one_record_of_a_long_batch_comes_alone() {
        let batches = stored(Offset::ZERO, Compression::None, 100, &[true; 200]);
        let mut runs = vec![Run { first_offset: Offset::ZERO, next_offset: Offset::new(200), batches }];
        assert_eq!(keep_first(&mut runs, Offset::new(70), 1), Some(Offset::new(71)));
        let offsets = Vec::from_iter(records_from(&runs, Offset::ZERO).iter().map(|record| record.offset.get()));
        assert_eq!(offsets, [70]);
    }

    proptest! {
        #[test]
        fn no_record_before_the_end_is_left_out(
            shapes in vec((any::<bool>(), 0..600_usize, vec(prop::bool::weighted(0.8), 1..40)), 1..5),
            skipped in any::<prop::sample::Index>(),
            limit in 1..60_u32,
        ) {
            let from = Offset::new(skipped.index(shapes[0].2.len()) as u64);
            let mut next_offset = Offset::ZERO;
            let mut runs = Vec::new();
            for pair in shapes.chunks(2) {
                let first_offset = next_offset;
                let mut batches = Vec::new();
                for (is_compressed, value_bytes, kept) in pair {
                    let compression = if *is_compressed { Compression::Lz4 } else { Compression::None };
                    let kept = if kept.contains(&true) { kept.clone() } else { vec![true; kept.len()] };
                    batches.extend_from_slice(&stored(next_offset, compression, *value_bytes, &kept));
                    next_offset = next_offset.advance(kept.len() as u64);
                }
                runs.push(Run { first_offset, next_offset, batches: batches.into() });
            }

            let mut want = records_from(&runs, from);
            let end = keep_first(&mut runs, from, limit);
            want.retain(|record| end.is_none_or(|end| record.offset < end));
            prop_assert!(end.is_none() || want.len() >= limit as usize);
            prop_assert_eq!(records_from(&runs, from), want);

            // The client refuses a batch that does not continue the one before.
            let mut expected = Offset::ZERO;
            for (header, _) in runs.iter().flat_map(|run| batch::split(run.batches.clone())).flatten() {
                prop_assert_eq!(header.base_offset, expected);
                expected = header.next_offset();
            }
            prop_assert_eq!(expected, end.unwrap_or(next_offset));
        }
    }
}
