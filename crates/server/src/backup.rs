//! Reads a backup off the journal, on a thread of its own, as fast as it is taken (ADR 0023).

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use menzil_journal::backup::{BackupError, Next};
use menzil_model::text_of;
use tokio::sync::{Semaphore, mpsc};

use crate::access::{Identity, Tag};
use crate::driver::Node;
use crate::log;

/// The pieces of one round or, if it `follows`, of round after round. Where it fails they end
/// early, which who takes them can tell; dropping the mailbox ends it.
pub(crate) fn start(
    node: Arc<Node>,
    follows: bool,
    reader: Identity,
) -> io::Result<mpsc::Receiver<Vec<u8>>> {
    static SEATS: Semaphore = Semaphore::const_new(4);
    let seat = SEATS
        .try_acquire()
        .map_err(|_| io::Error::other("four backups are under way: wait for one of them"))?;
    let user = text_of(reader.name.as_bytes());
    let (mailbox, pieces) = mpsc::channel(2);
    thread::Builder::new()
        .name("backup".to_owned())
        .spawn(move || {
            log::info("backup begun", &[("user", &user), ("follows", &follows)]);
            match send(&node, &reader, follows, &mailbox) {
                Ok(()) => log::info("backup sent", &[("user", &user)]),
                Err(why) => log::warn(
                    "backup ended",
                    &[("user", &user), ("why", &why.to_string())],
                ),
            }
            drop(seat);
        })?;
    Ok(pieces)
}

fn send(
    node: &Node,
    reader: &Identity,
    follows: bool,
    mailbox: &mpsc::Sender<Vec<u8>>,
) -> Result<(), BackupError> {
    let post = |bytes| {
        let now = reader.renewed(node);
        if !now.is_some_and(|now| now.tags.has(Tag::Administrator)) {
            return Err(io::Error::other("its reader's login holds no more"));
        }
        mailbox
            .blocking_send(bytes)
            .map_err(|_| io::Error::other("its reader left or stalled"))
    };
    let mut sender = node.journal.backup()?;
    while !*node.stopping.borrow() {
        match sender.read()? {
            Next::Part(bytes) => post(bytes)?,
            Next::Last(bytes) if follows => {
                post(bytes)?;
                thread::sleep(BETWEEN_ROUNDS);
            }
            Next::Last(bytes) => return Ok(post(bytes)?),
        }
    }
    Err(io::Error::other("the server stops").into())
}

/// Each round costs the other side a few syncs.
const BETWEEN_ROUNDS: Duration = Duration::from_millis(500);
