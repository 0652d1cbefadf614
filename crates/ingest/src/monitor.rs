//! Maintains the SQLite files in which a running node stores collections of documents.
//!
//! One task reads the files periodically to find damage. Another returns unused space to the file
//! system, and handles damage: a single node logs it, and a cluster member discards the file and
//! fetches its documents from other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_documents::sink::{CollectionFile, limit_page_caches};
use menzil_model::{Name, text_of};
use tokio::task::spawn_blocking;

use crate::{Ingest, files};

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The pause after a check of all files is this many times as long as the check, within limits.
const CHECK_PAUSE_FACTOR: u32 = 1000;
const CHECK_PAUSE_MIN: Duration = Duration::from_mins(1);
const CHECK_PAUSE_MAX: Duration = Duration::from_hours(7 * 24);
const FIRST_CHECK_AFTER: Duration = Duration::from_secs(10);

/// The page caches share this fraction of the memory watermark, within limits.
const CACHE_WATERMARK_DIVISOR: u64 = 16;
const CACHE_BYTES_MIN: u64 = 4 << 20;
const CACHE_BYTES_MAX: u64 = 32 << 20;

#[derive(Default)]
struct Monitor {
    /// The limit of the page caches that is in effect, or 0 before it is set.
    cache_bytes: u64,
    /// For each virtual host, when shrinking or replacing its file last failed.
    failures: BTreeMap<Name, Instant>,
    /// The virtual hosts whose damage has already been logged.
    reported: BTreeSet<Name>,
}

/// Shrinks files and handles their damage, until the server stops.
pub(crate) async fn run(ingest: Arc<Ingest>) {
    let node = &ingest.node;
    let mut monitor = Monitor::default();
    while let Some(_run_guard) = node.wait_for_next_run(MAINTENANCE_INTERVAL).await {
        let mut has_more = ingest.store.has_listed_files();
        while has_more {
            let ingest = Arc::clone(&ingest);
            let task = spawn_blocking(move || (monitor.maintain_files(&ingest), monitor));
            let Some(Ok(result)) = node.until_stopped(task).await else {
                return;
            };
            (has_more, monitor) = result;
        }
    }
}

/// Reads all files periodically to find damage, until the server stops.
pub(crate) async fn run_integrity_checks(ingest: Arc<Ingest>) {
    let node = &ingest.node;
    let mut pause = FIRST_CHECK_AFTER;
    while let Some(_run_guard) = node.wait_for_next_run(pause).await {
        let began = Instant::now();
        for vhost in node.vhost_names() {
            if let Some(file) = ingest.file(&vhost) {
                // A failed check needs no action here: the file records any damage, which `run`
                // then handles.
                let check = spawn_blocking(move || file.check_integrity());
                if node.until_stopped(check).await.is_none() {
                    return;
                }
            }
        }
        pause = began
            .elapsed()
            .saturating_mul(CHECK_PAUSE_FACTOR)
            .clamp(CHECK_PAUSE_MIN, CHECK_PAUSE_MAX);
    }
}

impl Monitor {
    /// Shrinks each file by one step, and handles its damage. Returns whether more can be shrunk at
    /// once.
    fn maintain_files(&mut self, ingest: &Ingest) -> bool {
        self.limit_caches(ingest);
        let mut has_more = false;
        let is_disk_low = ingest.node.alarms.has_disk_alarm();
        self.failures
            .retain(|_, failed_at| failed_at.elapsed() < RETRY_AFTER);
        let files = ingest.files();
        let sizes = files.iter().map(|(_, file)| file.bytes()).collect();
        *ingest.file_sizes.lock() = sizes;
        for (vhost, file) in files {
            if ingest.node.alarms.is_memory_near_limit() {
                file.release_memory();
            }
            if self.failures.contains_key(&vhost) {
                continue;
            }
            let shard = ingest.node.shards.get(vhost.as_bytes());
            // A blocked collection resumes only when its file has shrunk.
            let has_blocks = shard.as_ref().is_some_and(|shard| shard.has_blocks());
            let shrink_result = file.shrink(is_disk_low || has_blocks);
            if let Some(shard) = shard {
                shard.set_database_bytes(file.disk_bytes());
            }
            let outcome = match file.damage() {
                Some(damage) if ingest.node.cluster.is_some() => {
                    files::discard_for_refetch(&file, &damage)
                }
                Some(damage) => {
                    self.log_damage_once(vhost, &damage);
                    continue;
                }
                None => {
                    has_more |= shrink_result == Ok(true);
                    shrink_result.map(drop)
                }
            };
            self.reported.remove(&vhost);
            if let Err(error) = outcome {
                log::warn(
                    "cannot shrink or replace a file of collections; retrying",
                    &[("virtual_host", &vhost), ("why", &error.to_string())],
                );
                self.failures.insert(vhost, Instant::now());
            }
        }
        has_more
    }

    fn limit_caches(&mut self, ingest: &Ingest) {
        let bytes = (ingest.node.alarms.usage().memory_limit / CACHE_WATERMARK_DIVISOR)
            .clamp(CACHE_BYTES_MIN, CACHE_BYTES_MAX);
        // After a failure, the next run tries again.
        if bytes != self.cache_bytes && limit_page_caches(bytes).is_ok() {
            self.cache_bytes = bytes;
        }
    }

    fn log_damage_once(&mut self, vhost: Name, damage: &str) {
        if !self.reported.contains(&vhost) {
            log::error(
                "a file of collections is missing or damaged: run `menzil doctor`",
                &[("virtual_host", &vhost), ("why", &damage)],
            );
            self.reported.insert(vhost);
        }
    }
}

impl Ingest {
    /// This node's SQLite file of a virtual host, if it has one.
    pub(crate) fn file(&self, vhost: &Name) -> Option<CollectionFile> {
        self.store.listed_file(&text_of(vhost.as_bytes()))
    }

    /// This node's SQLite files, with their virtual hosts.
    #[doc(hidden)]
    pub fn files(&self) -> Vec<(Name, CollectionFile)> {
        self.node
            .vhost_names()
            .into_iter()
            .filter_map(|vhost| self.file(&vhost).map(|file| (vhost, file)))
            .collect()
    }
}
