//! Consumers that read continuously and record what they receive. When one fails, a new one resumes at its position.

use std::{collections::BTreeMap, sync::Arc};

use busbar_checker::{Key, Kind, Op};

use super::{Stop, retry_until};
use crate::{
    recorder::Recorder,
    target::{Clients, Read, Reader},
};

/// Runs one consumer after another until `stop`.
pub(crate) async fn run<C: Clients>(
    clients: C,
    recorder: Arc<Recorder>,
    number: usize,
    mut stop: Stop,
) -> anyhow::Result<()> {
    let mut positions = BTreeMap::new();
    while let Some(mut reader) = retry_until(&mut stop, || clients.reader(&positions, number)).await {
        let process = recorder.process();
        loop {
            let read = tokio::select! {
                biased;
                () = stop.signalled() => return Ok(()),
                read = reader.next() => read,
            };
            let Ok(read) = read else { break };
            record(&recorder, process, &read, &mut positions);
        }
    }
    Ok(())
}

/// Records one poll for each run of records from the same partition, and advances `positions`.
pub(crate) fn record(recorder: &Recorder, process: u32, read: &[Read], positions: &mut BTreeMap<u32, u64>) {
    for run in read.chunk_by(|a, b| a.partition == b.partition) {
        let records = run.iter().map(|read| (read.offset, read.value)).collect();
        let key = Key::new("chaos", run[0].partition);
        recorder.record(process, Kind::Ok, Op::Poll { key, records, watermark: None });
        let next = run.iter().map(|read| read.offset + 1).max().unwrap_or(0);
        positions.insert(run[0].partition, next);
    }
}
