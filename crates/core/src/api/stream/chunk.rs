//! Chunks: consecutive stream entries that are delivered to a subscription in one frame. They are
//! built when reading, so their size does not depend on how the stream was written.

use std::sync::Arc;

use menzil_model::Message;
use menzil_model::wire::{Reader, Writer as _};

use super::batch::{BatchMetadata, StreamEntry, contiguous_body};

/// The content of one `Deliver` frame.
#[derive(Clone, Debug)]
pub struct Chunk {
    /// The number of the receiving subscription.
    pub subscription: u8,
    /// When the chunk's first message was appended, in milliseconds since 1970.
    pub time_ms: u64,
    /// The first offset of the stream's newest entry, and the journal index at which that entry is
    /// committed.
    pub last_entry: (u64, u64),
    /// The bytes that the chunk counts against its connection's flow-control credit.
    pub credit_bytes: u64,
    pub(crate) entries: Vec<Arc<Message>>,
    /// The first offset of the first entry.
    pub(crate) start: u64,
    /// The first offset that the subscriber wants, which may be inside the first entry.
    pub(crate) from: u64,
}

/// The first offset and the counts of the messages that [`Chunk::write`] has encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChunkContent {
    /// The offset of the first message.
    pub first_offset: u64,
    /// The number of stream protocol entries; a sub-entry batch counts as one.
    pub entries: u64,
    /// The number of messages, including those inside sub-entry batches.
    pub messages: u64,
}

impl Chunk {
    /// Appends the entries in the protocol's encoding. Messages of other protocols are converted.
    pub fn write(&self, out: &mut Vec<u8>) -> ChunkContent {
        let mut content = ChunkContent {
            first_offset: self.start,
            ..ChunkContent::default()
        };
        for message in &self.entries {
            let Some(batch) = BatchMetadata::from_message(message) else {
                write_as_amqp1_entry(message, out);
                (content.entries, content.messages) = (content.entries + 1, content.messages + 1);
                continue;
            };
            let is_cut = content.entries == 0 && self.start < self.from;
            content.entries += batch.entries;
            content.messages += batch.messages;
            if is_cut {
                out.put(self.skip_entries_before_offset(&contiguous_body(message), &mut content));
            } else {
                out.put(message.inline_body());
                message.chunks().iter().for_each(|part| out.put(part));
            }
        }
        content
    }

    /// Omits the entries before `from`. A sub-entry batch is not split.
    fn skip_entries_before_offset<'a>(
        &self,
        body: &'a [u8],
        content: &mut ChunkContent,
    ) -> &'a [u8] {
        let (mut reader, mut wanted) = (Reader::new(body), body);
        while let Ok(entry) = StreamEntry::read(&mut reader)
            && content.first_offset + u64::from(entry.messages) <= self.from
            && content.entries > 1
        {
            wanted = reader.rest();
            content.first_offset += u64::from(entry.messages);
            content.messages -= u64::from(entry.messages);
            content.entries -= 1;
        }
        wanted
    }
}

fn write_as_amqp1_entry(message: &Message, out: &mut Vec<u8>) {
    let start = out.len();
    out.put_u32(0);
    menzil_amqp1_codec::from_basic(message, out);
    let size = u32::try_from(out.len() - start - 4).unwrap_or(u32::MAX);
    if let Some(size_field) = out.get_mut(start..start + 4) {
        size_field.copy_from_slice(&size.to_be_bytes());
    }
}
