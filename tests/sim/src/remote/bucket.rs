//! The simulated object store. A write takes effect at its own time, whatever has become of its caller. Listings come in
//! a random order, and in pages of random lengths.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use busbar_env::{
    Bucket, BucketError, Buckets,
    bucket::{LIST_NAMES_MAX, Listed, MemoryBucket, Page, Request},
};
use bytes::Bytes;
use futures::FutureExt as _;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::sleep;

use super::{Audit, RemoteLoad};
use crate::{history::History, net::MachineId, os, rng::SimRng, trace::Trace};

/// The share of requests that a fault hits, unless it is an outage.
const HIT_PERCENT: u64 = 40;
/// When a late write takes effect. By then its group may have another leader, which has swept.
const LATE_MS: Range<u64> = 500..20_000;
/// The latency of a slow request, each way.
const SLOW_MS: Range<u64> = 50..1_000;
/// The share of pages that end before their listing does.
const SHORT_PAGE_PERCENT: u64 = 20;

/// What goes wrong with the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketFault {
    /// All requests fail, or those of one machine.
    Outage(Option<MachineId>),
    /// Requests are slow.
    Slow,
    /// Requests get no response. Half of the writes take effect.
    Hang,
    /// Requests fail, although writes have taken effect.
    LostResponses,
    /// Writes fail, and take effect much later.
    LateWrites,
    /// A deletion fails after some of its objects.
    PartialDeletes,
}

impl BucketFault {
    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Outage(None) => "bucket outage",
            Self::Outage(Some(_)) => "bucket outage for a node",
            Self::Slow => "slow bucket",
            Self::Hang => "hanging requests",
            Self::LostResponses => "lost responses",
            Self::LateWrites => "late writes",
            Self::PartialDeletes => "partial deletes",
        }
    }
}

/// A shared handle to the bucket of a run.
#[derive(Clone)]
pub struct SimBucket {
    objects: Arc<MemoryBucket>,
    state: Arc<Mutex<State>>,
}

struct State {
    rng: SimRng,
    trace: Trace,
    latency_ms: Range<u64>,
    /// Each with its end.
    faults: Vec<(BucketFault, Duration)>,
    /// The writes in flight, by the time of their effect.
    writes: BTreeMap<Duration, Vec<Write>>,
    audit: Audit,
}

/// A path, and its new content unless it is deleted.
type Write = (String, Option<Bytes>);

/// What happens to one request.
struct Fate {
    fault: Option<BucketFault>,
    arrival: Duration,
    response: Duration,
}

impl SimBucket {
    /// An empty bucket, whose records become reads in `history`.
    pub fn new(load: RemoteLoad, rng: SimRng, trace: Trace, history: History) -> Self {
        let latency_ms = 1..load.latency_ms;
        let audit = Audit::new(history);
        let state = State { rng, trace, latency_ms, faults: Vec::new(), writes: BTreeMap::new(), audit };
        Self { objects: Arc::default(), state: Arc::new(Mutex::new(state)) }
    }

    /// The bucket as one machine reaches it.
    pub fn access(&self, machine_id: MachineId) -> Arc<dyn Buckets> {
        Arc::new(Access { bucket: self.clone(), machine_id })
    }

    /// Starts a fault.
    pub fn disturb(&self, fault: BucketFault, lasts: Duration) {
        self.state.lock().faults.push((fault, os::elapsed() + lasts));
    }

    /// Ends all faults. Late writes still arrive.
    pub fn heal(&self) {
        self.state.lock().faults.clear();
    }

    /// What is known of its content.
    pub fn audit(&self) -> MappedMutexGuard<'_, Audit> {
        MutexGuard::map(self.state.lock(), |state| &mut state.audit)
    }

    /// Whether a write will take effect later than a healthy one would.
    pub fn has_late_writes(&self) -> bool {
        let state = self.state.lock();
        let healthy = os::elapsed() + Duration::from_millis(state.latency_ms.end);
        state.writes.last_key_value().is_some_and(|(at, _)| *at > healthy)
    }

    /// The objects, for a mishap that no audit watches.
    pub fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.objects.objects.lock()
    }

    /// Whether it has an object of any topic.
    pub fn has_topics(&self) -> bool {
        self.objects.objects.lock().keys().any(|path| path.contains("/topics/"))
    }

    /// Deletes the directory of the cluster that was restored.
    pub fn delete_source(&self) {
        let source = self.audit().source.clone().unwrap_or_default();
        self.objects.objects.lock().retain(|path, _| !path.starts_with(&source));
    }

    /// Makes the writes that are due, and audits each.
    pub fn apply_due(&self) {
        let state = &mut *self.state.lock();
        let mut objects = self.objects.objects.lock();
        while let Some(due) = state.writes.first_entry().filter(|first| *first.key() <= os::elapsed()) {
            for (path, content) in due.remove() {
                state.trace.note(&[7, content.as_ref().map_or(0, |content| content.len() as u64)]);
                state.audit.written(&path, content.clone());
                match content {
                    Some(content) => objects.insert(path, content),
                    None => objects.remove(&path),
                };
            }
        }
    }
}

impl State {
    /// Draws the fate of a request, and schedules its writes.
    fn receive(&mut self, from: MachineId, mut writes: Vec<Write>) -> Fate {
        let now = os::elapsed();
        let rng = &mut self.rng;
        self.faults.retain(|(_, end)| *end > now);
        let fault = self.faults.iter().map(|(fault, _)| *fault).find(|fault| match fault {
            BucketFault::Outage(victim) => victim.is_none_or(|victim| victim == from),
            BucketFault::LateWrites => !writes.is_empty() && rng.percent(HIT_PERCENT),
            BucketFault::PartialDeletes => writes.iter().any(|(_, content)| content.is_none()),
            BucketFault::Slow | BucketFault::Hang | BucketFault::LostResponses => rng.percent(HIT_PERCENT),
        });
        let latency_ms = if fault == Some(BucketFault::Slow) { SLOW_MS } else { self.latency_ms.clone() };
        let fate = Fate { fault, arrival: rng.ms(latency_ms.clone()), response: rng.ms(latency_ms) };
        match fault {
            Some(BucketFault::Outage(_)) => writes.clear(),
            Some(BucketFault::Hang | BucketFault::PartialDeletes) => writes.retain(|_| rng.percent(50)),
            _ => {}
        }
        let delay = if fault == Some(BucketFault::LateWrites) { rng.ms(LATE_MS) } else { fate.arrival };
        if !writes.is_empty() {
            self.writes.entry(now + delay).or_default().extend(writes);
        }
        self.audit.count(if fault.is_some() { "disturbed-requests" } else { "requests" });
        fate
    }
}

/// One machine's connection to the bucket.
#[derive(Clone)]
struct Access {
    bucket: SimBucket,
    machine_id: MachineId,
}

impl Access {
    /// `read` runs when the request arrives.
    fn request<'a, T: Send + 'a>(
        &'a self,
        writes: Vec<Write>,
        read: impl FnOnce(&'a MemoryBucket) -> Request<'a, T> + Send + 'a,
    ) -> Request<'a, T> {
        Box::pin(async move {
            let fate = self.bucket.state.lock().receive(self.machine_id, writes);
            sleep(fate.arrival).await;
            self.bucket.apply_due();
            let result = read(&self.bucket.objects).await;
            sleep(fate.response).await;
            match fate.fault {
                None | Some(BucketFault::Slow) => result,
                Some(BucketFault::Hang) => std::future::pending().await,
                Some(fault) => Err(BucketError::Unavailable(fault.name().to_owned())),
            }
        })
    }

    fn shuffled<T>(&self, mut items: Vec<T>) -> Vec<T> {
        let rng = &mut self.bucket.state.lock().rng;
        items.sort_by_cached_key(|_| rng.draw());
        items
    }

    /// The first page of `objects`. Each later page is another request, which faults can hit.
    fn paged(&self, mut objects: Vec<Listed>) -> Page {
        let mut state = self.bucket.state.lock();
        let mut length = objects.len().min(LIST_NAMES_MAX);
        if length > 0 && state.rng.percent(SHORT_PAGE_PERCENT) {
            length = state.rng.within(0..length as u64) as usize;
            state.audit.count("short-pages");
        }

        let rest = objects.split_off(length);
        if rest.is_empty() {
            return Page { objects, next: None };
        }
        let access = self.clone();
        let next = async move {
            access.request(Vec::new(), |_| std::future::ready(Ok(())).boxed()).await?;
            Ok(access.paged(rest))
        };
        Page { objects, next: Some(next.boxed()) }
    }

    fn write(&self, writes: Vec<Write>) -> Request<'_, ()> {
        self.request(writes, |_| std::future::ready(Ok(())).boxed())
    }
}

impl Buckets for Access {
    fn open(&self, _url: &str) -> Result<Arc<dyn Bucket>, BucketError> {
        Ok(Arc::new(self.clone()))
    }
}

impl Bucket for Access {
    fn put<'a>(&'a self, path: &'a str, chunks: Vec<Bytes>) -> Request<'a, ()> {
        self.write(vec![(path.to_owned(), Some(chunks.concat().into()))])
    }

    fn get<'a>(&'a self, path: &'a str, bytes_max: u64) -> Request<'a, Bytes> {
        self.request(Vec::new(), move |objects| objects.get(path, bytes_max))
    }

    fn get_range<'a>(&'a self, path: &'a str, range: Range<u64>) -> Request<'a, Bytes> {
        self.request(Vec::new(), move |objects| objects.get_range(path, range))
    }

    fn list<'a>(&'a self, dir: &'a str, after: Option<&'a str>) -> Request<'a, Page> {
        Box::pin(async move {
            let first = self.request(Vec::new(), move |objects| objects.list(dir, after)).await?;
            let objects = first.collect_sorted().await?;
            Ok(self.paged(self.shuffled(objects)))
        })
    }

    fn list_dirs<'a>(&'a self, dir: &'a str) -> Request<'a, Vec<String>> {
        Box::pin(async move {
            let names = self.request(Vec::new(), move |objects| objects.list_dirs(dir)).await?;
            Ok(self.shuffled(names))
        })
    }

    fn delete(&self, paths: Vec<String>) -> Request<'_, ()> {
        self.write(paths.into_iter().map(|path| (path, None)).collect())
    }
}
