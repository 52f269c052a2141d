//! RocksDB tuning. The defaults suit three replicas on one laptop, and [`Options`] scales them for a busy server.
//!
//! Settings that affect correctness, such as the recovery mode and WAL tracking, are not configurable.

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode,
    LogLevel, LruCacheOptions, Options as Native,
};

use crate::engine::Family;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The configurable RocksDB settings. The defaults suit a small machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Bytes of table blocks, indexes and filters kept in memory, for all families together.
    pub block_cache_bytes: usize,
    /// The memtable size for log entries, in bytes. It is large because most entries are purged before a flush, and
    /// then are never written a second time.
    pub log_buffer_bytes: usize,
    /// The memtable size for the applied state, in bytes.
    pub state_buffer_bytes: usize,
    /// The write-ahead log size at which idle families are flushed, so that the oldest log file can be deleted. This
    /// bounds the replay time at startup.
    pub max_wal_bytes: u64,
    /// Threads for flushes and compactions.
    pub background_jobs: i32,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            block_cache_bytes: 24 * MIB,
            log_buffer_bytes: 16 * MIB,
            state_buffer_bytes: 16 * MIB,
            max_wal_bytes: 64 * MIB as u64,
            background_jobs: 2,
        }
    }
}

impl Options {
    pub(super) fn database(&self) -> Native {
        let mut native = Native::default();
        native.create_if_missing(true);
        native.create_missing_column_families(true);
        // Tolerate a torn last record, which a power loss leaves, but fail on earlier damage. The default mode would
        // silently drop everything after the damage, including votes and acknowledged entries.
        native.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        // Also fail to open if a synced log file is missing or truncated.
        native.set_track_and_verify_wals_in_manifest(true);
        // Disable log recycling, because this recovery mode cannot tell a torn record from a recycled file's old data.
        native.set_recycle_log_file_num(0);
        // Pass each write to the operating system at once, so that a process crash loses nothing.
        native.set_manual_wal_flush(false);
        native.set_max_total_wal_size(self.max_wal_bytes);
        // Only two threads write, for the log and the state. Let a waiting thread sleep instead of spinning on a core,
        // and skip the overhead of concurrent memtable inserts.
        native.set_enable_write_thread_adaptive_yield(false);
        native.set_allow_concurrent_memtable_write(false);
        native.set_bytes_per_sync(MIB as u64);
        native.set_max_background_jobs(self.background_jobs);
        native.set_max_subcompactions(1);
        native.set_max_open_files(256);
        native.set_paranoid_checks(true);
        // Keep enough of RocksDB's info log to debug the last incident, but not enough to fill a disk.
        native.set_log_level(LogLevel::Warn);
        native.set_keep_log_file_num(4);
        native.set_max_log_file_size(MIB);
        native.set_stats_dump_period_sec(0);
        native.set_stats_persist_period_sec(0);
        native
    }

    pub(super) fn families(&self) -> Vec<ColumnFamilyDescriptor> {
        // Use few shards. The default 64 would each be smaller than some of the blocks that they must hold.
        let mut shards = LruCacheOptions::default();
        shards.set_capacity(self.block_cache_bytes);
        shards.set_num_shard_bits(2);
        let cache = Cache::new_lru_cache_opts(&shards);
        let own =
            Family::ALL.map(|family| ColumnFamilyDescriptor::new(family.name(), self.family(family, &cache)));
        // RocksDB requires a "default" family. We never write to it.
        let default = ColumnFamilyDescriptor::new("default", base(64 * KIB, &cache));
        own.into_iter().chain([default]).collect()
    }

    fn family(&self, family: Family, cache: &Cache) -> Native {
        match family {
            Family::Log => {
                let mut native = base(self.log_buffer_bytes, cache);
                // Log entries are short-lived and read at most once, so compression and deep levels would not pay off.
                native.set_compression_type(DBCompressionType::None);
                native.set_num_levels(3);
                native.set_level_compaction_dynamic_level_bytes(false);
                native.set_target_file_size_base(self.log_buffer_bytes as u64);
                native.set_max_bytes_for_level_base(4 * self.log_buffer_bytes as u64);
                native
            }
            Family::Meta => base(MIB, cache),
            Family::State => {
                let mut native = base(self.state_buffer_bytes, cache);
                // Most reads are for keys that are not in a memtable. A filter saves them the search.
                native.set_memtable_prefix_bloom_ratio(0.02);
                native.set_memtable_whole_key_filtering(true);
                // Do not compress the top two levels, because compaction soon rewrites them.
                let mut levels = [DBCompressionType::Lz4; 7];
                levels[..2].fill(DBCompressionType::None);
                native.set_compression_per_level(&levels);
                // Always compress the last level. In a small database it is the only level with files, so RocksDB would
                // count it as level 1 and leave it uncompressed.
                native.set_bottommost_compression_type(DBCompressionType::Lz4);
                native
            }
        }
    }
}

fn base(write_buffer_bytes: usize, cache: &Cache) -> Native {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(cache);
    tables.set_block_size(8 * KIB);
    // Indexes and filters count towards the cache, so that memory is bounded however large the state grows.
    tables.set_cache_index_and_filter_blocks(true);
    // Partition indexes and filters, so that a read loads only the part it needs. Whole ones take half a megabyte per
    // file; with 100,000 nodes they would evict each other and be reloaded on every read.
    tables.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    tables.set_partition_filters(true);
    tables.set_metadata_block_size(8 * KIB);
    tables.set_pin_top_level_index_and_filter(true);
    tables.set_pin_l0_filter_and_index_blocks_in_cache(true);
    tables.set_bloom_filter(10.0, false);
    let mut native = Native::default();
    native.set_block_based_table_factory(&tables);
    native.set_write_buffer_size(write_buffer_bytes);
    native.set_max_write_buffer_number(3);
    native.set_compression_type(DBCompressionType::None);
    native
}
