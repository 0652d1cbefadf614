//! Runs a node's backups, each on its own thread. The *continuous* backup uploads to an object
//! store. A *streamed* backup is sent to a client at that client's pace (ADR 0023), in *rounds*
//! that each contain everything that has not been sent yet.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, thread};

use menzil_backup::{Archive, Uploader, commit_all};
use menzil_base::log;
use menzil_ingest::Ingest;
use menzil_journal::backup::{BackupError, Next};
use menzil_model::text_of;
use menzil_node::auth::access::Identity;
use menzil_node::auth::users::Tag;
use menzil_node::driver::Node;
use tokio::sync::{Semaphore, mpsc};

/// The backups under way.
pub struct Backups {
    /// Each streamed backup holds one permit.
    streamed_permits: Arc<Semaphore>,
    /// The continuous backup holds this semaphore's only permit, so a shutdown can wait for it.
    continuous_permit: Arc<Semaphore>,
    is_finishing: AtomicBool,
    /// The state of the continuous backup.
    pub monitor: Arc<menzil_backup::Monitor>,
    /// The links that were enabled at the start, if it was the first after a restore.
    pub restored_links: OnceLock<Vec<String>>,
}

impl Backups {
    pub(crate) fn new() -> Self {
        Self {
            streamed_permits: Arc::new(Semaphore::new(STREAMED_BACKUPS_MAX.into())),
            continuous_permit: Arc::new(Semaphore::new(1)),
            is_finishing: AtomicBool::new(false),
            monitor: Arc::default(),
            restored_links: OnceLock::new(),
        }
    }

    /// Starts the continuous backup, which [`Backups::finish`] ends.
    pub fn start_continuous(
        self: &Arc<Self>,
        node: &Arc<Node>,
        ingest: &Arc<Ingest>,
        archive: Archive,
    ) -> io::Result<()> {
        Uploader::set_initial_status(&archive, &self.monitor);
        let backups = Arc::clone(self);
        let node = Arc::clone(node);
        let ingest = Arc::clone(ingest);
        let permit = Arc::clone(&self.continuous_permit).try_acquire_owned();
        let upload = move || {
            let uploader = Uploader {
                node: &node,
                ingest: &ingest,
                archive: &archive,
                monitor: &backups.monitor,
                is_stopping: &backups.is_finishing,
            };
            uploader.run();
            drop(permit);
        };
        thread::Builder::new()
            .name("backup-log".to_owned())
            .spawn(upload)
            .map(drop)
    }

    /// Lets the running backups send the last changes, and waits up to [`FINISH_TIMEOUT`] for them.
    /// Call it after the node has stopped serving clients.
    pub async fn finish(&self) {
        self.is_finishing.store(true, Ordering::Release);
        let finished = async {
            tokio::join!(
                self.streamed_permits
                    .acquire_many(STREAMED_BACKUPS_MAX.into()),
                self.continuous_permit.acquire()
            )
        };
        if tokio::time::timeout(FINISH_TIMEOUT, finished)
            .await
            .is_err()
        {
            log::warn("timed out waiting for a backup during shutdown", &[]);
        }
        if let Some(since_ms) = self
            .monitor
            .status()
            .and_then(|status| status.behind_since_ms)
        {
            log::warn(
                "the backup lacks the last changes: keep the data directory, and start the server again to upload them",
                &[("since", &menzil_backup::format_time(since_ms))],
            );
        }
    }
}

/// Starts a backup and returns a channel with its bytes. The backup has one round or, with
/// `follows`, continues until the node stops. After a failure the bytes end early, which the
/// reader can detect. Dropping the receiver cancels the backup.
pub fn start(
    node: Arc<Node>,
    backups: Arc<Backups>,
    follows: bool,
    requester: Identity,
) -> io::Result<mpsc::Receiver<Vec<u8>>> {
    start_with_collections(node, None, backups, follows, requester)
}

/// Starts a backup like [`start`], and includes the document collections of `ingest`. A collection
/// stores messages as queryable documents outside the journal.
pub(crate) fn start_with_collections(
    node: Arc<Node>,
    ingest: Option<Arc<Ingest>>,
    backups: Arc<Backups>,
    follows: bool,
    requester: Identity,
) -> io::Result<mpsc::Receiver<Vec<u8>>> {
    let permit = Arc::clone(&backups.streamed_permits)
        .try_acquire_owned()
        .map_err(|_| {
            io::Error::other("four backups are already running; wait for one to finish")
        })?;
    let user = text_of(requester.name.as_bytes());
    let (output, receiver) = mpsc::channel(2);
    thread::Builder::new()
        .name("backup".to_owned())
        .spawn(move || {
            log::info("backup started", &[("user", &user), ("follows", &follows)]);
            match stream_backup(
                &node,
                ingest.as_deref(),
                &backups,
                &requester,
                follows,
                &output,
            ) {
                Ok(()) => log::info("backup sent", &[("user", &user)]),
                Err(error) => log::warn(
                    "backup aborted",
                    &[("user", &user), ("why", &error.to_string())],
                ),
            }
            drop(permit);
        })?;
    Ok(receiver)
}

/// Writes a streamed backup to `output`.
fn stream_backup(
    node: &Node,
    ingest: Option<&Ingest>,
    backups: &Backups,
    requester: &Identity,
    follows: bool,
    output: &mpsc::Sender<Vec<u8>>,
) -> Result<(), BackupError> {
    let snapshot_count = || {
        node.cluster
            .as_ref()
            .map(|cluster| cluster.engine().counters().snapshots_installed)
    };
    let initial_snapshot_count = snapshot_count();
    let send_bytes = |bytes| {
        // A Raft snapshot from another node is not part of the log that the backup follows, so the
        // backup would be incomplete from here on.
        if snapshot_count() != initial_snapshot_count {
            return Err(io::Error::other(
                "this node has received a snapshot: start a new backup",
            ));
        }
        // A following backup continues during shutdown, so that it can send the last changes.
        if !follows && *node.stopping.borrow() {
            return Err(io::Error::other("the server is shutting down"));
        }
        // A backup can run for a long time, so the user's rights are checked before each write.
        check_administrator(node, requester)?;
        output
            .blocking_send(bytes)
            .map_err(|_| io::Error::other("the client disconnected or stopped reading"))
    };

    // Messages that were published without confirms or over HTTP may not be committed yet, and the
    // backup must include them.
    commit_all(node);
    let mut sender = node.journal.backup()?;
    sender.set_retained_bytes_max(retained_bytes_max(node));
    let mut collections = ingest
        .map(|ingest| menzil_ingest::backup::Sender::start(ingest, &send_bytes))
        .transpose()
        .inspect_err(|error| {
            // The client may be gone, and the log has the reason too.
            let _ = menzil_ingest::backup::encode_abort(error).and_then(send_bytes);
        })?;
    let mut send_round = || -> Result<(), BackupError> {
        if let Some(collections) = &mut collections {
            collections.round(&send_bytes)?;
        }
        loop {
            sender.set_retained_bytes_max(retained_bytes_max(node));
            match sender.read()? {
                Next::Part(bytes) => send_bytes(bytes)?,
                Next::Last(bytes) => return Ok(send_bytes(bytes)?),
            }
        }
    };

    if !follows {
        return send_round();
    }
    while !backups.is_finishing.load(Ordering::Acquire) {
        send_round()?;
        thread::sleep(ROUND_INTERVAL);
    }

    commit_all(node);
    send_round()?;
    // Repeat the end marker until the reader disconnects, which proves that it has received
    // everything. Only a write detects the disconnection.
    let end = sender.finish();
    while send_bytes(end.clone()).is_ok() {
        thread::sleep(END_MARKER_INTERVAL);
    }
    Ok(())
}

/// Returns how much consumed data the journal may keep for a backup, so that a slow one fails before
/// it raises the disk alarm.
fn retained_bytes_max(node: &Node) -> u64 {
    let free_bytes = node.journal.free_bytes().unwrap_or(u64::MAX);
    let headroom_bytes = free_bytes.saturating_sub(node.alarms.usage().disk_free_limit);
    (headroom_bytes / 4 * 3).max(2 * node.settings.segment_bytes.0)
}

fn check_administrator(node: &Node, requester: &Identity) -> io::Result<()> {
    let identity = requester.with_current_tags(&node.users, &node.clock);
    if !identity.is_some_and(|identity| identity.tags.has(Tag::Administrator)) {
        return Err(io::Error::other(
            "the client's login expired or lost the administrator tag",
        ));
    }
    Ok(())
}

const STREAMED_BACKUPS_MAX: u8 = 4;
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);
const END_MARKER_INTERVAL: Duration = Duration::from_millis(20);
/// The pause between rounds. It is not shorter because the receiver syncs its files after each
/// round.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
