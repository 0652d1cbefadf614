//! Message identifiers, by which the destination of a shovel or federation link recognizes a
//! message that it already has (ADR 0033).
//!
//! A consumer with [`ARGUMENT`] gets a [`MessageId`] in place of the consumer tag of each delivery.
//! The link passes the numbers on in [`Identify`], before it publishes the messages. In AMQP 1.0,
//! the source sends the identifier in the delivery tag, and the link passes the numbers on in a
//! property of `flow`.

use menzil_model::{Name, Table, Value};
use twox_hash::XxHash3_128;

/// The capability that a broker announces if it sends and accepts message identifiers.
pub const CAPABILITY: &str = "menzil.message_ids";
/// The consumer argument that requests message identifiers. Its value is the name under which a
/// stream stores the offset of the shovel or federation link. In AMQP 1.0 it is a property of
/// `attach`, and of `flow` for [`Identify`].
pub const ARGUMENT: &str = "x-menzil-message-ids";

/// A special consumer tag. A link that is being deleted cancels this tag before its real consumer
/// tag, to tell the source broker that it no longer needs the queue. Earlier releases ignore it,
/// like any unknown tag. In AMQP 1.0, a closing detach has the same meaning.
#[doc(hidden)]
pub const RELEASE_TAG: &str = "amq.menzil.release";
/// The most message identifiers in one [`Identify`], so that it fits in the smallest frame.
pub const IDS_MAX: usize = 500;
/// The bit that a link sets in the identifier of a message that it may have sent before.
pub const RESENT: u64 = 1;

/// One in this many deliveries to a shovel or federation link waits until the earlier
/// acknowledgements are committed. This limits the redeliveries after a crash.
pub(crate) const SYNC_PERIOD: u64 = 4096;
/// The first byte of a consumer tag that holds a message identifier. No real tag starts with it,
/// because it is not valid in UTF-8.
const ID_TAG_MARKER: u8 = 0xff;
/// The bit that the source broker sets in a consumer tag if it has the message only in memory. This
/// is the same bit as [`RESENT`], which is used only toward the destination. Version 0.2.0 neither
/// sets nor reads it.
const TRANSIENT: u8 = 1;

/// Identifies a message of a queue, across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageId {
    /// Identifies the queue, uniquely across brokers.
    pub source: u64,
    /// Identifies the message within its queue. The [`RESENT`] bit is always clear.
    pub number: u64,
}

impl MessageId {
    /// Decodes the message identifier in the consumer tag of a delivery, if it has one.
    pub fn of_tag(tag: &[u8]) -> Option<Self> {
        let (source, number) = tag.strip_prefix(&[ID_TAG_MARKER])?.split_first_chunk()?;
        Some(Self {
            source: u64::from_be_bytes(*source),
            number: u64::from_be_bytes(number.try_into().ok()?) & !RESENT,
        })
    }

    /// Encodes the identifier as a consumer tag of 17 bytes: the marker, and then `source` and
    /// `number` in big-endian order.
    pub(crate) fn to_consumer_tag(self, is_durable: bool) -> Name {
        let mut tag = [ID_TAG_MARKER; 17];
        let [_, rest @ ..] = &mut tag;
        let number = self.number | if is_durable { 0 } else { TRANSIENT.into() };
        *rest = (u128::from(self.source) << 64 | u128::from(number)).to_be_bytes();
        Name::truncated_from(&tag)
    }
}

/// Whether a delivery's consumer tag marks the message as lost if the source broker restarts.
#[doc(hidden)]
pub fn is_transient(tag: &[u8]) -> bool {
    MessageId::of_tag(tag).is_some() && tag.last().is_some_and(|byte| byte & TRANSIENT != 0)
}

/// Whether the name has the form that shovels and federation links use to store their stream
/// offsets: `shovel-ID: NAME` or `federation-ID: NAME`, with eight hexadecimal digits as the ID.
#[doc(hidden)]
pub fn is_link_name(name: &[u8]) -> bool {
    const BYTES_MAX: usize = 253;
    let rest = name
        .strip_prefix(b"shovel-")
        .or_else(|| name.strip_prefix(b"federation-"));
    let Some((id, rest)) = rest.and_then(<[u8]>::split_first_chunk::<8>) else {
        return false;
    };
    let has_valid_id = id.iter().all(u8::is_ascii_hexdigit);
    has_valid_id && rest.starts_with(b": ") && name.len() <= BYTES_MAX
}

/// Whether this is the name of a queue or exchange that a shovel or federation link declares on its
/// source broker.
pub(crate) fn is_forwarding_object_name(name: &[u8]) -> bool {
    is_link_name(name) || name.starts_with(b"federation: ")
}

/// Returns a hash of the name of the link that consumes with these arguments, or `None` if the
/// consumer is not a link. An argument that is not a string counts as the empty name.
pub(crate) fn consumer_link_hash(arguments: &Table) -> Option<u64> {
    let Value::LongString(name) = arguments.find(ARGUMENT.as_bytes())? else {
        return Some(hash_with_seed(0, &[]));
    };
    Some(hash_with_seed(0, name))
}

/// `confirm.identify`: assigns message identifiers to the channel's next publishes, so that
/// duplicates can be detected.
#[derive(Clone, Debug, Default)]
pub struct Identify {
    /// Identifies the shovel or federation link; see [`link_id`]. Message identifiers are compared
    /// only with those of the same link.
    pub link: u64,
    /// The link's prefetch count, which sets how many message identifiers are remembered.
    pub prefetch: u16,
    /// One message identifier for each of the next publishes.
    pub ids: Vec<u64>,
}

impl Identify {
    /// Encodes the request for AMQP 1.0: the fields in order, big-endian.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = [&self.link.to_be_bytes()[..], &self.prefetch.to_be_bytes()].concat();
        bytes.extend(self.ids.iter().flat_map(|id| id.to_be_bytes()));
        bytes
    }

    /// Reverses [`Identify::encode`].
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (link, rest) = bytes.split_first_chunk()?;
        let (prefetch, rest) = rest.split_first_chunk()?;
        let (ids, rest) = rest.as_chunks();
        rest.is_empty().then(|| Self {
            link: u64::from_be_bytes(*link),
            prefetch: u16::from_be_bytes(*prefetch),
            ids: ids.iter().copied().map(u64::from_be_bytes).collect(),
        })
    }
}

/// Returns the maximum number of messages that a source broker redelivers after a crash. These are
/// the unacknowledged messages (one prefetch count) and those whose acknowledgements were not
/// committed (another prefetch count, plus [`SYNC_PERIOD`]). A third prefetch count and 1024
/// messages are added as a margin for reordered deliveries.
pub(crate) fn redeliveries_after_crash_max(prefetch: u16) -> u32 {
    const SYNC_PERIOD_AND_MARGIN: u32 = 4096 + 1024;
    3 * u32::from(prefetch) + SYNC_PERIOD_AND_MARGIN
}

/// Computes the ID of a shovel or federation link by hashing its [`MessageId::source`] with these
/// names.
pub fn link_id(source: u64, names: &[&[u8]]) -> u64 {
    names
        .iter()
        .fold(source, |seed, name| hash_with_seed(seed, name))
}

#[expect(clippy::cast_possible_truncation, reason = "half of a hash")]
pub(crate) fn hash_with_seed(seed: u64, bytes: &[u8]) -> u64 {
    XxHash3_128::oneshot_with_seed(seed, bytes) as u64
}
