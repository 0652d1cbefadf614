//! The messages of a *handoff*, which is the state that a leader sends to its successor. Each
//! message is sent once, however many queue entries refer to it, and entries refer to it by its
//! *position* in the list.
//!
//! ```text
//! messages := count message*
//! message  := 0 exchange routing_key properties notes inline_body count chunk*
//!           | position + 1                  the same content as that earlier message
//! ```

use std::collections::hash_map::Entry;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::Origin;
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Map, Message, Name, Sequence};
use twox_hash::XxHash3_64;

use super::wire::HandoffCodec;
use crate::api::FetchRequest;
use crate::api::resume::put_list;
use crate::queue::LoadedItem;

/// The encoded size of a message, apart from its content.
const MESSAGE_OVERHEAD_BYTES: u64 = 16;

/// The tag that precedes a whole message. Any other value refers to an earlier message.
const WHOLE_MESSAGE_TAG: u8 = 0;

/// The messages that an export has collected.
#[derive(Debug, Default)]
pub(super) struct MessageTable {
    /// The messages by position. An item is `None` if its message must be read from disk.
    messages: Vec<Option<Arc<Message>>>,
    /// The requests for the missing messages. Their `sequence` field carries the message's position
    /// instead of a queue sequence, so that each result can be matched to its message.
    disk_reads: Vec<FetchRequest>,
    positions: Map<Location, usize>,
    /// The approximate size of the encoding.
    bytes: u64,
}

/// Identifies a message that several entries may share.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Location {
    /// The address of a message in memory.
    Memory(usize),
    Disk(Origin),
}

impl MessageTable {
    /// Returns the approximate size of the encoding.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn disk_reads(&self) -> &[FetchRequest] {
        &self.disk_reads
    }

    /// Orders the disk reads by the location of their messages.
    pub(super) fn sort_disk_reads(&mut self) {
        self.disk_reads
            .sort_unstable_by_key(|request| request.origin);
    }

    /// Adds a message unless it is there. Returns its position.
    pub(super) fn add(&mut self, message: &Arc<Message>) -> usize {
        let location = Location::Memory(Arc::as_ptr(message).addr());
        self.add_at(location, Some(message), message.total_bytes())
    }

    /// Like [`MessageTable::add`], for the message of an entry.
    pub(super) fn add_entry(&mut self, entry: &LoadedItem) -> usize {
        let LoadedItem { item, content, .. } = entry;
        if let Some(message) = content
            && !item.is_on_disk()
        {
            return self.add(message);
        }
        let location = Location::Disk(item.origin);
        let next_position = self.messages.len();
        let position = self.add_at(location, content.as_ref(), item.extent.total_bytes);
        // Only the first entry that refers to a message requests its read.
        if position == next_position && content.is_none() {
            self.disk_reads.push(FetchRequest {
                sequence: Sequence(position as u64),
                ..item.disk_read_request()
            });
        }
        position
    }

    fn add_at(&mut self, location: Location, message: Option<&Arc<Message>>, bytes: u64) -> usize {
        *self.positions.entry(location).or_insert_with(|| {
            self.bytes += bytes + MESSAGE_OVERHEAD_BYTES;
            self.messages.push(message.cloned());
            self.messages.len() - 1
        })
    }

    /// Appends the encoding. `read_results` is the result of the reads in `disk_reads`.
    pub(super) fn encode(
        self,
        read_results: Vec<(Sequence, Option<Arc<Message>>)>,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        debug_assert_eq!(
            self.messages
                .iter()
                .filter(|message| message.is_none())
                .count(),
            self.disk_reads.len(),
            "each message that is not in memory must have one disk read"
        );

        let read_results: Map<_, _> = read_results.into_iter().collect();
        let mut written = Map::default();
        self.messages.len().write(out);
        for (position, message) in self.messages.iter().enumerate() {
            if let Some(message) = message {
                write_message(message, out);
            } else if let Some(Some(message)) = read_results.get(&Sequence(position as u64)) {
                write_unless_repeated(message, position, &mut written, out);
            } else {
                return Err("a transient message cannot be read from disk".to_owned());
            }
        }
        Ok(())
    }
}

/// Writes a message, or a reference to an earlier one with the same content. Each queue pages out
/// its own copy of a message, so only the content shows that two are the same. `written` maps the
/// hash of each earlier message to its position and its range in `out`.
fn write_unless_repeated(
    message: &Message,
    position: usize,
    written: &mut Map<u64, (usize, Range<usize>)>,
    out: &mut Vec<u8>,
) {
    let start = out.len();
    write_message(message, out);
    let encoded = out.get(start..).unwrap_or_default();
    match written.entry(XxHash3_64::oneshot(encoded)) {
        Entry::Vacant(vacant) => {
            vacant.insert((position, start..out.len()));
        }
        Entry::Occupied(known) => {
            let (earlier, range) = known.get();
            // Equal hashes can be a collision, so the bytes are compared too.
            if out.get(range.clone()) == Some(encoded) {
                out.truncate(start);
                (earlier + 1).write(out);
            }
        }
    }
}

fn write_message(message: &Message, out: &mut Vec<u8>) {
    out.put_u8(WHOLE_MESSAGE_TAG);
    out.put_short_string(message.exchange());
    out.put_short_string(message.routing_key());
    out.put_long_string(message.properties());
    out.put_long_string(message.notes());
    out.put_long_string(message.inline_body());
    put_list(message.chunks(), Bytes::write, out);
}

/// The inverse of [`MessageTable::encode`].
pub(super) fn read_messages(reader: &mut Reader<'_>) -> Option<Vec<Arc<Message>>> {
    let mut messages: Vec<Arc<Message>> = Vec::new();
    for _ in 0..usize::read(reader)? {
        let tag = usize::read(reader)?;
        let message = if tag == usize::from(WHOLE_MESSAGE_TAG) {
            Arc::new(read_message(reader)?)
        } else {
            let earlier_position = tag - 1;
            Arc::clone(messages.get(earlier_position)?)
        };
        messages.push(message);
    }
    Some(messages)
}

fn read_message(reader: &mut Reader<'_>) -> Option<Message> {
    let exchange = reader.short_string().ok()?;
    let routing_key = reader.short_string().ok()?;
    let properties = reader.long_string().ok()?;
    let notes = reader.long_string().ok()?;
    let body = reader.long_string().ok()?;
    let chunks = Vec::<Bytes>::read(reader)?;
    let message = if chunks.is_empty() {
        Message::copied(exchange, routing_key, properties, body)
    } else {
        let exchange = Name::new(exchange)?;
        let routing_key = Name::new(routing_key)?;
        Message::new(&exchange, &routing_key, properties, chunks, 0)
    };
    Some(match notes {
        [] => message,
        notes => message.with_notes(notes),
    })
}
