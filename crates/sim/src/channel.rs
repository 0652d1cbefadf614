//! The client-side state of a channel.

use std::collections::{BTreeMap, VecDeque};

use menzil_core::{ChannelKey, Reply};

use crate::body::MessageNumber;
use crate::oracle::Oracle;

/// The kind of traffic that a channel generates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Publishes in confirm mode.
    Publisher,
    /// Consumes and acknowledges, and publishes in confirm mode on the same channel.
    Worker,
    /// Consumes, acknowledges, rejects, requeues, cancels.
    Consumer,
    /// Consumes without acknowledgements.
    AutoAckConsumer,
    /// Uses `basic.get`, and occasionally purges a queue.
    Getter,
    /// Publishes and settles in transactions.
    Transactor,
    /// Publishes without confirms.
    UnconfirmedPublisher,
    /// Declares, binds and deletes queues and exchanges at random.
    TopologyChanger,
}

/// The lifecycle state of a channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Not opened.
    Closed,
    /// `channel.open` was sent. Other requests may follow without waiting for the reply.
    Open,
    /// `channel.close` was sent.
    Closing,
}

/// The kind of a request that expects a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Open,
    Close,
    ConfirmSelect,
    TxSelect,
    TxCommit,
    TxRollback,
    Qos,
    Consume,
    Cancel,
    Get,
    Purge,
    Recover,
    ExchangeDeclare,
    ExchangeDelete,
    ExchangeBind,
    ExchangeUnbind,
    QueueDeclare,
    QueueDelete,
    QueueBind,
    QueueUnbind,
}

/// A channel's pending requests, unconfirmed publishes, deliveries and consumers.
#[derive(Debug)]
pub(crate) struct Channel {
    pub(crate) number: u16,
    pub(crate) role: Role,
    pub(crate) state: State,
    /// Requests that wait for their reply, in order.
    pub(crate) pending: VecDeque<RequestKind>,
    /// The sequence number of the last publish in confirm mode.
    pub(crate) sequence: u64,
    /// The messages that await a confirm, by sequence number.
    pub(crate) unconfirmed: BTreeMap<u64, MessageNumber>,
    /// The tags of unacknowledged deliveries.
    pub(crate) deliveries: Vec<u64>,
    /// The `no_ack` flag of each consumer that has not been cancelled, by consumer tag.
    pub(crate) consumers: BTreeMap<Vec<u8>, bool>,
    /// The number of consumers started so far, including cancelled ones.
    pub(crate) consumer_count: u64,
    /// The `no_ack` flag of the pending `basic.get`.
    pub(crate) get_no_ack: bool,
    /// The number of publishes and settlements in the open transaction.
    pub(crate) transaction_operations: u64,
    /// Whether the workload has run the setup step that precedes the channel's regular traffic.
    pub(crate) is_set_up: bool,
}

impl Channel {
    pub(crate) fn new(number: u16, role: Role) -> Self {
        Self {
            number,
            role,
            state: State::Closed,
            pending: VecDeque::new(),
            sequence: 0,
            unconfirmed: BTreeMap::new(),
            deliveries: Vec::new(),
            consumers: BTreeMap::new(),
            consumer_count: 0,
            get_no_ack: false,
            transaction_operations: 0,
            is_set_up: false,
        }
    }

    /// Whether a `basic.get` is waiting for its reply.
    pub(crate) fn has_pending_get(&self) -> bool {
        self.pending.contains(&RequestKind::Get)
    }

    /// Checks that `reply` answers the oldest pending request. Violations are reported to the
    /// oracle, which is the reference model of the broker.
    pub(crate) fn on_reply(&mut self, reply: &Reply, oracle: &mut Oracle) {
        if *reply == Reply::ChannelClosed {
            // Closing the channel drops a `basic.get` that is still waiting for its message.
            self.pending.retain(|pending| *pending != RequestKind::Get);
        }
        if *reply == Reply::RecoverOk {
            self.deliveries.clear();
        }
        let pending = self.pending.pop_front();
        if pending != Some(request_kind(reply)) {
            oracle.fail(format!("{reply:?} answers {pending:?}"));
        }
    }

    /// Records a delivery. `consumer_tag` is `None` for the reply to a `basic.get`.
    pub(crate) fn on_delivery(
        &mut self,
        consumer_tag: Option<&[u8]>,
        delivery_tag: u64,
        _number: MessageNumber,
        oracle: &mut Oracle,
    ) {
        let no_ack = if let Some(tag) = consumer_tag {
            let Some(no_ack) = self.consumers.get(tag) else {
                // The node may have sent the delivery before it received the cancel.
                if self.pending.contains(&RequestKind::Cancel) {
                    self.deliveries.push(delivery_tag);
                } else {
                    oracle.fail("a delivery for a consumer that is not there".to_owned());
                }
                return;
            };
            *no_ack
        } else {
            if self.pending.pop_front() != Some(RequestKind::Get) {
                oracle.fail("basic.get-ok that nobody asked for".to_owned());
            }
            self.get_no_ack
        };
        if !no_ack {
            self.deliveries.push(delivery_tag);
        }
    }

    pub(crate) fn on_confirm(
        &mut self,
        key: ChannelKey,
        sequence: u64,
        multiple: bool,
        accepted: bool,
        oracle: &mut Oracle,
    ) {
        let mut covered = Vec::new();
        if multiple {
            let rest = self.unconfirmed.split_off(&(sequence + 1));
            covered.extend(std::mem::replace(&mut self.unconfirmed, rest).into_values());
        } else {
            covered.extend(self.unconfirmed.remove(&sequence));
        }
        if covered.is_empty() {
            oracle.fail(format!(
                "a verdict for publish {sequence} of {key:?}, which waits for none"
            ));
        }
        for number in covered {
            oracle.record_confirm(number, accepted);
        }
    }
}

fn request_kind(reply: &Reply) -> RequestKind {
    match reply {
        Reply::ChannelOpened => RequestKind::Open,
        Reply::ChannelClosed => RequestKind::Close,
        Reply::ExchangeDeclareOk => RequestKind::ExchangeDeclare,
        Reply::ExchangeDeleteOk => RequestKind::ExchangeDelete,
        Reply::ExchangeBindOk => RequestKind::ExchangeBind,
        Reply::ExchangeUnbindOk => RequestKind::ExchangeUnbind,
        Reply::QueueDeclareOk { .. } => RequestKind::QueueDeclare,
        Reply::QueueBindOk => RequestKind::QueueBind,
        Reply::QueueUnbindOk => RequestKind::QueueUnbind,
        Reply::QueuePurgeOk { .. } => RequestKind::Purge,
        Reply::QueueDeleteOk { .. } => RequestKind::QueueDelete,
        Reply::QosOk => RequestKind::Qos,
        Reply::ConsumeOk { .. } => RequestKind::Consume,
        Reply::CancelOk { .. } => RequestKind::Cancel,
        Reply::GetEmpty => RequestKind::Get,
        Reply::RecoverOk => RequestKind::Recover,
        Reply::ConfirmSelectOk => RequestKind::ConfirmSelect,
        Reply::TxSelectOk => RequestKind::TxSelect,
        Reply::TxCommitOk => RequestKind::TxCommit,
        Reply::TxRollbackOk => RequestKind::TxRollback,
    }
}
