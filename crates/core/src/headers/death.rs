//! Dead-letter history: RabbitMQ 4's `x-death`, `x-first-death-*` and `x-last-death-*` headers.
//!
//! The history is stored in the headers. The message's notes (internal metadata that no client can
//! write) record that the broker wrote those headers, and keep the keys of a removed `BCC` header.

use menzil_amqp1_codec::with_last_death;
use menzil_model::table::{Fields, write_value};
use menzil_model::wire::{Reader, Writer};
use menzil_model::{Message, Name, Properties, QueueId, Value, fact::Why};
use smallvec::SmallVec;

use crate::api::mqtt::TopicNotes;
use crate::arguments::{as_string, parse_expiration};

/// The exchange that message traces are published to.
pub(crate) const TRACE_EXCHANGE: &str = "amq.rabbitmq.trace";

/// Why a message is dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum DeadLetterReason {
    /// The message's TTL expired.
    Expired,
    /// A consumer rejected the message.
    Rejected,
    /// The queue exceeded its length limit.
    MaxLength,
    /// The message exceeded the delivery limit.
    DeliveryLimit,
}

impl DeadLetterReason {
    fn header_value(self) -> &'static [u8] {
        match self {
            Self::Expired => b"expired",
            Self::Rejected => REJECTED,
            Self::MaxLength => b"maxlen",
            Self::DeliveryLimit => b"delivery_limit",
        }
    }

    /// Converts the removal reason stored in a journal fact. Returns `None` if it does not cause
    /// dead-lettering.
    pub(crate) fn from_removal_reason(why: Why) -> Option<Self> {
        Some(match why {
            Why::Expired => Self::Expired,
            Why::Rejected => Self::Rejected,
            Why::Overflow => Self::MaxLength,
            Why::DeliveryLimit => Self::DeliveryLimit,
            Why::Acknowledged | Why::Purged | Why::Damaged => return None,
        })
    }

    /// Returns the reason as it is stored in a journal fact.
    pub(crate) fn to_removal_reason(self) -> Why {
        match self {
            Self::Expired => Why::Expired,
            Self::Rejected => Why::Rejected,
            Self::MaxLength => Why::Overflow,
            Self::DeliveryLimit => Why::DeliveryLimit,
        }
    }
}

/// One dead-lettering event, and where the message is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadLetterEvent<'a> {
    /// The queue that dead-letters the message.
    pub(crate) queue: &'a Name,
    pub(crate) reason: DeadLetterReason,
    /// The time of dead-lettering, in milliseconds since 1970.
    pub(crate) now: u64,
    /// The dead-letter exchange.
    pub(crate) exchange: &'a Name,
    /// The dead-letter routing key. If `None`, the message keeps its routing keys.
    pub(crate) routing_key: Option<&'a Name>,
    /// Whether to trust an `x-death` header that a client published, as RabbitMQ did before 4.0.
    pub(crate) trusts_client_headers: bool,
}

/// Maximum number of `x-death` entries. The oldest are dropped.
const DEATHS_MAX: usize = 1000;

/// Maximum total size of the `x-death` entries.
const DEATHS_BYTES_MAX: usize = 64 << 10;

/// Maximum size of property flags and properties in a content header: the usual frame size of 128
/// KiB, less 20 bytes of overhead. Larger properties cannot be delivered to any client.
const PROPERTIES_BYTES_MAX: usize = (128 << 10) - 20;

/// The broker wrote the `x-death` header. This and the following flags are in the first byte of a
/// message's notes (its internal metadata).
const BROKER_HISTORY: u8 = 1;
const HISTORY_OMITTED: u8 = 2;
const PENDING_QUEUES: u8 = 4;
const TRACE: u8 = 8;
/// The `BCC` keys are followed by two bytes: the number of deaths since an operator's action.
/// Releases up to 0.3.0 ignore them, because they are too short to be a key.
const TRANSFERRED: u8 = 16;
/// The history, or an internal exchange, comes from an import or a client. The counts continue,
/// but a replay does not trust the origins. The flag stays through later deaths.
const UNVERIFIED: u8 = 32;

/// In a message's notes (its internal metadata), separates the `BCC` keys from the queue ids that
/// follow. Each key has a length prefix, which can never have this value.
const KEYS_END: [u8; 4] = [0xFF; 4];

pub(crate) const X_DEATH: &[u8] = b"x-death";
pub(super) const REJECTED: &[u8] = b"rejected";
const CC: &[u8] = b"CC";
const BCC: &[u8] = b"BCC";

/// The dead-lettering state in a message's notes, the internal metadata that clients cannot write.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeadLetterMetadata<'a> {
    /// Whether the broker wrote the `x-death` history.
    has_broker_history: bool,
    /// Whether the `x-death` history was omitted because the headers were too large.
    is_lost: bool,
    /// Whether the message was a firehose trace before it was dead-lettered.
    is_trace: bool,
    /// See [`UNVERIFIED`].
    is_unverified: bool,
    /// How many `x-death` entries are newer than the last move by an operator, if there was one.
    deaths_since_transfer: Option<u16>,
    /// The routing keys of the removed `BCC` header.
    keys: &'a [u8],
    /// The encoded ids of the target queues that have yet to receive this dead letter, if only some
    /// have accepted it.
    pending_queue_ids: &'a [u8],
}

impl<'a> DeadLetterMetadata<'a> {
    pub(crate) fn from_message(message: &'a Message) -> Self {
        Self::from_notes(message.notes())
    }

    pub(crate) fn from_notes(notes: &'a [u8]) -> Self {
        let notes = TopicNotes::read(notes).map_or(notes, |of_topic| of_topic.others);
        match notes.split_first() {
            Some((flags, rest)) => {
                let (keys, left) = if *flags & PENDING_QUEUES == 0 {
                    (rest, &[][..])
                } else {
                    split_keys_and_queue_ids(rest).unwrap_or_default()
                };
                let (keys, deaths_since_transfer) = match keys.split_last_chunk() {
                    Some((keys, count)) if *flags & TRANSFERRED != 0 => {
                        (keys, Some(u16::from_be_bytes(*count)))
                    }
                    _ => (keys, None),
                };
                Self {
                    has_broker_history: *flags & BROKER_HISTORY != 0,
                    is_lost: *flags & HISTORY_OMITTED != 0,
                    is_trace: *flags & TRACE != 0,
                    is_unverified: *flags & UNVERIFIED != 0,
                    deaths_since_transfer,
                    keys,
                    pending_queue_ids: left,
                }
            }
            None => Self::default(),
        }
    }

    /// Returns the target queues that have yet to receive this dead letter. Empty if it has not
    /// been routed yet.
    pub(crate) fn pending_target_queues(&self) -> impl Iterator<Item = QueueId> + use<'a> {
        let (ids, _) = self.pending_queue_ids.as_chunks();
        ids.iter().map(|id| QueueId(u64::from_be_bytes(*id)))
    }

    /// Encodes this metadata with `queues` as the target queues that have yet to receive the dead
    /// letter. The caller must keep the list within 64 KiB.
    pub(crate) fn encode_with_pending_queues(&self, queues: &[QueueId]) -> Vec<u8> {
        let mut notes = Self::encode(
            self.encode_flags() | PENDING_QUEUES,
            self.keys,
            self.deaths_since_transfer,
        );
        notes.put(&KEYS_END);
        for queue in queues {
            notes.put(&queue.0.to_be_bytes());
        }
        let count = u16::try_from(queues.len()).unwrap_or(u16::MAX);
        notes.put(&count.to_be_bytes());
        notes
    }

    /// Encodes this metadata without the list of target queues that have yet to receive the dead
    /// letter.
    pub(crate) fn encode_without_pending_queues(&self) -> Vec<u8> {
        match self.encode_flags() {
            0 if self.keys.is_empty() && self.deaths_since_transfer.is_none() => Vec::new(),
            flags => Self::encode(flags, self.keys, self.deaths_since_transfer),
        }
    }

    /// Encodes this metadata for a message that an operator moves now.
    pub(super) fn encode_for_transfer(&self) -> Vec<u8> {
        Self::encode(
            self.encode_flags() & !HISTORY_OMITTED,
            self.whole_keys(),
            Some(0),
        )
    }

    /// Encodes only the parts that an imported message may have, with the keys of its `BCC` header.
    pub(crate) fn encode_for_import(&self, properties: &Properties<'_>) -> Vec<u8> {
        let mut keys = self.whole_keys().to_vec();
        for key in routing_keys_in_header(properties, BCC) {
            keys.put_long_string(key);
        }
        let has_foreign_history =
            !self.has_broker_history && x_death_entries(properties).next().is_some();
        let imported = DeadLetterMetadata {
            has_broker_history: self.has_broker_history,
            is_unverified: self.is_unverified || has_foreign_history,
            keys: &keys,
            ..DeadLetterMetadata::default()
        };
        imported.encode_without_pending_queues()
    }

    /// The encoded `BCC` keys, without any bytes that follow the last one.
    fn whole_keys(&self) -> &'a [u8] {
        let bytes: usize = self
            .bcc_keys()
            .map(|key| size_of::<u32>() + key.len())
            .sum();
        self.keys.get(..bytes).unwrap_or_default()
    }

    pub(super) fn deaths_since_transfer(&self) -> Option<u16> {
        self.deaths_since_transfer
    }

    fn encode_flags(&self) -> u8 {
        let history = if self.has_broker_history {
            BROKER_HISTORY
        } else {
            0
        };
        let lost = if self.is_lost { HISTORY_OMITTED } else { 0 };
        let trace = if self.is_trace { TRACE } else { 0 };
        let unverified = if self.is_unverified { UNVERIFIED } else { 0 };
        history | lost | trace | unverified
    }

    /// Returns the routing keys of the removed `BCC` header.
    pub(crate) fn bcc_keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut reader = Reader::new(self.keys);
        std::iter::from_fn(move || reader.long_string().ok())
    }

    /// Whether the message is a dead letter.
    pub(crate) fn is_dead_letter(&self) -> bool {
        self.has_broker_history
    }

    /// Whether a replay may trust the message's exchange and those in its history.
    pub(crate) fn has_verified_origin(&self) -> bool {
        self.has_broker_history && !self.is_unverified
    }

    pub(crate) fn with_unverified_origin(self) -> Self {
        Self {
            is_unverified: true,
            ..self
        }
    }

    /// Whether the message was dead-lettered before, but its `x-death` history was omitted because
    /// the headers were too large.
    pub(crate) fn is_x_death_omitted(&self) -> bool {
        self.is_lost
    }

    fn encode(flags: u8, keys: &[u8], deaths_since_transfer: Option<u16>) -> Vec<u8> {
        let mut notes = vec![flags | deaths_since_transfer.map_or(0, |_| TRANSFERRED)];
        notes.put(keys);
        if let Some(count) = deaths_since_transfer {
            notes.put_u16(count);
        }
        notes
    }
}

/// Splits dead-letter metadata (`keys, KEYS_END, ids, id count`) into `BCC` keys and queue ids.
fn split_keys_and_queue_ids(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, count) = bytes.split_last_chunk()?;
    let ids_bytes = usize::from(u16::from_be_bytes(*count)) * size_of::<u64>();
    let (rest, ids) = rest.split_at_checked(rest.len().checked_sub(ids_bytes)?)?;
    Some((rest.strip_suffix(&KEYS_END)?, ids))
}

/// Returns message notes (internal metadata) that preserve the keys of a `BCC` header before it is
/// removed.
pub(crate) fn encode_bcc_metadata(properties: &[u8]) -> Vec<u8> {
    let properties = Properties::of_stored(properties);
    let mut keys = Vec::new();
    for key in routing_keys_in_header(&properties, BCC) {
        keys.put_long_string(key);
    }
    DeadLetterMetadata::encode(0, &keys, None)
}

/// Returns a message's properties with the `BCC` header that was removed when it was published.
#[doc(hidden)]
pub fn properties_with_bcc(message: &Message) -> Vec<u8> {
    let mut keys = Vec::new();
    for key in DeadLetterMetadata::from_message(message).bcc_keys() {
        write_value(&mut keys, Value::LongString(key));
    }
    if keys.is_empty() {
        return message.properties().to_vec();
    }
    let mut header = Vec::new();
    header.put_short_string(BCC);
    header.put_u8(b'A');
    header.put_long_string(&keys);
    with_headers(message.properties(), &header)
}

/// Returns the routing keys in a `CC` or `BCC` header.
fn routing_keys_in_header<'a>(
    properties: &Properties<'a>,
    header: &[u8],
) -> SmallVec<[&'a [u8]; 4]> {
    let found = properties.header_fields().find(|(name, _)| *name == header);
    let Some((_, Value::Array(items))) = found else {
        return SmallVec::new();
    };
    items.filter_map(as_string).collect()
}

/// Whether the message is a firehose trace, even if it has been dead-lettered since.
pub(crate) fn is_firehose_trace(message: &Message) -> bool {
    message.exchange() == TRACE_EXCHANGE.as_bytes()
        || DeadLetterMetadata::from_message(message).is_trace
}

/// Builds the dead-lettered copy of a message.
pub(crate) fn build_dead_letter(message: &Message, death: &DeadLetterEvent<'_>) -> Message {
    let mut properties = Properties::of_stored(message.properties());
    let notes = DeadLetterMetadata::from_message(message);
    let counts = notes.has_broker_history || notes.is_unverified || death.trusts_client_headers;
    properties.expiration = None;
    let (mut flags, mut written) = (BROKER_HISTORY, Vec::new());
    if is_firehose_trace(message) {
        flags |= TRACE;
    }
    for remembered in [DEATHS_MAX, 1, 0] {
        let headers = build_dead_letter_headers(message, death, counts, remembered);
        if remembered == 0 {
            flags |= HISTORY_OMITTED;
        }
        let headers = Some(headers.as_slice());
        written = Properties {
            headers,
            ..properties
        }
        .replacing(message.properties());
        if fits_in_frame(&written) {
            break;
        }
    }
    let keeps_client_history = !notes.has_broker_history
        && (counts || flags & HISTORY_OMITTED != 0)
        && x_death_entries(&properties).next().is_some();
    if notes.is_unverified || keeps_client_history {
        flags |= UNVERIFIED;
    }
    if counts && x_death_entries(&properties).any(|entry| is_entry_of(death, entry)) {
        let reason = death.reason.header_value();
        written = with_last_death(written, death.queue.as_bytes(), reason, death.now);
    }
    let (key, keys) = match death.routing_key {
        Some(key) => (key.as_bytes(), &[][..]),
        None => (message.routing_key(), notes.keys),
    };
    // The entry of this death is now the first, so the newer entries stay in front.
    let deaths_since_transfer = notes.deaths_since_transfer.map(|count| {
        let mut newer = x_death_entries(&properties).take(count.into());
        let is_repeated = newer.any(|entry| is_entry_of(death, entry));
        count.saturating_add(u16::from(!is_repeated))
    });
    with_routing_and_properties(message, death.exchange.as_bytes(), key, &written).with_notes(
        &DeadLetterMetadata::encode(flags, keys, deaths_since_transfer),
    )
}

/// Whether stored properties fit into a content header.
pub(crate) fn fits_in_frame(properties: &[u8]) -> bool {
    Properties::split(properties).1.len() <= PROPERTIES_BYTES_MAX
}

/// Returns a copy of the message with a new exchange, routing key and properties, and without its
/// notes (internal metadata).
pub(crate) fn with_routing_and_properties(
    message: &Message,
    exchange: &[u8],
    key: &[u8],
    properties: &[u8],
) -> Message {
    if message.chunks().is_empty() {
        return Message::copied(exchange, key, properties, message.inline_body());
    }
    Message::new(
        &Name::cut(exchange),
        &Name::cut(key),
        properties,
        message.chunks().to_vec(),
        0,
    )
}

/// Builds the headers of a dead letter with at most `remembered` `x-death` entries. With 0, no
/// header is added.
fn build_dead_letter_headers(
    message: &Message,
    death: &DeadLetterEvent<'_>,
    counts: bool,
    remembered: usize,
) -> Vec<u8> {
    let properties = Properties::of_stored(message.properties());
    let mut ours = Vec::new();
    if remembered > 0 {
        let past = x_death_entries(&properties).filter(|_| counts);
        write_x_death_header(message, &properties, death, past, remembered, &mut ours);
    }
    let mut put = |name: &str, value: &[u8]| {
        ours.put_short_string(name.as_bytes());
        write_value(&mut ours, Value::LongString(value));
    };
    let reason = death.reason.header_value();
    if remembered > 0 && !(counts && has_first_death_header(&properties)) {
        put("x-first-death-reason", reason);
        put("x-first-death-queue", death.queue.as_bytes());
        put("x-first-death-exchange", message.exchange());
    }
    if remembered > 0 {
        put("x-last-death-reason", reason);
        put("x-last-death-queue", death.queue.as_bytes());
        put("x-last-death-exchange", message.exchange());
    }
    let without = death.routing_key.map(|_| CC);
    merge_tables(&ours, properties.headers.unwrap_or_default(), without)
}

fn has_first_death_header(properties: &Properties<'_>) -> bool {
    let mut fields = properties.header_fields();
    fields.any(|(name, _)| name == b"x-first-death-reason")
}

/// Returns the `x-death` entries, newest first.
pub(super) fn x_death_entries<'a>(
    properties: &Properties<'a>,
) -> impl Iterator<Item = Fields<'a>> + Clone + use<'a> {
    let found = properties
        .header_fields()
        .find(|(name, _)| *name == X_DEATH);
    let items = found.and_then(|(_, value)| {
        let Value::Array(items) = value else {
            return None;
        };
        Some(items)
    });
    items.into_iter().flatten().filter_map(|item| {
        let Value::Table(fields) = item else {
            return None;
        };
        Some(fields)
    })
}

pub(crate) fn find_string_field<'a>(mut fields: Fields<'a>, name: &[u8]) -> Option<&'a [u8]> {
    let (_, value) = fields.find(|(field, _)| *field == name)?;
    as_string(value)
}

/// Whether an `x-death` entry has the event's queue and reason.
fn is_entry_of(death: &DeadLetterEvent<'_>, entry: Fields<'_>) -> bool {
    find_string_field(entry, b"queue") == Some(death.queue.as_bytes())
        && find_string_field(entry, b"reason") == Some(death.reason.header_value())
}

/// Writes the updated `x-death` header. The entry for this queue and reason comes first, with its
/// count incremented. The others follow unchanged.
fn write_x_death_header<'a>(
    message: &Message,
    properties: &Properties<'_>,
    death: &DeadLetterEvent<'_>,
    past: impl Iterator<Item = Fields<'a>> + Clone,
    remembered: usize,
    out: &mut Vec<u8>,
) {
    let is_this = |fields: &Fields<'_>| is_entry_of(death, *fields);
    let mut deaths = Vec::new();
    match past.clone().find(is_this) {
        Some(again) => put_table(&mut deaths, &increment_death_count(again)),
        None => put_table(&mut deaths, &new_death_entry(message, properties, death)),
    }
    for other in past.filter(|fields| !is_this(fields)).take(remembered - 1) {
        if deaths.len() + other.rest().len() > DEATHS_BYTES_MAX {
            break;
        }
        put_table(&mut deaths, other.rest());
    }
    out.put_short_string(X_DEATH);
    out.put_u8(b'A');
    out.put_long_string(&deaths);
}

fn put_table(out: &mut Vec<u8>, content: &[u8]) {
    out.put_u8(b'F');
    out.put_long_string(content);
}

/// Builds a new `x-death` entry for this queue and reason.
fn new_death_entry(
    message: &Message,
    properties: &Properties<'_>,
    death: &DeadLetterEvent<'_>,
) -> Vec<u8> {
    let mut table = Vec::new();
    let mut put = |name: &str, value: Value<'_>| {
        table.put_short_string(name.as_bytes());
        write_value(&mut table, value);
    };
    let ttl = properties.expiration.map(parse_expiration);
    if let Some(Ok(ttl)) = ttl {
        let text = ttl.to_string();
        put("original-expiration", Value::LongString(text.as_bytes()));
    }
    put("count", Value::I64(1));
    put("reason", Value::LongString(death.reason.header_value()));
    put("queue", Value::LongString(death.queue.as_bytes()));
    put("time", Value::Timestamp(death.now / 1000));
    put("exchange", Value::LongString(message.exchange()));
    let mut keys = Vec::new();
    for key in [message.routing_key()]
        .into_iter()
        .chain(routing_keys_in_header(properties, CC))
    {
        write_value(&mut keys, Value::LongString(key));
    }
    table.put_short_string(b"routing-keys");
    table.put_u8(b'A');
    table.put_long_string(&keys);
    table
}

/// Copies an `x-death` entry and increments its count.
fn increment_death_count(fields: Fields<'_>) -> Vec<u8> {
    let mut table = Vec::new();
    for (name, value) in fields {
        table.put_short_string(name);
        let count = value.as_integer().filter(|_| name == b"count");
        let count = count.and_then(|count| i64::try_from(count).ok());
        match count {
            Some(count) => write_value(&mut table, Value::I64(count.saturating_add(1))),
            None => write_value(&mut table, value),
        }
    }
    table
}

/// Adds headers to stored properties, replacing any with the same names.
pub(crate) fn with_headers(stored: &[u8], ours: &[u8]) -> Vec<u8> {
    let mut properties = Properties::of_stored(stored);
    let headers = merge_tables(ours, properties.headers.unwrap_or_default(), None);
    properties.headers = Some(&headers);
    properties.replacing(stored)
}

/// Merges two tables, sorted by field name, as RabbitMQ does when it adds to a table. Of fields
/// with the same name, the first is kept.
pub(crate) fn merge_tables(ours: &[u8], theirs: &[u8], without: Option<&[u8]>) -> Vec<u8> {
    let mut fields: Vec<(&[u8], &[u8])> = Fields::of(ours)
        .encoded()
        .chain(Fields::of(theirs).encoded())
        .collect();
    fields.retain(|(name, _)| Some(*name) != without);
    fields.sort_by_key(|(name, _)| *name);
    fields.dedup_by_key(|(name, _)| *name);
    let mut table = Vec::with_capacity(ours.len() + theirs.len());
    for (_, field) in fields {
        table.put(field);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use menzil_model::{Table, TableBuilder};

    fn is_dead_letter_cycle(properties: &Properties<'_>, target: &Name) -> bool {
        crate::headers::is_dead_letter_cycle(properties, DeadLetterMetadata::default(), target)
    }

    fn encode_array(items: &[Value<'_>]) -> Vec<u8> {
        let mut content = Vec::new();
        for item in items {
            write_value(&mut content, *item);
        }
        let mut whole = vec![b'A'];
        whole.put_long_string(&content);
        whole
    }

    fn message_with_headers(headers: Option<&Table>, expiration: Option<&[u8]>) -> Message {
        let properties = Properties {
            headers: headers.map(Table::as_bytes),
            expiration,
            message_id: Some(b"m"),
            ..Properties::default()
        };
        let mut bytes = Vec::new();
        properties.write(&mut bytes);
        Message::copied(b"orders", b"key", &bytes, b"body")
    }

    fn dead_letter_event<'a>(
        queue: &'a Name,
        reason: DeadLetterReason,
        exchange: &'a Name,
    ) -> DeadLetterEvent<'a> {
        DeadLetterEvent {
            queue,
            reason,
            now: 7_500,
            exchange,
            routing_key: None,
            trusts_client_headers: false,
        }
    }

    /// Names and values of the headers, as text.
    fn headers_as_text(message: &Message) -> Vec<String> {
        let properties = Properties::parse(Properties::split(message.properties()).1).unwrap();
        let text =
            |(name, value)| format!("{} {}", menzil_model::Escaped(name), format_value(value));
        properties.header_fields().map(text).collect()
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other types are shown alike"
    )]
    fn format_value(value: Value<'_>) -> String {
        match value {
            Value::LongString(text) => menzil_model::Escaped(text).to_string(),
            Value::I64(number) => format!("{number}l"),
            Value::Timestamp(at) => format!("{at}T"),
            Value::Array(items) => format!(
                "[{}]",
                items.map(format_value).collect::<Vec<_>>().join(" ")
            ),
            Value::Table(fields) => {
                let text = |(name, value)| {
                    format!("{}:{}", menzil_model::Escaped(name), format_value(value))
                };
                format!("{{{}}}", fields.map(text).collect::<Vec<_>>().join(" "))
            }
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn dead_letter_headers_match_rabbitmq_in_content_and_order() {
        let cc = encode_array(&[Value::LongString(b"copy")]);
        let Ok(Value::Array(items)) = menzil_model::table::read_value(&mut Reader::new(&cc)) else {
            panic!("an array")
        };
        let table = TableBuilder::new()
            .field("zz", Value::LongString(b"1"))
            .field("CC", Value::Array(items))
            .field("x-death", Value::LongString(b"mine"))
            .field("b", Value::LongString(b"2"))
            .field("b", Value::LongString(b"3"))
            .build();
        let message = message_with_headers(Some(&table), Some(b"0100"));
        let (queue, exchange) = (Name::from("work"), Name::from("dlx"));
        let letter = build_dead_letter(
            &message,
            &dead_letter_event(&queue, DeadLetterReason::Rejected, &exchange),
        );
        assert_eq!(
            headers_as_text(&letter),
            [
                "CC [copy]",
                "b 2",
                "x-death [{original-expiration:100 count:1l reason:rejected queue:work time:7T \
                 exchange:orders routing-keys:[key copy]}]",
                "x-first-death-exchange orders",
                "x-first-death-queue work",
                "x-first-death-reason rejected",
                "x-last-death-exchange orders",
                "x-last-death-queue work",
                "x-last-death-reason rejected",
                "zz 1",
            ]
        );
        let properties = Properties::parse(letter.properties()).unwrap();
        assert_eq!(properties.expiration, None);
        assert_eq!(properties.message_id, Some(&b"m"[..]));
        assert_eq!(
            (letter.exchange(), letter.routing_key()),
            (&b"dlx"[..], &b"key"[..])
        );
        assert_eq!(letter.inline_body(), b"body");
    }

    #[test]
    fn deaths_of_one_queue_and_reason_are_counted_and_come_first() {
        let (work, retry, exchange) = (Name::from("work"), Name::from("retry"), Name::from("dlx"));
        let mut dead = message_with_headers(None, None);
        for (queue, reason, now) in [
            (&work, DeadLetterReason::Rejected, 1_000),
            (&retry, DeadLetterReason::Expired, 2_000),
            (&work, DeadLetterReason::Rejected, 3_000),
        ] {
            let death = DeadLetterEvent {
                now,
                ..dead_letter_event(queue, reason, &exchange)
            };
            dead = build_dead_letter(&dead, &death);
        }
        let found = headers_as_text(&dead);
        assert_eq!(
            found[0],
            "x-death [{count:2l reason:rejected queue:work time:1T exchange:orders \
             routing-keys:[key]} {count:1l reason:expired queue:retry time:2T exchange:dlx \
             routing-keys:[key]}]"
        );
        assert!(found.contains(&"x-first-death-exchange orders".to_owned()));
        assert!(found.contains(&"x-last-death-exchange dlx".to_owned()));
        let properties = Properties::parse(Properties::split(dead.properties()).1).unwrap();
        assert!(
            !is_dead_letter_cycle(&properties, &retry),
            "it was rejected since"
        );
        assert!(!is_dead_letter_cycle(&properties, &work));
        assert!(
            !is_dead_letter_cycle(&properties, &exchange),
            "that queue never dead-lettered it"
        );
    }

    #[test]
    fn a_loop_without_a_rejection_is_a_cycle() {
        let (one, two, exchange) = (Name::from("one"), Name::from("two"), Name::from("dlx"));
        let mut message = message_with_headers(None, None);
        for (queue, reason) in [
            (&one, DeadLetterReason::Rejected),
            (&two, DeadLetterReason::MaxLength),
            (&one, DeadLetterReason::Expired),
        ] {
            message = build_dead_letter(&message, &dead_letter_event(queue, reason, &exchange));
        }
        let properties = Properties::parse(message.properties()).unwrap();
        assert!(is_dead_letter_cycle(&properties, &one) && is_dead_letter_cycle(&properties, &two));
    }

    #[test]
    fn client_x_death_headers_count_only_if_enabled() {
        let (queue, exchange) = (Name::from("work"), Name::from("dlx"));
        let once = build_dead_letter(
            &message_with_headers(None, None),
            &dead_letter_event(&queue, DeadLetterReason::Rejected, &exchange),
        );
        // A client that republishes a message copies its headers, but not the broker's internal
        // metadata.
        let carried = once.with_notes(b"");
        let anew = build_dead_letter(
            &carried,
            &dead_letter_event(&queue, DeadLetterReason::Rejected, &exchange),
        );
        assert!(headers_as_text(&anew)[0].contains("count:1l"));
        let death = DeadLetterEvent {
            trusts_client_headers: true,
            ..dead_letter_event(&queue, DeadLetterReason::Rejected, &exchange)
        };
        assert!(headers_as_text(&build_dead_letter(&carried, &death))[0].contains("count:2l"));
    }

    #[test]
    fn a_dead_letter_routing_key_replaces_all_keys() {
        let (queue, exchange, key) = (Name::from("q"), Name::from("dlx"), Name::from("new"));
        let mut notes = Vec::new();
        notes.put_long_string(b"hidden");
        let message = message_with_headers(None, None)
            .with_notes(&DeadLetterMetadata::encode(0, &notes, None));
        let kept = build_dead_letter(
            &message,
            &dead_letter_event(&queue, DeadLetterReason::Expired, &exchange),
        );
        assert_eq!(
            DeadLetterMetadata::from_message(&kept)
                .bcc_keys()
                .collect::<Vec<_>>(),
            [b"hidden"]
        );
        let death = DeadLetterEvent {
            routing_key: Some(&key),
            ..dead_letter_event(&queue, DeadLetterReason::Expired, &exchange)
        };
        let renamed = build_dead_letter(&message, &death);
        assert_eq!(renamed.routing_key(), b"new");
        assert_eq!(
            DeadLetterMetadata::from_message(&renamed)
                .bcc_keys()
                .count(),
            0
        );
    }

    #[test]
    fn history_is_omitted_if_the_headers_are_too_large() {
        let (queue, exchange) = (Name::from("q"), Name::from("dlx"));
        let huge = vec![b'v'; PROPERTIES_BYTES_MAX - 40];
        let table = TableBuilder::new()
            .field("k", Value::LongString(&huge))
            .build();
        let message = message_with_headers(Some(&table), None);
        let letter = build_dead_letter(
            &message,
            &dead_letter_event(&queue, DeadLetterReason::Expired, &exchange),
        );
        assert_eq!(headers_as_text(&letter).len(), 1);
        assert!(letter.properties().len() <= PROPERTIES_BYTES_MAX);
        assert!(
            DeadLetterMetadata::from_message(&letter).is_x_death_omitted()
                && !DeadLetterMetadata::from_message(&message).is_x_death_omitted()
        );
    }

    #[test]
    fn a_history_is_bounded_and_forgets_the_oldest() {
        let exchange = Name::from("dlx");
        let mut message = message_with_headers(None, None);
        for number in 0..1_100 {
            let queue = Name::cut(format!("a queue, number {number}").as_bytes());
            message = build_dead_letter(
                &message,
                &dead_letter_event(&queue, DeadLetterReason::Expired, &exchange),
            );
        }
        let properties = Properties::parse(message.properties()).unwrap();
        let deaths: Vec<_> = x_death_entries(&properties).collect();
        assert!(deaths.len() <= DEATHS_MAX && message.properties().len() < 2 * DEATHS_BYTES_MAX);
        let newest = find_string_field(deaths[0], b"queue").unwrap();
        assert_eq!(newest, b"a queue, number 1099");
    }
}
