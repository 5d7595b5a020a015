//! Derives a node's memory budgets from `limits.memory_bytes`.
//!
//! Each budget has its full size from [`FULL`] on, and shrinks in proportion below that, down to a floor at which the
//! largest request still passes. The budgets add up to more than the memory, because no load fills all of them at once.
//! `benches/memory.sh` measures the result.
//!
//! Only the page cache grows beyond [`FULL`]. Its pages are clean, so the kernel reclaims them before it kills a process.

use std::fmt;

use busbar_proto::limits;

use super::{ByteSize, Config, ConfigError, Key};

const MEMORY_KEY: &str = "limits.memory_bytes";
const PAGE_CACHE_KEY: &str = "log.page_cache_bytes";
/// The least memory with which a node stores and serves a batch of the largest size.
const MINIMUM: ByteSize = ByteSize::mib(256);
/// The memory from which every budget has its full size.
const FULL: ByteSize = ByteSize::mib(2048);
/// The node's share of a cgroup's limit. The rest is for sockets, dirty pages and what the allocator has yet to return.
const CGROUP_PERCENT: u64 = 75;
/// The memory that is planned for one replica. An idle replica takes under 100 KiB, and the rest allows for its log and
/// its producers. Replicas get a third of the memory, or all memory above [`FULL`] if that is more.
const REPLICA: ByteSize = ByteSize::new(256 << 10);
/// The memory for each blocking thread, and Tokio's default for their number. A read of the log takes 4 MiB or more,
/// and at a start all Raft groups read at once.
const BLOCKING_THREAD: ByteSize = ByteSize::mib(24);
const BLOCKING_THREADS_MAX: u64 = 512;

/// The memory that a process finds, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SystemMemory {
    /// The limit of its cgroup, if there is one.
    pub cgroup_limit: Option<u64>,
    /// All of the machine's memory, if that is known.
    pub machine: Option<u64>,
}

/// Where `limits.memory_bytes` came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemorySource {
    /// Nothing limits the node.
    Unlimited,
    /// The configuration sets the key.
    Configured,
    /// A share of this limit of the node's cgroup.
    Cgroup(ByteSize),
    /// The minimum, because the share of this limit is less.
    SmallCgroup(ByteSize),
}

impl fmt::Display for MemorySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unlimited => write!(f, "the cgroup has no memory limit"),
            Self::Configured => write!(f, "set in the configuration"),
            Self::Cgroup(limit) => write!(f, "{CGROUP_PERCENT} % of the cgroup's limit of {limit}"),
            Self::SmallCgroup(limit) => write!(
                f,
                "the minimum; the cgroup's limit of {limit} is too small, and the kernel may kill the node under load: \
                 raise it to at least {}",
                ByteSize::mib((MINIMUM.get() >> 20).saturating_mul(100).div_ceil(CGROUP_PERCENT))
            ),
        }
    }
}

/// The budgets that have no key of their own. Sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budgets {
    /// The HTTP/2 windows of all client connections.
    pub windows: usize,
    /// Entries queued for the journal.
    pub journal_queue: usize,
    /// Entries in flight to one peer. `usize::MAX` leaves only each Raft group's own window.
    pub peer_window: usize,
    /// Publishes that wait for a rate limit.
    pub throttled: usize,
    /// Publishes that wait for a transaction's coordinator.
    pub unverified: usize,
    /// Batches that are decompressed, for any purpose.
    pub opened: usize,
    /// The gateway's responses, and its decompressed batches; once for reads and once for the rest.
    pub http_responses: usize,
    /// The large batches that the gateway has fetched; once for reads and once for pulls.
    pub http_batches: usize,
    /// Objects that are being built or uploaded.
    pub uploads: usize,
    /// The largest request of a Kafka client.
    pub kafka_request: usize,
    /// Threads for blocking work, such as reads from the disk.
    pub blocking_threads: usize,
}

impl fmt::Display for Budgets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = [
            ("HTTP/2 windows", self.windows),
            ("journal queue", self.journal_queue),
            ("in flight to a peer", self.peer_window),
            ("waiting for rate limits", self.throttled),
            ("waiting for coordinators", self.unverified),
            ("opened batches", self.opened),
            ("HTTP responses", self.http_responses),
            ("HTTP batches", self.http_batches),
            ("uploads", self.uploads),
        ];
        let limited = named.into_iter().filter(|(_, bytes)| *bytes != usize::MAX);
        let texts: Vec<_> = limited.map(|(name, bytes)| format!("{name} {}", ByteSize::new(bytes as u64))).collect();
        write!(f, "{}, blocking threads {}", texts.join(", "), self.blocking_threads)
    }
}

/// Shrinks a budget of size `full` in proportion to `memory`, to whole MiB and to no less than `floor_mib`.
fn scale(memory: Option<ByteSize>, full: ByteSize, floor_mib: u64) -> ByteSize {
    let memory = memory.map_or(FULL, |memory| memory.min(FULL));
    ByteSize::mib(((full.get() >> 20) * memory.get() / FULL.get()).max(floor_mib))
}

/// The node's share of a cgroup's limit or of a machine, in whole MiB.
fn share_of(bytes: u64) -> ByteSize {
    ByteSize::mib((bytes >> 20) * CGROUP_PERCENT / 100)
}

/// The page cache gets half of `memory`, or all memory above [`FULL`] if that is more.
fn page_cache_within(memory: ByteSize) -> ByteSize {
    let bytes_above_full = memory.get().saturating_sub(FULL.get());
    ByteSize::mib((memory.get() / 2).max(bytes_above_full) >> 20)
}

/// Whether `given` names the key at `path`, perhaps by an alias.
fn is_given(given: &[&str], path: &str) -> bool {
    Config::KEYS.iter().filter(|key| key.path == path).flat_map(Key::paths).any(|name| given.contains(&name))
}

impl Config {
    /// The memory that the budgets follow from. With `None`, every budget has its full size.
    pub fn memory(&self) -> Option<ByteSize> {
        self.limits.memory_bytes.filter(|memory| memory.get() > 0)
    }

    /// The budgets without a key.
    pub fn budgets(&self) -> Budgets {
        let memory = self.memory();
        let scaled = |full_mib, floor_mib| scale(memory, ByteSize::mib(full_mib), floor_mib).as_usize();
        let decompressed_mib = limits::RECORDS_BYTES_MAX as u64 >> 20;
        // A request above 16 MiB goes alone if it must, so a smaller pool does not have to refuse it.
        let request_room = self.limits.unfinished_bytes.as_usize();
        let request_room = memory.map_or(request_room, |_| request_room.max(limits::BATCH_MESSAGE_BYTES_MAX));
        let threads = memory.map_or(u64::MAX, |memory| memory.get() / BLOCKING_THREAD.get());

        Budgets {
            windows: scaled(192, 16),
            journal_queue: scaled(64, 8),
            peer_window: memory.map_or(usize::MAX, |memory| ByteSize::mib((memory.get() >> 20) / 48).as_usize()),
            throttled: scaled(256, 32),
            unverified: scaled(64, 8),
            opened: scaled(5 * decompressed_mib, decompressed_mib + 4),
            http_responses: scaled(64, 8),
            http_batches: scaled(256, 32),
            uploads: scaled(96, 16),
            kafka_request: self.kafka.request_bytes_max.as_usize().min(request_room),
            blocking_threads: threads.clamp(1, BLOCKING_THREADS_MAX) as usize,
        }
    }

    /// The keys that shrink below [`FULL`], with their floors in MiB.
    fn scaled_keys(&mut self) -> [(&'static str, &mut ByteSize, u64); 8] {
        [
            ("log.tail_cache_bytes", &mut self.log.tail_cache_bytes, 8),
            ("limits.node_in_flight_bytes", &mut self.limits.node_in_flight_bytes, 16),
            ("limits.partition_in_flight_bytes", &mut self.limits.partition_in_flight_bytes, 8),
            ("limits.unfinished_bytes", &mut self.limits.unfinished_bytes, 32),
            ("limits.untaken_bytes", &mut self.limits.untaken_bytes, 32),
            ("groups.queue_memory_bytes", &mut self.groups.queue_memory_bytes, 1),
            ("compaction.memory_bytes", &mut self.compaction.memory_bytes, 1),
            ("remote.cache_bytes", &mut self.remote.cache_bytes, 16),
        ]
    }

    /// The values of the keys that follow from the memory, for the log.
    pub fn describe_memory_keys(&self) -> String {
        let sizes = self.clone().scaled_keys().map(|(path, size, _)| format!("{path} {size}"));
        let page_cache = self.log.page_cache_bytes;
        format!("{PAGE_CACHE_KEY} {page_cache}, {}, limits.replicas_max {}", sizes.join(", "), self.limits.replicas_max)
    }

    /// Derives `limits.memory_bytes` from the cgroup unless it is configured, and scales the keys that follow from it.
    /// `given` names the keys that the operator has set, which are not scaled. All other keys must still have their
    /// defaults, which are the full sizes.
    pub(super) fn fit_memory(&mut self, system: SystemMemory, given: &[&str]) -> MemorySource {
        let source = match (self.limits.memory_bytes, system.cgroup_limit) {
            (Some(_), _) => MemorySource::Configured,
            (None, None) => MemorySource::Unlimited,
            (None, Some(limit)) => {
                let share = share_of(limit);
                self.limits.memory_bytes = Some(share.max(MINIMUM));
                let limit = ByteSize::new(limit);
                if share < MINIMUM { MemorySource::SmallCgroup(limit) } else { MemorySource::Cgroup(limit) }
            }
        };

        if let Some(memory) = self.memory() {
            self.scale_keys(memory, source, given);
        }

        // A cgroup's limit may be above the machine's memory.
        let usable = self.memory().into_iter().chain(system.machine.map(share_of)).min();
        if let Some(usable) = usable.filter(|_| !is_given(given, PAGE_CACHE_KEY)) {
            self.log.page_cache_bytes = page_cache_within(usable);
        }
        source
    }

    /// Lowers the defaults of the keys that follow from `memory`.
    fn scale_keys(&mut self, memory: ByteSize, source: MemorySource, given: &[&str]) {
        let node_default = self.limits.node_in_flight_bytes;
        for (_, size, floor_mib) in self.scaled_keys().into_iter().filter(|(path, ..)| !is_given(given, path)) {
            *size = scale(Some(memory), *size, floor_mib);
        }

        let limits = &mut self.limits;
        // Validation refuses a partition's budget above the node's. Scaling down the node's budget must not invalidate
        // a partition's budget that fits the node's default.
        let node_minimum = limits.partition_in_flight_bytes.min(node_default);
        limits.node_in_flight_bytes = limits.node_in_flight_bytes.max(node_minimum);

        // Only a configured memory limit lowers `replicas_max`. Idle replicas take far less than `REPLICA`, and a
        // detected cgroup limit must not refuse topics that a cluster could create before its upgrade.
        if source == MemorySource::Configured && !is_given(given, "limits.replicas_max") {
            let bytes_above_full = memory.get().saturating_sub(FULL.get());
            let bytes_for_replicas = (memory.get() / 3).max(bytes_above_full);
            let replicas = bytes_for_replicas / REPLICA.get();
            limits.replicas_max = limits.replicas_max.min(u32::try_from(replicas).unwrap_or(u32::MAX));
        }
    }

    pub(super) fn validate_memory(&self, errors: &mut Vec<ConfigError>) {
        if let Some(memory) = self.memory().filter(|memory| *memory < MINIMUM) {
            let rule = format!(
                "{memory} is too small: the minimum is {MINIMUM}, which a batch of the largest size needs. 0 turns the \
                 limit off"
            );
            errors.push(ConfigError::new(MEMORY_KEY, rule));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn load(cgroup_mib: Option<u64>, flags: &[(&str, &str)]) -> Result<(Config, MemorySource), String> {
        load_on(SystemMemory { cgroup_limit: cgroup_mib.map(|mib| mib << 20), machine: None }, flags)
    }

    fn load_on(system: SystemMemory, flags: &[(&str, &str)]) -> Result<(Config, MemorySource), String> {
        let flags: Vec<_> = flags.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Config::load_within(None, std::iter::empty(), &flags, system).map_err(|errors| errors.to_string())
    }

    #[test]
    fn without_a_limit_all_budgets_have_their_full_size() {
        assert_eq!(load(None, &[]), Ok((Config::default(), MemorySource::Unlimited)));
        assert_eq!(
            Config::default().budgets().to_string(),
            "HTTP/2 windows 192MiB, journal queue 64MiB, waiting for rate limits 256MiB, \
             waiting for coordinators 64MiB, opened batches 320MiB, HTTP responses 64MiB, \
             HTTP batches 256MiB, uploads 96MiB, blocking threads 512"
        );
        for (cgroup_mib, flags) in [(512, &[(MEMORY_KEY, "0")][..]), (16 << 10, &[(PAGE_CACHE_KEY, "1GiB")])] {
            let (config, _) = load(Some(cgroup_mib), flags).unwrap();
            assert_eq!(config.describe_memory_keys(), Config::default().describe_memory_keys());
        }
    }

    #[test]
    fn the_budgets_follow_from_a_share_of_the_cgroups_limit() {
        let (config, source) = load(Some(512), &[]).unwrap();
        assert_eq!((config.memory(), source), (Some(ByteSize::mib(384)), MemorySource::Cgroup(ByteSize::mib(512))));
        assert_eq!((config.limits.node_in_flight_bytes, config.limits.replicas_max), (ByteSize::mib(24), 6000));
        assert_eq!((config.budgets().windows, config.budgets().peer_window), (36 << 20, 8 << 20));
        assert_eq!(config.budgets().blocking_threads, 16);
        let mut configured = config;
        configured.limits.replicas_max = 512;
        assert_eq!(load(Some(4096), &[(MEMORY_KEY, "384MiB")]), Ok((configured, MemorySource::Configured)));
    }

    #[test]
    fn the_page_cache_takes_the_memory_that_the_other_budgets_leave() {
        // The MiB of the cgroup and of the machine, the flags, and the MiB of the page cache.
        let cases = [
            (None, 24 << 10, &[(PAGE_CACHE_KEY, "1GiB")][..], 1024),
            (None, 24 << 10, &[], 16 << 10),
            (None, 2048, &[], 768),
            (Some(512), 24 << 10, &[], 192),
            (Some(4096), 24 << 10, &[], 1536),
            (Some(8192), 24 << 10, &[], 4096),
            (Some(64 << 10), 24 << 10, &[], 16 << 10),
            (None, 24 << 10, &[(MEMORY_KEY, "5GiB")], 3072),
            (Some(512), 24 << 10, &[(MEMORY_KEY, "0")], 16 << 10),
        ];
        for (cgroup_mib, machine_mib, flags, want_mib) in cases {
            let cgroup_limit = cgroup_mib.map(|mib: u64| mib << 20);
            let system = SystemMemory { cgroup_limit, machine: Some(ByteSize::mib(machine_mib).get()) };
            let (config, _) = load_on(system, flags).unwrap();
            assert_eq!(config.log.page_cache_bytes, ByteSize::mib(want_mib), "{system:?} {flags:?}");
        }
    }

    #[test]
    fn a_key_that_is_set_wins_also_by_its_alias_or_with_its_default() {
        let flags = [
            ("limits.pending_response_bytes", "128MiB"),
            ("limits.partition_in_flight_bytes", "100MiB"),
            ("limits.replicas_max", "6000"),
            (MEMORY_KEY, "384MiB"),
        ];
        let limits = load(Some(512), &flags).unwrap().0.limits;
        assert_eq!((limits.untaken_bytes, limits.unfinished_bytes), (ByteSize::mib(128), ByteSize::mib(32)));
        assert_eq!((limits.node_in_flight_bytes, limits.replicas_max), (ByteSize::mib(100), 6000));
        let contradiction = [flags[1], ("limits.node_in_flight_bytes", "50MiB")];
        assert!(load(Some(512), &contradiction).unwrap_err().contains("100MiB is more than"));
    }

    #[test]
    fn too_little_is_refused_if_it_is_set_and_reported_if_it_is_the_cgroups() {
        assert!(load(None, &[(MEMORY_KEY, "255MiB")]).unwrap_err().contains("the minimum is 256MiB"));
        let (config, source) = load(Some(341), &[]).unwrap();
        assert_eq!(config.memory(), Some(MINIMUM));
        assert!(source.to_string().ends_with("at least 342MiB"), "{source}");
        assert_eq!(load(Some(342), &[]).unwrap().1, MemorySource::Cgroup(ByteSize::mib(342)));
    }

    proptest! {
        #[test]
        fn any_limit_gives_valid_keys_and_room_for_the_largest_batch(mib in prop_oneof![0..4096u64, 0..1u64 << 44]) {
            let (config, _) = load(Some(mib), &[]).unwrap();
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, config.to_toml()).unwrap();
            prop_assert_eq!(&Config::load(Some(file.path()), std::iter::empty(), &[]).unwrap(), &config);
            let budgets = config.budgets();
            prop_assert!(budgets.kafka_request >= limits::BATCH_MESSAGE_BYTES_MAX);
            prop_assert!(budgets.opened >= limits::RECORDS_BYTES_MAX);
        }
    }
}
