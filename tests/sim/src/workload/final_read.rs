//! The final read: a new client reads every partition completely, so that the loss of any acknowledged record is
//! detected.

use busbar_checker::{Kind, Op};
use busbar_client::StartAt;

use super::{TOPIC, Workload, number_in};

/// Reads all partitions up to their end offsets at the time of the call.
///
/// # Errors
/// A partition cannot be read.
pub async fn read_all(workload: Workload) -> anyhow::Result<()> {
    let client = workload.client().await;
    let topic = client.admin().describe_topic(TOPIC).await?;
    let process = workload.next_process();
    for partition in 0..workload.load.partitions {
        let key = Workload::key(partition);
        let state = topic.partitions.iter().find(|state| state.partition == partition);
        let (start, end) = state.map_or((0, 0), |state| (state.log_start, state.high_watermark));
        workload.history.note(process, Kind::Ok, Op::Assign { keys: vec![(key.clone(), 0)], group: None });
        let mut consumer = client.consumer(TOPIC).partitions([partition]).from(StartAt::Earliest).build().await?;
        let mut read = Vec::new();
        while read.last().map_or(start, |(offset, _)| offset + 1) < end {
            let Some(record) = consumer.next().await? else { anyhow::bail!("{key} ends before {end}") };
            read.push((record.offset(), number_in(record.value())));
        }
        workload.history.note(process, Kind::Ok, Op::Poll { key: key.clone(), records: read, watermark: None });
        workload.history.note(process, Kind::Ok, Op::Final { key, offset: end });
    }
    Ok(())
}
