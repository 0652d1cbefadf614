//! Transfers that use separate connections between nodes: snapshots, and requests for records.
//!
//! A fetch is a queue's request to read messages back from the journal. If a local record is
//! unreadable, the node asks the other replicas for their copy.
//!
//! A *host* is a running node. On a leader, a *driver* executes commands on the *shard*, which is
//! the state of one virtual host.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use menzil_cluster::{
    GroupId, NodeId, RecordCopy, SnapshotError, SnapshotReceiver, SnapshotSender, StagedSnapshot,
};
use menzil_core::{Command, FetchRequest};
use menzil_model::fact::{read_chunk, read_message};
use menzil_model::{FactIndex, Message, Sequence};

use super::driver::Input;
use super::host::Host;
use super::world::World;
use super::{Bug, CheckResult, ensure};

/// The messages of a fetch; `None` for one that is damaged on every replica.
type Fetched = Vec<(Sequence, Option<Arc<Message>>)>;

/// A snapshot of one Raft group on its way from the leader to another node.
pub(super) struct Transfer {
    group: GroupId,
    from: NodeId,
    /// The step at which the sending node started.
    sender_start_step: u64,
    to: NodeId,
    sender_state: SnapshotSender,
    pieces: VecDeque<Vec<u8>>,
    /// The receiver's state, and the step at which the receiver started.
    receiver_state: Option<(SnapshotReceiver, u64)>,
    /// The completely received snapshot, until it is installed.
    staged: Option<StagedSnapshot>,
}

impl Transfer {
    pub(super) fn new(
        from: &Host,
        group: GroupId,
        to: NodeId,
        sender_state: SnapshotSender,
    ) -> Self {
        Self {
            group,
            from: from.id,
            sender_start_step: from.start_step,
            to,
            sender_state,
            pieces: VecDeque::new(),
            receiver_state: None,
            staged: None,
        }
    }
}

enum Progress {
    Unfinished,
    Installed,
}

/// Why a transfer has ended early.
#[derive(Debug)]
enum TransferError {
    SenderDown,
    ReceiverDown,
    ReceiverRestarted,
    NoConnection,
    Snapshot(SnapshotError),
}

impl fmt::Display for TransferError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SenderDown => f.write_str("the sender is down"),
            Self::ReceiverDown => f.write_str("the receiver is down"),
            Self::ReceiverRestarted => f.write_str("the receiver has restarted"),
            Self::NoConnection => f.write_str("no connection"),
            Self::Snapshot(error) => error.fmt(f),
        }
    }
}

impl From<SnapshotError> for TransferError {
    fn from(error: SnapshotError) -> Self {
        Self::Snapshot(error)
    }
}

impl TransferError {
    /// Whether no simulated fault can explain the error.
    fn is_bug(&self) -> bool {
        matches!(
            self,
            Self::Snapshot(
                SnapshotError::Malformed | SnapshotError::MissingRecords | SnapshotError::State(_)
            )
        )
    }
}

impl World {
    pub(super) fn run_transfers(&mut self) -> CheckResult {
        for mut transfer in std::mem::take(&mut self.env.transfers) {
            let group = transfer.group;
            let from = transfer.from;
            let to = transfer.to;
            let is_sent = match self.advance(&mut transfer) {
                Ok(Progress::Unfinished) => {
                    self.env.transfers.push(transfer);
                    continue;
                }
                Ok(Progress::Installed) => true,
                Err(error) => {
                    self.env.trace_event(format_args!(
                        "snapshot of {group:?} from {from} to {to}: {error}"
                    ));
                    ensure(!error.is_bug(), || error.to_string())?;
                    false
                }
            };
            if let Some((receiver_state, start_step)) = transfer.receiver_state
                && let Some(host) = self.host_unless_restarted(to, start_step)
            {
                host.engine.abandon_snapshot(&receiver_state);
            }
            if let Some(host) = self.host_unless_restarted(from, transfer.sender_start_step) {
                host.engine.end_snapshot(group, to, is_sent);
            }
        }
        Ok(())
    }

    fn host_unless_restarted(&mut self, id: NodeId, start_step: u64) -> Option<&mut Host> {
        self.hosts
            .get_mut(&id)
            .filter(|host| host.start_step == start_step)
    }

    /// Runs the sender or the receiver once. An error ends the transfer, and the caller decides
    /// whether it also fails the run.
    fn advance(&mut self, transfer: &mut Transfer) -> Result<Progress, TransferError> {
        if !self.env.prng.one_in(2) {
            return self.receive_piece(transfer);
        }
        if transfer.pieces.is_empty() && transfer.staged.is_none() {
            self.send_piece(transfer)?;
        }
        Ok(Progress::Unfinished)
    }

    fn send_piece(&mut self, transfer: &mut Transfer) -> Result<(), TransferError> {
        let Transfer {
            group, from, to, ..
        } = *transfer;
        let sender = self
            .host_unless_restarted(from, transfer.sender_start_step)
            .ok_or(TransferError::SenderDown)?;
        sender
            .engine
            .check_snapshot_source(group, &transfer.sender_state)?;
        if !self.env.network.is_connected(from, to) {
            return Err(TransferError::NoConnection);
        }

        let mut has_asked_replicas = false;
        let mut is_lossy = false;
        let mut ask_for_record = |fact| {
            let copy = self.ask_replicas(from, group, fact);
            has_asked_replicas = true;
            is_lossy = is_lossy || copy == RecordCopy::Damaged;
            copy
        };
        let piece = transfer
            .sender_state
            .next_piece(&self.hosts[&from].journal, &mut ask_for_record);
        // The sender may lack a record only if its disk corrupts reads, if an earlier snapshot was
        // incomplete, or if a full disk made it free records during this snapshot.
        let may_lack_records = self.env.scenario.has_read_corruption
            || self.env.has_lossy_snapshot
            || self.nodes_ever_full.contains(&from);
        assert!(
            may_lack_records || !has_asked_replicas,
            "a record for a snapshot cannot be read on node {from}"
        );
        self.env.has_lossy_snapshot |= is_lossy;
        transfer.pieces.extend(piece?);
        Ok(())
    }

    /// Stores the next piece, or installs the complete snapshot.
    fn receive_piece(&mut self, transfer: &mut Transfer) -> Result<Progress, TransferError> {
        let Transfer {
            group, from, to, ..
        } = *transfer;
        let host = self.hosts.get_mut(&to).ok_or(TransferError::ReceiverDown)?;
        let begin = || (host.engine.begin_snapshot(), host.start_step);
        let (receiver_state, start_step) = transfer.receiver_state.get_or_insert_with(begin);
        if *start_step != host.start_step {
            return Err(TransferError::ReceiverRestarted);
        }
        if host.paused_until > self.env.step {
            return Ok(Progress::Unfinished);
        }

        if let Some(staged) = transfer.staged.take() {
            transfer.receiver_state = None;
            host.engine
                .install_snapshot(staged)
                .expect("a snapshot makes a valid replica");
            self.env.trace_event(format_args!(
                "node {to} has a snapshot of {group:?} from {from}"
            ));
            self.env.report.increment("snapshots", 1);
            return Ok(Progress::Installed);
        }
        if let Some(piece) = transfer.pieces.pop_front() {
            transfer.staged = receiver_state.add_piece(&host.journal, &piece)?;
        }
        Ok(Progress::Unfinished)
    }

    /// Asks the other reachable voters for the record with index `fact`, and returns the best
    /// answer.
    fn ask_replicas(&self, requester: NodeId, group: GroupId, fact: u64) -> RecordCopy {
        let Some(status) = self.hosts[&requester].engine.status(group) else {
            return RecordCopy::Unknown;
        };
        let others = status
            .members
            .voters
            .into_iter()
            .filter(|id| *id != requester);
        RecordCopy::combine(others.map(|id| match self.hosts.get(&id) {
            Some(host) if self.env.network.is_connected(requester, id) => {
                host.read_record_for_peer(group, fact)
            }
            _ => RecordCopy::Unknown,
        }))
    }

    /// Answers the fetches of the shards that the node leads, once their records are committed.
    pub(super) fn run_fetches(&mut self, id: NodeId) -> CheckResult {
        let groups = self.hosts[&id]
            .drivers
            .iter()
            .flat_map(|(group, driver)| std::iter::repeat_n(*group, driver.fetches.len()));
        for group in groups.collect::<Vec<_>>() {
            let driver = &self.hosts[&id].drivers[&group];
            let Some((queue, wanted)) = driver.fetches.front() else {
                continue;
            };
            let is_committed =
                |request: &FetchRequest| request.origin.index <= driver.leadership.committed();
            if driver.leadership.is_log_closed() || !wanted.iter().all(is_committed) {
                continue;
            }
            let queue = *queue;
            let mut repairs = 0;
            let messages = self.read_messages(id, group, wanted, &mut repairs)?;
            let host = self.hosts.get_mut(&id).expect("it runs");
            let driver = host.drivers.get_mut(&group).expect("it leads");
            if let Some(messages) = messages {
                driver.fetches.pop_front();
                driver
                    .queued_commands
                    .push(Input::Command(Command::Fetched { queue, messages }));
                self.env
                    .report
                    .increment("records read from another replica", repairs);
            } else {
                // Retry this fetch after the others.
                driver.fetches.rotate_left(1);
            }
        }
        Ok(())
    }

    /// Reads the messages of a fetch. Returns `None` if the read must be retried. `repairs` counts
    /// the records that were requested from other replicas.
    pub(super) fn read_messages(
        &self,
        id: NodeId,
        group: GroupId,
        wanted: &[FetchRequest],
        repairs: &mut u64,
    ) -> CheckResult<Option<Fetched>> {
        let mut messages = Vec::new();
        for wanted in wanted {
            let Some(mut records) = self.read_records(id, group, wanted, repairs) else {
                return Ok(None);
            };
            // The last record is the publish, and those before it are the chunks of its body.
            let message = records
                .pop()
                .map(|record| {
                    let chunks: Result<_, _> =
                        records.iter().map(|chunk| read_chunk(chunk)).collect();
                    read_message(&record, wanted.origin.part, chunks?)
                })
                .transpose()
                .map_err(|error| format!("a fetch fails: {error}"))?;
            messages.push((wanted.sequence, message));
        }
        Ok(Some(messages))
    }

    /// Reads a message's records. Returns an empty list if one is damaged on every replica, and
    /// `None` if the read must be retried.
    fn read_records(
        &self,
        id: NodeId,
        group: GroupId,
        wanted: &FetchRequest,
        repairs: &mut u64,
    ) -> Option<Vec<Vec<u8>>> {
        let host = &self.hosts[&id];
        let leadership = &host.drivers[&group].leadership;
        let mut records = Vec::new();
        for fact in wanted.chunks.indexes().chain([wanted.origin.index]) {
            let record = leadership.locate(FactIndex(fact));
            let copy = match host.journal.payload(leadership.shard, record) {
                Ok(record) => RecordCopy::Found(record),
                Err(_) if self.env.bug == Some(Bug::DropDamaged) => RecordCopy::Damaged,
                Err(_) => {
                    *repairs += 1;
                    self.ask_replicas(id, group, fact)
                }
            };
            match copy {
                RecordCopy::Found(record) => records.push(record),
                RecordCopy::Damaged => return Some(Vec::new()),
                RecordCopy::Unknown => return None,
            }
        }
        Some(records)
    }
}
