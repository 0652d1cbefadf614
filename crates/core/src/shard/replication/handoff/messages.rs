//! The messages of a *handoff*, which is the state that a leader sends to its successor. Each
//! message is sent once, however many queue entries refer to it, and entries refer to it by its
//! *position* in the list. The list can be encoded in several pieces, whose positions continue.
//!
//! ```text
//! messages := count message*
//! message  := 0 exchange routing_key properties notes inline_body count chunk*
//!           | position + 1                  the same content as that earlier message
//! ```

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use menzil_model::fact::Origin;
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Map, Message, Name, QueueId, Sequence};
use twox_hash::XxHash3_64;

use super::wire::HandoffCodec;
use crate::api::FetchRequest;
use crate::api::resume::put_list;
use crate::queue::LoadedItem;

/// The encoded size of a message, apart from its content.
pub(super) const MESSAGE_OVERHEAD_BYTES: u64 = 16;

/// Once this many messages are remembered by their content, only large ones are added.
const REMEMBERED_MESSAGES_MAX: usize = 100_000;
const LARGE_MESSAGE_BYTES_MIN: usize = 1024;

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
    /// The number of messages that are encoded.
    encoded_count: usize,
    /// The position and the range in the output of messages from disk, by their hash.
    written: Map<u64, (usize, Range<usize>)>,
    /// The positions that were copied before the export, for the consecutive entries from each key.
    copied: BTreeMap<(QueueId, Sequence), Range<usize>>,
    /// The positions that hold an empty message because a read failed, with the place of that read.
    failed_reads: Map<usize, Origin>,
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

    pub(super) fn has_unencoded(&self) -> bool {
        self.encoded_count < self.messages.len()
    }

    pub(super) fn failed_read_count(&self) -> usize {
        self.failed_reads.len()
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

    /// Adds an entry's message before the export, unless that was done. Returns false if the
    /// message is still at a place from which it could not be read.
    pub(super) fn copy_entry(&mut self, queue: QueueId, entry: &LoadedItem) -> bool {
        let sequence = entry.sequence();
        if let Some(position) = self.copied_position(queue, sequence) {
            return self.failed_reads.get(&position) != Some(&entry.item.origin);
        }
        let position = self.add_entry(entry);
        let key = (queue, sequence);
        if let Some(((id, first), positions)) = self.copied.range_mut(..key).next_back()
            && *id == queue
            && sequence.0 - first.0 == positions.len() as u64
            && positions.end == position
        {
            positions.end += 1;
        } else {
            self.copied.insert(key, position..position + 1);
        }
        true
    }

    /// Returns the position of an entry's message, and adds the message unless it was copied.
    pub(super) fn export_entry(&mut self, queue: QueueId, entry: &LoadedItem) -> usize {
        self.copied_position(queue, entry.sequence())
            .filter(|position| !self.failed_reads.contains_key(position))
            .unwrap_or_else(|| self.add_entry(entry))
    }

    fn copied_position(&self, queue: QueueId, sequence: Sequence) -> Option<usize> {
        let ((id, first), positions) = self.copied.range(..=(queue, sequence)).next_back()?;
        if *id != queue {
            return None;
        }
        positions
            .clone()
            .nth(usize::try_from(sequence.0 - first.0).ok()?)
    }

    /// Like [`MessageTable::add`], for the message of an entry.
    pub(super) fn add_entry(&mut self, entry: &LoadedItem) -> usize {
        let LoadedItem { item, content, .. } = entry;
        if let Some(message) = content
            && !item.is_on_disk()
        {
            return self.add(message);
        }
        let bytes = item.extent.total_bytes;
        let next_position = self.messages.len();
        let position = if item.is_paged_out() {
            // Each entry pages out its own copy, so no other entry has this location.
            self.push(content.as_ref(), bytes)
        } else {
            self.add_at(Location::Disk(item.origin), content.as_ref(), bytes)
        };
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
        let next_position = self.messages.len();
        let position = *self.positions.entry(location).or_insert(next_position);
        if position == next_position {
            self.push(message, bytes);
        }
        position
    }

    fn push(&mut self, message: Option<&Arc<Message>>, bytes: u64) -> usize {
        self.bytes += bytes + MESSAGE_OVERHEAD_BYTES;
        // The table keeps the message, so that no other message can get its address.
        self.messages.push(message.cloned());
        self.messages.len() - 1
    }

    /// Appends the messages that are not encoded yet. `out` must be the same in each call.
    /// `read_results` is the result of the reads in `disk_reads`. Returns whether all succeeded.
    pub(super) fn encode(
        &mut self,
        read_results: Vec<(Sequence, Option<Arc<Message>>)>,
        out: &mut Vec<u8>,
    ) -> bool {
        let first = std::mem::replace(&mut self.encoded_count, self.messages.len());
        let offset_of = |position: Sequence| usize::try_from(position.0).ok()?.checked_sub(first);
        let mut read = vec![None; self.messages.len() - first];
        for (position, message) in read_results {
            if let Some(slot) = offset_of(position).and_then(|offset| read.get_mut(offset)) {
                *slot = message;
            }
        }
        for request in self.disk_reads.drain(..) {
            if let Some(offset) = offset_of(request.sequence)
                && matches!(read.get(offset), Some(None))
            {
                self.positions.remove(&Location::Disk(request.origin));
                self.failed_reads.insert(first + offset, request.origin);
            }
        }

        let mut is_complete = true;
        read.len().write(out);
        for (position, from_disk) in (first..).zip(read) {
            if let Some(Some(message)) = self.messages.get(position) {
                write_message(message, out);
            } else if let Some(message) = from_disk {
                write_unless_repeated(&message, position, &mut self.written, out);
            } else {
                write_message(&Message::copied(b"", b"", b"", b""), out);
                is_complete = false;
            }
        }
        is_complete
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
    let is_remembered =
        written.len() < REMEMBERED_MESSAGES_MAX || encoded.len() >= LARGE_MESSAGE_BYTES_MIN;
    match written.entry(XxHash3_64::oneshot(encoded)) {
        Entry::Vacant(vacant) => {
            if is_remembered {
                vacant.insert((position, start..out.len()));
            }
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

/// The inverse of [`MessageTable::encode`]. It appends to the messages of the earlier pieces.
pub(super) fn read_messages(
    reader: &mut Reader<'_>,
    messages: &mut Vec<Arc<Message>>,
) -> Option<()> {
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
    Some(())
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
