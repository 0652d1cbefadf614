//! The tickets and progress reports that a leader sends to the entry node of a resumable client,
//! alongside the client's output (ADR 0037).
//!
//! The *entry node* has the client's socket, and reaches the leader through a substream. The client
//! is *resumable* if its connection can continue on the next leader. For that, the shard replicates
//! a *record* of the client, a *ticket* describes its login and handshake, and a *progress report*
//! says how much of its input is committed. A *move* is a planned change of leader.
//!
//! Invariants: the ticket precedes the output that was produced after it, progress precedes the
//! output that the same commit releases, and a deposed leader sends such a client nothing more.

use std::collections::VecDeque;
use std::io::Read as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use menzil_base::clock::system_ms;
use menzil_base::trunk::{CorkGuard, Substream};
use menzil_core::resume::{ChannelProgress, ClientId, Progress};
use parking_lot::Mutex;

use super::ConnectionHandle;
use crate::cluster::tunnel_message::TunnelMessage;
use crate::driver::Node;
use crate::driver::outbound::Outbound;
use crate::driver::shard_driver::ShardDriver;

/// The leader's state for a client that its entry node can resume.
pub struct Resumption {
    pub client: ClientId,
    /// When the first leader accepted the client, in milliseconds since 1970.
    pub connected_at_ms: u64,
    reports: Mutex<Reports>,
    /// The input that the previous leader did not execute. It is read before the substream.
    moved_input: Mutex<VecDeque<u8>>,
}

#[derive(Default)]
struct Reports {
    stage: Stage,
    /// A ticket that is not sent yet.
    ticket: Option<Vec<u8>>,
    /// The unsent reports, each with the fact index whose commit it waits for. Their number is
    /// bounded, because the entry node limits its unconfirmed input.
    progress: VecDeque<(u64, Progress)>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// The client has no record, and gets no ticket.
    #[default]
    Unregistered,
    Registered,
    /// The connection's task takes part in a move, and ends the substream itself.
    Moving,
    /// The connection has left the shard. Its record is gone once that index is committed.
    Left(u64),
}

impl Resumption {
    pub fn new(client: ClientId) -> Self {
        Self {
            client,
            connected_at_ms: system_ms(),
            reports: Mutex::default(),
            moved_input: Mutex::default(),
        }
    }

    /// Creates the state of a client whose record the previous leader wrote.
    pub fn from_previous_leader(
        client: ClientId,
        connected_at_ms: u64,
        moved_input: Vec<u8>,
    ) -> Self {
        let reports = Reports {
            stage: Stage::Registered,
            ..Reports::default()
        };
        Self {
            client,
            connected_at_ms,
            reports: Mutex::new(reports),
            moved_input: Mutex::new(moved_input.into()),
        }
    }

    /// Reads input that the previous leader passed on. Returns the byte count, or `None` at its
    /// end.
    pub fn read_moved_input(&self, buffer: &mut [u8]) -> Option<usize> {
        let mut input = self.moved_input.lock();
        let count = input.read(buffer).ok().filter(|count| *count > 0)?;
        if input.is_empty() {
            // Free the buffer.
            *input = VecDeque::new();
        }
        Some(count)
    }

    pub(super) fn moved_input_bytes(&self) -> usize {
        self.moved_input.lock().len()
    }

    /// Takes the unread input that has come with a move.
    pub fn take_moved_input(&self) -> Vec<u8> {
        std::mem::take(&mut *self.moved_input.lock()).into()
    }

    /// Sets the ticket. The next flush sends it, once the client has a record.
    pub fn set_ticket(&self, ticket: Vec<u8>) {
        self.reports.lock().ticket = Some(ticket);
    }

    /// Whether the client has or had a record.
    pub fn is_registered(&self) -> bool {
        self.reports.lock().stage != Stage::Unregistered
    }

    /// Marks the connection as taking part in a move. Meanwhile, the end of the leadership does not
    /// reset the substream.
    pub fn set_moving(&self, is_moving: bool) {
        if is_moving {
            self.change_stage(Stage::Registered, Stage::Moving);
        } else {
            self.change_stage(Stage::Moving, Stage::Registered);
        }
    }

    pub(in crate::driver) fn has_ticket(&self) -> bool {
        self.reports.lock().ticket.is_some()
    }

    pub(in crate::driver) fn set_registered(&self) {
        self.change_stage(Stage::Unregistered, Stage::Registered);
    }

    pub(in crate::driver) fn set_left(&self, index: u64) {
        self.change_stage(Stage::Registered, Stage::Left(index));
        self.change_stage(Stage::Moving, Stage::Left(index));
    }

    /// Changes the stage to `to` only if it is `from`.
    fn change_stage(&self, from: Stage, to: Stage) {
        let mut reports = self.reports.lock();
        if reports.stage == from {
            reports.stage = to;
        }
    }
}

impl Reports {
    /// The next message that may be sent when `committed` is the commit index.
    fn take_due(&mut self, term: u64, committed: u64) -> Option<TunnelMessage> {
        if self.stage != Stage::Unregistered
            && let Some(ticket) = self.ticket.take()
        {
            return Some(TunnelMessage::Ticket { term, ticket });
        }
        while let Some((_, progress)) = self.progress.pop_front_if(|(index, _)| *index <= committed)
        {
            let is_superseded = self
                .progress
                .front()
                .is_some_and(|(index, next)| *index <= committed && supersedes(next, &progress));
            if !is_superseded {
                return Some(TunnelMessage::Progress(progress));
            }
        }
        None
    }
}

/// Whether `later` makes `earlier` redundant: both cover the same channels, and `earlier` has no
/// outcomes of its own to report. One commit often covers many small batches.
fn supersedes(later: &Progress, earlier: &Progress) -> bool {
    let key = |progress: &ChannelProgress| (progress.channel, progress.open_ordinal);
    let has_no_outcomes = earlier
        .channels
        .iter()
        .all(|progress| progress.outcomes.is_empty());
    has_no_outcomes
        && earlier
            .channels
            .iter()
            .map(key)
            .eq(later.channels.iter().map(key))
}

impl ConnectionHandle {
    /// Returns the resumption state, if the client's entry node can resume it.
    #[inline]
    pub fn resumption(&self) -> Option<&Resumption> {
        self.tunnel_origin.as_ref()?.resumption.as_ref()
    }

    pub fn has_move_request(&self) -> bool {
        self.notices.lock().as_ref().is_some_and(|notices| {
            notices.move_request.is_some() || notices.detach_request.is_some()
        })
    }

    /// Encodes all committed output without writing it, even if another thread is writing.
    pub fn release_committed(self: &Arc<Self>, node: &Node) {
        let Some(shard) = self.shard() else {
            return;
        };
        let mut outbound = self.outbound.lock();
        match self.resumption() {
            Some(resumption) => {
                drop(self.release_resumable(node, shard, resumption, &mut outbound));
            }
            None => self.release(shard, &mut outbound),
        }
    }

    /// Marks the connection as continuing on another leader, so that its end on this node is not
    /// reported.
    pub fn mark_moved(&self) {
        *self.info.lock() = None;
        self.flow.reset();
    }

    /// Waits until the removal of a closed connection's record is committed, which may happen even
    /// after a move has closed the log. Returns false if the leadership ends first, and true if the
    /// connection had no record.
    pub async fn wait_for_removal_commit(&self, node: &Node) -> bool {
        let stage = self
            .resumption()
            .map(|resumption| resumption.reports.lock().stage);
        let leadership = self
            .shard()
            .and_then(|shard| shard.commit_progress.leadership());
        let (Some(stage), Some(leadership)) = (stage, leadership) else {
            return true;
        };
        let index = match stage {
            Stage::Unregistered => return true,
            Stage::Left(index) => index,
            Stage::Registered | Stage::Moving if leadership.is_log_closed() => return false,
            Stage::Registered | Stage::Moving => leadership.request_entry(),
        };
        let is_committed = || leadership.committed() >= index;
        node.log
            .wait_until(|| is_committed() || leadership.has_ended())
            .await;
        is_committed()
    }

    /// Queues a progress report, which is sent once `index` is committed.
    pub(in crate::driver) fn queue_progress(&self, index: u64, progress: Progress) {
        let Some(resumption) = self.resumption() else {
            return;
        };
        resumption
            .reports
            .lock()
            .progress
            .push_back((index, progress));
        // The connection's own batches have already marked it for a flush, so its task is seldom
        // woken.
        if !self.needs_flush.load(Ordering::Acquire) {
            self.wake.notify_one();
        }
    }

    /// Releases committed output as [`ConnectionHandle::release`] does, and sends the control
    /// messages that are due. The returned guard delays them, so that they share a write with the
    /// output.
    pub(super) fn release_resumable<'a>(
        self: &'a Arc<Self>,
        node: &Node,
        shard: &ShardDriver,
        resumption: &Resumption,
        outbound: &mut Outbound,
    ) -> Option<CorkGuard<'a>> {
        let substream = self.substream()?;
        let leadership = shard.commit_progress.leadership()?;
        let mut reports = resumption.reports.lock();
        let mut cork_guard = None;

        // The closure returns whether anything still waits for a commit.
        let mut send_committed = || {
            let committed = leadership.committed();
            while let Some(message) = reports.take_due(leadership.term, committed) {
                cork_guard.get_or_insert_with(|| substream.cork());
                substream.send_control(&message.encode());
            }
            outbound.release_committed(committed);
            outbound.flush();
            outbound.awaited_index().is_some() || !reports.progress.is_empty()
        };
        let is_waiting = send_committed();
        if is_waiting && !self.awaits_commit.swap(true, Ordering::AcqRel) {
            shard.commit_waiters.lock().push(Arc::clone(self));
            // A commit may have happened before the connection joined the list.
            send_committed();
        }

        // The end of a leadership closes the shard's connections, but a resumable client must not
        // see that. This check runs with the outbound locked, before such a close can be written.
        let is_deposed = match reports.stage {
            Stage::Unregistered | Stage::Moving => false,
            Stage::Registered => leadership.is_log_closed(),
            Stage::Left(index) => leadership.has_ended() && leadership.committed() < index,
        };
        if is_deposed {
            self.leave_to_successor(node, shard, substream);
        }
        cork_guard
    }

    /// Resets the substream, which makes the entry node wait for the next leader. It does nothing
    /// if the virtual host was deleted, because there is no next leader then.
    #[cold]
    fn leave_to_successor(&self, node: &Node, shard: &ShardDriver, substream: &Substream) {
        let group = node
            .cluster
            .as_ref()
            .and_then(|cluster| cluster.group_of(shard.name.as_bytes()));
        let led_group = shard
            .commit_progress
            .leadership()
            .map(|leadership| leadership.group);
        let is_vhost_deleted = group != led_group;
        if is_vhost_deleted {
            return;
        }
        substream.reset();
        self.mark_moved();
        if !self.has_write_failed.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use menzil_core::resume::Outcome;

    use super::*;

    fn progress(channel: u16, publishes: u64, is_nacked: bool) -> Progress {
        let nack = Outcome {
            first: publishes,
            last: publishes,
            code: Outcome::NACKED,
        };
        let channels = vec![ChannelProgress {
            channel,
            open_ordinal: channel.into(),
            publishes,
            outcomes: is_nacked.then_some(nack).into_iter().collect(),
            ..ChannelProgress::default()
        }];
        Progress { channels }
    }

    fn due(reports: &mut Reports, committed: u64) -> Vec<TunnelMessage> {
        std::iter::from_fn(|| reports.take_due(3, committed)).collect()
    }

    #[test]
    fn a_ticket_waits_for_the_record() {
        let resumption = Resumption::new(ClientId { node: 1, number: 2 });
        resumption.set_ticket(vec![7]);
        assert_eq!(due(&mut resumption.reports.lock(), u64::MAX), []);
        resumption.set_registered();
        let term = 3;
        let ticket = vec![7];
        let sent = due(&mut resumption.reports.lock(), 0);
        assert_eq!(sent, [TunnelMessage::Ticket { term, ticket }]);
    }

    #[test]
    fn progress_waits_for_its_commit_and_is_skipped_only_if_nothing_is_lost() {
        let queued = [
            (10, progress(1, 1, false)),
            (11, progress(1, 2, true)),
            (12, progress(1, 3, false)),
            (13, progress(2, 1, false)),
            (20, progress(2, 2, false)),
        ];
        let mut reports = Reports {
            progress: queued.iter().cloned().collect(),
            ..Reports::default()
        };
        let message = |index: usize| TunnelMessage::Progress(queued[index].1.clone());
        assert_eq!(due(&mut reports, 9), []);
        assert_eq!(due(&mut reports, 19), [1, 2, 3].map(message));
        assert_eq!(due(&mut reports, 20), [message(4)]);
    }
}
