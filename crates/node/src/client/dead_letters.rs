//! Moves dead letters back to where they came from.
//!
//! The queue is read with a [`Cursor`], so messages that are not moved stay untouched.

use std::sync::Arc;

use menzil_core::{EntryState, LastDeath, ReplayOptions, ReplayTarget, ReplayedMessage, Request};
use menzil_model::{Message, Name, QueueId, Sequence};

use super::replay::{Replayed, STAYING_MAX, as_publish};
use super::{Client, Failure, STOPPING};
use crate::moment::Moment;
use crate::peek::{Cursor, Peeked};
use crate::reader::spawn_blocking;

/// Which dead letters to replay, and where to.
pub struct DeadLetterReplay {
    pub queue: Name,
    pub queue_id: QueueId,
    pub target: ReplayTarget,
    pub options: ReplayOptions,
    /// Replay only these entries, given in ascending order.
    pub ids: Option<Vec<Sequence>>,
    /// Selects messages by their most recent dead-lettering.
    pub is_wanted: Box<dyn Fn(&LastDeath<'_>) -> bool + Send + Sync>,
    /// The maximum number of messages to try.
    pub count: u64,
    /// Where an earlier replay stopped.
    pub resume: Option<Resume>,
}

/// Where a replay continues.
#[derive(Clone, Copy)]
pub struct Resume {
    /// The last entry that the replay examined.
    pub after: Sequence,
    /// The position of the first message that arrived after the replay began. Messages from there
    /// on are skipped, or one that fails again would be replayed forever.
    pub end: u64,
    pub began: Moment,
    /// How many of the messages that were ready at the start have not been examined.
    pub unexamined: u64,
}

/// The result of [`Client::replay_dead_letters`].
#[derive(Default)]
pub struct DeadLettersReplayed {
    pub counts: Replayed,
    /// Messages that were not wanted or are not dead letters, and IDs that are not ready.
    pub skipped: u64,
    /// `None` at the end of the queue.
    pub next: Option<Resume>,
}

impl DeadLettersReplayed {
    fn count_missing(&mut self, replay: &DeadLetterReplay, end: &Resume) {
        if self.tried() < replay.count {
            self.counts.missing = end.unexamined;
        }
    }

    fn tried(&self) -> u64 {
        self.counts.replayed + self.failed()
    }

    fn failed(&self) -> u64 {
        self.counts.unroutable + self.counts.refused + self.counts.denied
    }
}

impl Client {
    /// Each message moves in one journal record. The caller must sync the log before it reports
    /// the result.
    pub async fn replay_dead_letters(
        &mut self,
        replay: DeadLetterReplay,
    ) -> Result<DeadLettersReplayed, Failure> {
        let (next_arrival, queue) = self.shard.inspect(|shard| {
            (
                shard.next_arrival(replay.queue_id),
                shard.view_queue_by_id(replay.queue_id),
            )
        });
        let start = replay.resume.unwrap_or_else(|| Resume {
            after: Sequence(0),
            end: next_arrival.unwrap_or_default(),
            unexamined: queue.map_or(0, |queue| queue.ready),
            began: Moment::now(&self.node, &self.shard, replay.queue_id),
        });
        let mut done = DeadLettersReplayed::default();
        match &replay.ids {
            Some(ids) => self.replay_ids(&replay, ids, &mut done).await?,
            None => done.next = self.replay_from(&replay, start, &mut done).await?,
        }
        self.finish_replay(&replay.queue, &mut done.counts);
        Ok(done)
    }

    async fn replay_ids(
        &mut self,
        replay: &DeadLetterReplay,
        ids: &[Sequence],
        done: &mut DeadLettersReplayed,
    ) -> Result<(), Failure> {
        for &id in ids {
            if done.tried() >= replay.count {
                break;
            }
            let find = move |cursor: &mut Cursor| Vec::from_iter(cursor.find(id));
            match self.read(replay, find).await?.pop() {
                Some(peeked) => self.replay_one(replay, peeked, done).await,
                None => done.skipped += 1,
            }
        }
        Ok(())
    }

    async fn replay_from(
        &mut self,
        replay: &DeadLetterReplay,
        mut at: Resume,
        done: &mut DeadLettersReplayed,
    ) -> Result<Option<Resume>, Failure> {
        loop {
            let next_run = move |cursor: &mut Cursor| {
                cursor.after = at.after;
                cursor.next_run(usize::MAX)
            };
            let run = self.read(replay, next_run).await?;
            if run.is_empty() {
                done.count_missing(replay, &at);
                return Ok(None);
            }
            for peeked in run {
                let is_new = peeked.entry.arrival() >= at.end;
                if is_new && !peeked.entry.has_priority() {
                    done.count_missing(replay, &at);
                    return Ok(None);
                }
                if done.tried() >= replay.count
                    || done.skipped + done.failed() >= STAYING_MAX as u64
                {
                    return Ok(Some(at));
                }
                at.after = peeked.entry.sequence();
                at.unexamined = at.unexamined.saturating_sub(u64::from(!is_new));
                if is_new || !at.began.recognizes(&self.shard, &peeked.entry) {
                    done.skipped += 1;
                } else {
                    self.replay_one(replay, peeked, done).await;
                }
            }
        }
    }

    /// Reads from the queue on a blocking thread, if the user may.
    async fn read(
        &mut self,
        replay: &DeadLetterReplay,
        read: impl FnOnce(&mut Cursor) -> Vec<Peeked> + Send + 'static,
    ) -> Result<Vec<Peeked>, Failure> {
        if *self.node.stopping.borrow() {
            return Err(STOPPING);
        }
        self.take_turn().await?;
        let (queue, no_ack) = (replay.queue.clone(), false);
        self.if_permitted(Request::Get { queue, no_ack }, |_, _, _| ())
            .await?;
        let mut cursor = Cursor {
            node: Arc::clone(&self.node),
            shard: Arc::clone(&self.shard),
            queue: replay.queue_id,
            state: EntryState::Ready,
            after: Sequence(0),
            body_bytes: u64::MAX,
        };
        let task = spawn_blocking(self.reader.clone(), move || read(&mut cursor));
        let run = task.await.map_err(|_| STOPPING)?;
        self.keep(run.iter().map(|one| one.entry.total_bytes()).sum());
        Ok(run)
    }

    async fn replay_one(
        &mut self,
        replay: &DeadLetterReplay,
        peeked: Peeked,
        done: &mut DeadLettersReplayed,
    ) {
        let restored = peeked.message.as_deref().and_then(|letter| {
            let death = LastDeath::of(letter).filter(|death| (replay.is_wanted)(death))?;
            let message = Arc::new(death.restore(letter));
            Some((death, message))
        });
        let Some((death, message)) = restored else {
            done.skipped += 1;
            return;
        };
        // Only a history that the broker wrote proves that the message returns to where it was.
        if death.is_from_client && self.check_provenance(&message).await.is_err() {
            done.counts.denied += 1;
            return;
        }
        if replay.target == ReplayTarget::Exchange && !self.may_replay_to_exchange(&message) {
            done.counts.denied += 1;
            return;
        }
        let replayed = ReplayedMessage {
            message: &message,
            options: replay.options,
        };
        let origin = Name::cut(death.queue);
        // Over AMQP, a message for one queue is published to the default exchange.
        let publish = match replay.target {
            ReplayTarget::Queue => as_publish(&Message::copied(b"", origin.as_bytes(), b"", b"")),
            ReplayTarget::Exchange => as_publish(&message),
        };
        let entry = (replay.queue_id, peeked.entry.sequence());
        let moved = self.if_permitted(publish, |_, batch, touched| {
            batch.replay_dead_letter(entry, (replay.target, &origin), replayed, touched)
        });
        match moved.await.transpose() {
            Some(outcome) => done.counts.count(&outcome),
            None => done.skipped += 1,
        }
        if self.node.is_journal_behind() {
            // This only paces the work; its next reply reports a lost leadership.
            let _ = self.node.log.sync(&self.shard.marks).await;
        }
    }
}
