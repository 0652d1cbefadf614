//! The state with which a client's connection continues on the next leader of its virtual host (ADR
//! 0037).
//!
//! The *entry node* is the cluster node that has the client's socket. It passes the connection's
//! bytes to and from the leader through a [`Relay`], which keeps a copy of the input. The leader
//! records each such client's [`Progress`] in the same Raft entry as the effects of its input, so
//! after a crash the relay knows exactly which input to send again.

use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Name, Table};

/// Identifies a connection in a cluster, across leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId {
    /// The entry node.
    pub node: u64,
    /// A random number that distinguishes the connections of that node.
    pub number: u64,
}

/// How much of a client's input was executed. A channel is left out if its counts have not changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The progress of each channel. An MQTT connection has only channel 0.
    pub channels: Vec<ChannelProgress>,
}

/// The counts of one channel since it was opened. They continue across leaders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChannelProgress {
    /// The channel's number.
    pub channel: u16,
    /// The ordinal of the `channel.open` that opened this channel on its connection, starting at 1.
    /// It distinguishes channels that reuse a number.
    pub open_ordinal: u64,
    /// The number of publishes that were executed or buffered in a transaction. A publish that
    /// closed the channel is not counted.
    pub publishes: u64,
    /// The number of other requests that succeeded, except acknowledgements and rejections.
    pub requests: u64,
    /// The number of publishes that were returned as unroutable.
    pub returned: u64,
    /// The recent publishes that were refused or returned, in ascending order.
    pub outcomes: Vec<Outcome>,
    /// The number of the last publish whose outcome may have been dropped from `outcomes`.
    pub outcomes_dropped_through: u64,
}

/// Consecutive publishes that were refused or returned in the same way. A channel's first publish
/// has number 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The first publish.
    pub first: u64,
    /// The last publish.
    pub last: u64,
    /// [`Outcome::NACKED`] or [`Outcome::RETURNED`]; for MQTT, the reason code.
    pub code: u8,
}

/// What a new leader needs to rebuild an AMQP 0-9-1 connection.
#[derive(Debug)]
pub struct ResumedClient<'a> {
    /// The authenticated user.
    pub user: Name,
    /// Whether the client accepts `basic.cancel` from the broker.
    pub cancel_notify: bool,
    /// The connection's channels.
    pub state: &'a ClientState,
}

/// The channels of an AMQP 0-9-1 connection, as its client knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientState {
    /// The number of times that the client has opened a channel.
    pub channels_opened: u64,
    /// The open channels.
    pub channels: Vec<ChannelState>,
}

/// An open channel, without its deliveries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChannelState {
    /// The counts from which the channel continues.
    pub progress: ChannelProgress,
    /// The last delivery tag.
    pub last_tag: u64,
    /// The sequence number of the last executed publish, or `None` if the channel is not in confirm
    /// mode.
    pub last_confirm: Option<u64>,
    /// Whether the channel is in transaction mode.
    pub is_transactional: bool,
    /// The unfinished work, for the relay that a planned move creates. It is not encoded.
    pub pending_work: PendingWork,
    /// The number of requests that are resent after a crash, up to the last `basic.consume`.
    pub resent_requests: u32,
    /// The number of upcoming publishes that are resent after a crash, and that an earlier leader
    /// may have executed.
    pub resent_publishes: u64,
    /// The prefetch count for new consumers.
    pub prefetch_next: u64,
    /// The channel-wide prefetch count.
    pub prefetch_channel: u64,
    /// The queue to which an empty name refers.
    pub last_queue: Option<Name>,
    /// The consumers, oldest first.
    pub consumers: Vec<ConsumerState>,
    /// The queues from which the channel may hold deliveries of `basic.get` or of cancelled consumers.
    pub held_queues: Vec<Name>,
    /// How many deliveries from before a crash count against the prefetch limit of the channel's only
    /// consumer, until [`RelayNotice::ReleasePrefetch`].
    pub reserved_prefetch: u16,
}

/// The unfinished work of a channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingWork {
    /// The number of deliveries that the client has not settled.
    pub deliveries: u64,
    /// The number of settlements in the open transaction.
    pub settlements: u64,
    /// Whether the open transaction has publishes.
    pub has_publishes: bool,
}

/// A consumer of a queue, or the channel's direct reply-to consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerState {
    /// The consumer tag.
    pub tag: Name,
    /// The queue's name, which is never empty.
    pub queue: Name,
    /// As in `basic.consume`.
    pub no_ack: bool,
    /// As in `basic.consume`.
    pub exclusive: bool,
    /// The consumer's prefetch count.
    pub prefetch: u64,
    /// As in `basic.consume`.
    pub arguments: Table,
    /// What the consumer has received.
    pub history: DeliveryHistory,
    /// The offset at which a stream consumer continues, if that is known.
    pub next_offset: Option<u64>,
}

/// What a consumer has received from earlier leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryHistory {
    /// The entry node runs 0.3.0, which does not report it.
    Unknown = 0,
    /// The consumer has received nothing.
    Empty = 1,
    /// The consumer has settled all that it has received.
    Settled = 2,
    /// The consumer may hold deliveries. The relay sends [`RelayNotice::Settled`] once it does not.
    Unsettled = 3,
}

/// A message about a channel from an AMQP 0-9-1 relay to the leader. It is sent as the consumer tag
/// of a `basic.cancel` with `nowait`, so it keeps its place in the input, and 0.3.0 ignores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayNotice {
    /// The client has settled all deliveries up to this tag, which preceded a crash.
    Settled(u64),
    /// It is unknown which deliveries the client has settled, so the channel must close.
    AmbiguousSettlement,
    /// [`ChannelState::reserved_prefetch`] no longer applies.
    ReleasePrefetch,
}

impl RelayNotice {
    const PREFIX: &str = "amq.menzil-relay.";

    /// Returns the consumer tag that stands for the notice.
    pub fn to_tag(self) -> String {
        match self {
            Self::Settled(tag) => format!("{}settled.{tag}", Self::PREFIX),
            Self::AmbiguousSettlement => format!("{}ambiguous", Self::PREFIX),
            Self::ReleasePrefetch => format!("{}release", Self::PREFIX),
        }
    }

    /// The inverse of [`RelayNotice::to_tag`].
    pub fn from_tag(tag: &[u8]) -> Option<Self> {
        match str::from_utf8(tag).ok()?.strip_prefix(Self::PREFIX)? {
            "ambiguous" => Some(Self::AmbiguousSettlement),
            "release" => Some(Self::ReleasePrefetch),
            other => other
                .strip_prefix("settled.")?
                .parse()
                .ok()
                .map(Self::Settled),
        }
    }
}

/// A protocol's state machine on the entry node, between the client and its current leader.
///
/// Invariants: the client never gets a part of a message without the rest, and input is kept until
/// a [`Progress`] shows that it was executed.
pub trait Relay: Send + Sync {
    /// Handles bytes from the client. They begin with the handshake, which is passed on but not
    /// kept for resending.
    fn on_client_input(&mut self, now_ms: u64, bytes: &[u8], out: &mut RelayOutput);

    /// Takes bytes from the leader.
    fn on_leader_output(&mut self, now_ms: u64, bytes: &[u8], out: &mut RelayOutput);

    /// Handles progress that the leader has committed. It may arrive before the leader's responses
    /// to the same input.
    fn on_progress(&mut self, progress: &Progress);

    /// Sets whether the connection is waiting for a leader. During the wait, the relay answers
    /// heartbeats itself and tells a publisher when it is blocked. The wait may end without
    /// [`Relay::resume`], in which case both byte streams continue where they stopped.
    fn set_waiting(&mut self, now_ms: u64, is_waiting: bool, out: &mut RelayOutput);

    /// Continues the connection after a leader's crash, given all the progress that the new leader
    /// has. The relay answers the requests that were executed, replaces `out.to_leader` with the
    /// input that was not executed, and ends the wait.
    ///
    /// Returns the encoded state from which the leader rebuilds the connection, or the reason why
    /// the connection must be closed.
    fn resume(
        &mut self,
        now_ms: u64,
        progress: &Progress,
        out: &mut RelayOutput,
    ) -> Result<Vec<u8>, String>;

    /// Reports that the client has disconnected. A later [`Relay::resume`] must then restore
    /// nothing that would lose messages by sending them to that client.
    fn on_client_disconnected(&mut self) {}

    /// Drops the kept input, and from now on only passes both byte streams on. This is called if
    /// the leader has opened the connection as one that cannot be resumed, and will therefore never
    /// report a [`Progress`] for it.
    fn switch_to_passthrough(&mut self);

    /// Returns how long the client may be silent according to its heartbeat or keep-alive, or
    /// `None` if there is no limit.
    fn idle_timeout_ms(&self) -> Option<u64>;

    /// Whether the caller should read from the client. This is false while the kept input is at its
    /// limit.
    fn wants_input(&self) -> bool;

    /// The memory that the relay holds, in bytes.
    fn buffered_bytes(&self) -> usize;

    /// When [`Relay::on_timer`] is due.
    fn deadline_ms(&self) -> Option<u64>;

    /// Sends heartbeats during a wait, and frees idle buffers. May be called early.
    fn on_timer(&mut self, now_ms: u64, out: &mut RelayOutput);

    /// Whether the client has been told that the connection is closed.
    fn is_closed(&self) -> bool;

    /// Whether the leader has completed the handshake.
    fn is_open(&self) -> bool;
}

/// The bytes that a [`Relay`] has produced. The relay appends to the buffers, and the caller
/// removes what it has sent.
#[derive(Debug, Default)]
pub struct RelayOutput {
    /// The bytes to send to the client.
    pub to_client: Vec<u8>,
    /// The bytes to send to the leader.
    pub to_leader: Vec<u8>,
}

impl Outcome {
    /// The publish was refused.
    pub const NACKED: u8 = 1;
    /// The publish was returned as unroutable, and accepted.
    pub const RETURNED: u8 = 2;
}

impl Progress {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_list(&self.channels, ChannelProgress::encode, out);
    }

    /// The inverse of [`Progress::encode`].
    pub fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let channels = read_list(reader, ChannelProgress::decode)?;
        Some(Self { channels })
    }
}

impl ChannelProgress {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(self.channel);
        let counts = [
            self.publishes,
            self.requests,
            self.returned,
            self.outcomes_dropped_through,
        ];
        out.put_varint(self.open_ordinal);
        put_numbers(counts, out);
        let put = |outcome: &Outcome, out: &mut Vec<u8>| {
            put_numbers([outcome.first, outcome.last], out);
            out.put_u8(outcome.code);
        };
        put_list(&self.outcomes, put, out);
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let channel = reader.u16().ok()?;
        let [
            open_ordinal,
            publishes,
            requests,
            returned,
            outcomes_dropped_through,
        ] = read_numbers(reader)?;
        let outcomes = read_list(reader, |reader| {
            let [first, last] = read_numbers(reader)?;
            let code = reader.u8().ok()?;
            Some(Outcome { first, last, code })
        })?;
        Some(Self {
            channel,
            open_ordinal,
            publishes,
            requests,
            returned,
            outcomes,
            outcomes_dropped_through,
        })
    }
}

impl ClientState {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.channels_opened);
        put_list(&self.channels, ChannelState::encode, out);
        // Release 0.3.0 neither writes nor reads the rest.
        for channel in &self.channels {
            out.put_u16(channel.reserved_prefetch);
            put_list(
                &channel.held_queues,
                |name, out| out.put_short_string(name.as_bytes()),
                out,
            );
        }
    }

    /// The inverse of [`ClientState::encode`].
    pub fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let mut state = Self {
            channels_opened: reader.varint().ok()?,
            channels: read_list(reader, ChannelState::decode)?,
        };
        if !reader.is_empty() {
            for channel in &mut state.channels {
                channel.reserved_prefetch = reader.u16().ok()?;
                channel.held_queues = read_list(reader, read_name)?;
            }
        }
        Some(state)
    }
}

impl ChannelState {
    // The layout of the encoded flags. Release 0.3.0 ignores all but the lowest two bits.
    const TRANSACTIONAL: u64 = 1;
    const RESENT_REQUESTS_SHIFT: u32 = 8;

    fn encode(&self, out: &mut Vec<u8>) {
        self.progress.encode(out);
        // The number is stored plus one, so that 0 can stand for `None`.
        let confirm = self.last_confirm.map_or(0, |last| last + 1);
        let mut flags = u64::from(self.resent_requests) << Self::RESENT_REQUESTS_SHIFT;
        if self.is_transactional {
            flags |= Self::TRANSACTIONAL;
        }
        put_numbers([self.last_tag, confirm, flags], out);
        put_numbers(
            [
                self.resent_publishes,
                self.prefetch_next,
                self.prefetch_channel,
            ],
            out,
        );
        out.put_short_string(self.last_queue.as_ref().map_or(b"", Name::as_bytes));
        put_list(&self.consumers, ConsumerState::encode, out);
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let progress = ChannelProgress::decode(reader)?;
        let [last_tag, confirm, flags] = read_numbers(reader)?;
        let [resent_publishes, prefetch_next, prefetch_channel] = read_numbers(reader)?;
        let last_queue = read_name(reader)?;
        Some(Self {
            progress,
            last_tag,
            last_confirm: confirm.checked_sub(1),
            is_transactional: flags & Self::TRANSACTIONAL != 0,
            pending_work: PendingWork::default(),
            resent_requests: u32::try_from(flags >> Self::RESENT_REQUESTS_SHIFT).ok()?,
            resent_publishes,
            prefetch_next,
            prefetch_channel,
            last_queue: (!last_queue.is_empty()).then_some(last_queue),
            consumers: read_list(reader, ConsumerState::decode)?,
            held_queues: Vec::new(),
            reserved_prefetch: 0,
        })
    }
}

impl ConsumerState {
    // The layout of the encoded flags. Release 0.3.0 ignores all but the lowest two bits.
    const NO_ACK: u64 = 1;
    const EXCLUSIVE: u64 = 2;
    const HISTORY_SHIFT: u32 = 2;
    const OFFSET_SHIFT: u32 = 8;

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_short_string(self.tag.as_bytes());
        out.put_short_string(self.queue.as_bytes());
        // The offset is stored plus one, so that 0 can stand for `None`.
        let offset = self
            .next_offset
            .and_then(|next| next.checked_add(1)?.checked_mul(1 << Self::OFFSET_SHIFT));
        let mut flags = offset.unwrap_or(0) | ((self.history as u64) << Self::HISTORY_SHIFT);
        if self.no_ack {
            flags |= Self::NO_ACK;
        }
        if self.exclusive {
            flags |= Self::EXCLUSIVE;
        }
        put_numbers([flags, self.prefetch], out);
        out.put_long_string(self.arguments.as_bytes());
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let tag = read_name(reader)?;
        let queue = read_name(reader)?;
        let [flags, prefetch] = read_numbers(reader)?;
        Some(Self {
            tag,
            queue,
            no_ack: flags & Self::NO_ACK != 0,
            exclusive: flags & Self::EXCLUSIVE != 0,
            prefetch,
            arguments: Table::copy_from(reader.long_string().ok()?).ok()?,
            history: match (flags >> Self::HISTORY_SHIFT) & 3 {
                1 => DeliveryHistory::Empty,
                2 => DeliveryHistory::Settled,
                3 => DeliveryHistory::Unsettled,
                _ => DeliveryHistory::Unknown,
            },
            next_offset: (flags >> Self::OFFSET_SHIFT).checked_sub(1),
        })
    }
}

/// Appends the number of items and each item.
pub fn put_list<T>(items: &[T], put: impl Fn(&T, &mut Vec<u8>), out: &mut Vec<u8>) {
    out.put_varint(items.len() as u64);
    for item in items {
        put(item, out);
    }
}

/// Reads a list that [`put_list`] wrote. `read` must consume at least one byte, so that a corrupt
/// count fails at the end of the input.
pub fn read_list<T>(
    reader: &mut Reader<'_>,
    mut read: impl FnMut(&mut Reader<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    (0..reader.varint().ok()?).map(|_| read(reader)).collect()
}

/// Appends each number as a varint.
pub fn put_numbers<const N: usize>(numbers: [u64; N], out: &mut Vec<u8>) {
    for number in numbers {
        out.put_varint(number);
    }
}

/// The inverse of [`put_numbers`].
pub fn read_numbers<const N: usize>(reader: &mut Reader<'_>) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = reader.varint().ok()?;
    }
    Some(numbers)
}

/// Reads a short string.
pub fn read_name(reader: &mut Reader<'_>) -> Option<Name> {
    Name::new(reader.short_string().ok()?)
}
