//! RocksDB's options for each use of the store. The limits on open files add up to their share in
//! [`busbar_env::descriptors`].

use busbar_env::{descriptors, state::INDEX_PREFIX_BYTES};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Env, LogLevel, Options,
    SliceTransform,
};

/// An index takes two write buffers and the cache, however many rows it has.
const INDEX_BUFFER_BYTES: usize = 32 << 20;
const INDEX_CACHE_BYTES: usize = 48 << 20;
/// Each store runs one flush and one compaction at a time, and an erasure adds a compaction of the indexes.
const FLUSH_THREADS: i32 = 2;
const COMPACTION_THREADS: i32 = 3;

/// What a store is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Profile {
    /// Checkpoints and section indexes, which are small: little memory and few files.
    State,
    /// Key indexes: many short rows in random order, which are searched by prefix.
    Index,
}

impl Profile {
    pub(crate) fn options(self) -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        // The default depends on the libraries that RocksDB was built with, and another build may lack them.
        options.set_compression_type(DBCompressionType::None);
        options.set_max_write_buffer_number(2);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_max_background_jobs(2);
        // By default, RocksDB drops a damaged write and all later ones without an error.
        options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        // Each shard rounds its part of the open files up, and its files evict each other while other shards are empty.
        options.set_table_cache_num_shard_bits(0);
        let files = descriptors::store_shares(descriptors::raise_limit());

        match self {
            Self::State => {
                options.set_write_buffer_size(4 << 20);
                options.set_max_open_files(files.state.into());
                options.set_max_total_wal_size(16 << 20);
            }
            Self::Index => {
                options.set_write_buffer_size(INDEX_BUFFER_BYTES);
                options.set_max_open_files(files.index.into());
                // RocksDB's messages about compactions quote keys, which an erasure would miss.
                options.set_log_level(LogLevel::Error);
                options.set_prefix_extractor(SliceTransform::create_fixed_prefix(INDEX_PREFIX_BYTES));
                options.set_memtable_prefix_bloom_ratio(0.05);
                options.set_block_based_table_factory(&index_tables());
            }
        }
        options
    }

    /// Options for a reader, which must not create a store.
    pub(crate) fn read_only_options(self) -> Options {
        let mut options = self.options();
        options.create_if_missing(false);
        options
    }

    /// All stores of a process share RocksDB's threads, and it starts only as many as one store needs. The jobs of the
    /// state would then wait behind those of the indexes.
    pub(crate) fn reserve_threads(self) -> Result<(), rocksdb::Error> {
        if self == Self::Index {
            let mut shared = Env::new()?;
            shared.set_high_priority_background_threads(FLUSH_THREADS);
            shared.set_low_priority_background_threads(COMPACTION_THREADS);
        }
        Ok(())
    }
}

/// Filters and block indexes are in the cache, which bounds their memory. They are split into blocks, so that a miss in
/// the cache reads kilobytes and not megabytes.
fn index_tables() -> BlockBasedOptions {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(&Cache::new_lru_cache(INDEX_CACHE_BYTES));
    tables.set_bloom_filter(10.0, false);
    tables.set_whole_key_filtering(false);
    tables.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    tables.set_partition_filters(true);
    tables.set_cache_index_and_filter_blocks(true);
    tables.set_pin_top_level_index_and_filter(true);
    tables
}
