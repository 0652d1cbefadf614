//! Streams a backup on a dedicated thread, at the client's pace (ADR 0023).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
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
    seats: Arc<Semaphore>,
    /// Taken while the continuous backup runs.
    uploading: Arc<Semaphore>,
    is_finishing: AtomicBool,
    /// The state of the continuous backup.
    pub monitor: Arc<menzil_backup::Monitor>,
}

impl Backups {
    pub(crate) fn new() -> Self {
        Self {
            seats: Arc::new(Semaphore::new(SEATS.into())),
            uploading: Arc::new(Semaphore::new(1)),
            is_finishing: AtomicBool::new(false),
            monitor: Arc::default(),
        }
    }

    /// Starts the continuous backup, which [`Backups::finish`] ends.
    pub fn upload(
        self: &Arc<Self>,
        node: &Arc<Node>,
        ingest: &Arc<Ingest>,
        archive: Archive,
    ) -> io::Result<()> {
        Uploader::announce(&archive, &self.monitor);
        let backups = Arc::clone(self);
        let node = Arc::clone(node);
        let ingest = Arc::clone(ingest);
        let seat = Arc::clone(&self.uploading).try_acquire_owned();
        let upload = move || {
            let uploader = Uploader {
                node: &node,
                ingest: &ingest,
                archive: &archive,
                monitor: &backups.monitor,
                is_finishing: &backups.is_finishing,
            };
            uploader.run();
            drop(seat);
        };
        thread::Builder::new()
            .name("backup-log".to_owned())
            .spawn(upload)
            .map(drop)
    }

    /// Once clients are served no more: those that follow get the rest, a bounded time long.
    pub async fn finish(&self) {
        self.is_finishing.store(true, Ordering::Release);
        let all = async {
            tokio::join!(
                self.seats.acquire_many(SEATS.into()),
                self.uploading.acquire()
            )
        };
        if tokio::time::timeout(FINISH_MAX, all).await.is_err() {
            log::warn("timed out waiting for a backup during shutdown", &[]);
        }
        if let Some(since_ms) = self.monitor.status().and_then(|one| one.behind_since_ms) {
            log::warn(
                "the backup lacks the last changes: keep the data directory, and start the server again to upload them",
                &[("since", &menzil_backup::time_text(since_ms))],
            );
        }
    }
}

/// The pieces of one round or, if it `follows`, of round after round. Where it fails they end
/// early, which who takes them can tell; dropping the mailbox ends it.
pub fn start(
    node: Arc<Node>,
    backups: Arc<Backups>,
    follows: bool,
    reader: Identity,
) -> io::Result<mpsc::Receiver<Vec<u8>>> {
    start_with(node, None, backups, follows, reader)
}

/// As [`start`], and with the collections of `ingest`.
pub(crate) fn start_with(
    node: Arc<Node>,
    ingest: Option<Arc<Ingest>>,
    backups: Arc<Backups>,
    follows: bool,
    reader: Identity,
) -> io::Result<mpsc::Receiver<Vec<u8>>> {
    let seat = Arc::clone(&backups.seats)
        .try_acquire_owned()
        .map_err(|_| {
            io::Error::other("four backups are already running; wait for one to finish")
        })?;
    let user = text_of(reader.name.as_bytes());
    let (mailbox, pieces) = mpsc::channel(2);
    thread::Builder::new()
        .name("backup".to_owned())
        .spawn(move || {
            log::info("backup started", &[("user", &user), ("follows", &follows)]);
            match send(
                &node,
                ingest.as_deref(),
                &backups,
                &reader,
                follows,
                &mailbox,
            ) {
                Ok(()) => log::info("backup sent", &[("user", &user)]),
                Err(why) => log::warn(
                    "backup aborted",
                    &[("user", &user), ("why", &why.to_string())],
                ),
            }
            drop(seat);
        })?;
    Ok(pieces)
}

fn send(
    node: &Node,
    ingest: Option<&Ingest>,
    backups: &Backups,
    reader: &Identity,
    follows: bool,
    mailbox: &mpsc::Sender<Vec<u8>>,
) -> Result<(), BackupError> {
    let snapshots = || {
        node.cluster
            .as_ref()
            .map(|one| one.engine().counters().snapshots_installed)
    };
    let installed = snapshots();
    let post = |bytes| {
        // The files of a snapshot are not part of the log that a backup follows.
        if snapshots() != installed {
            return Err(io::Error::other(
                "this node has received a snapshot: start a new backup",
            ));
        }
        if !follows && *node.stopping.borrow() {
            return Err(io::Error::other("the server is shutting down"));
        }
        let now = reader.renewed(&node.users, &node.clock);
        if !now.is_some_and(|now| now.tags.has(Tag::Administrator)) {
            return Err(io::Error::other(
                "the client's login expired or lost the administrator tag",
            ));
        }
        mailbox
            .blocking_send(bytes)
            .map_err(|_| io::Error::other("the client disconnected or stopped reading"))
    };
    // A publisher without confirms, or a request over HTTP, may be ahead of its commit.
    commit_all(node);
    let mut sender = node.journal.backup()?;
    let mut collections = ingest
        .map(|ingest| menzil_ingest::backup::Sender::start(ingest, &post))
        .transpose()?;
    let mut round = || -> Result<(), BackupError> {
        if let Some(collections) = &mut collections {
            collections.round(&post)?;
        }
        loop {
            match sender.read()? {
                Next::Part(bytes) => post(bytes)?,
                Next::Last(bytes) => return Ok(post(bytes)?),
            }
        }
    };
    if !follows {
        return round();
    }
    while !backups.is_finishing.load(Ordering::Acquire) {
        round()?;
        thread::sleep(BETWEEN_ROUNDS);
    }
    commit_all(node);
    round()?;
    // That the reader hung up proves that nothing is left in our buffers, and only a write sees it.
    let end = sender.finish();
    while post(end.clone()).is_ok() {
        thread::sleep(BETWEEN_ENDS);
    }
    Ok(())
}

const SEATS: u8 = 4;
const FINISH_MAX: Duration = Duration::from_secs(10);
const BETWEEN_ENDS: Duration = Duration::from_millis(20);
/// Each round costs the other side a few syncs.
const BETWEEN_ROUNDS: Duration = Duration::from_millis(500);
