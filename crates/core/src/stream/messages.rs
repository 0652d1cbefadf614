//! The messages of an entry one at a time, in the form of AMQP 0-9-1.

use std::io::Read;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use menzil_model::table::write_value;
use menzil_model::wire::{Reader, Writer as _};
use menzil_model::{Message, Name, Properties, Value};

use super::batch::{Batch, StreamEntry, body_of};

/// Yields each offset with its message. If a sub-entry batch cannot be decoded, its last offset comes
/// with `None`, and stands for all that are left of it.
#[derive(Debug)]
pub struct StreamMessages {
    /// The routing key of the messages of a batch.
    stream: Name,
    /// An entry that is not a batch.
    single: Option<Arc<Message>>,
    entries: Bytes,
    /// What is left of the current sub-entry batch, and how many messages that is.
    records: Bytes,
    records_left: u16,
    offset: u64,
    from: u64,
    /// Bytes that were decompressed since this was last reset.
    pub(crate) decompressed: u64,
}

impl StreamMessages {
    /// The messages from the offset `from` on, of an entry that ends before the offset `end`.
    pub fn new(stream: &Name, entry: &Arc<Message>, from: u64, end: u64) -> Self {
        let batch = Batch::of(entry);
        Self {
            stream: stream.clone(),
            single: batch.is_none().then(|| Arc::clone(entry)),
            entries: batch.map(|_| body_of(entry)).unwrap_or_default(),
            records: Bytes::new(),
            records_left: 0,
            offset: end.saturating_sub(batch.map_or(1, |batch| batch.messages)),
            from,
            decompressed: 0,
        }
    }

    /// Moves to the next entry. One that lies before `from` is not decompressed.
    fn open_entry(&mut self) -> Option<()> {
        let entry = StreamEntry::read(&mut Reader::new(&self.entries)).ok()?;
        if self.offset + u64::from(entry.messages) <= self.from {
            self.offset += u64::from(entry.messages);
        } else {
            self.records_left = entry.messages;
            self.records = match entry.sub_batch {
                None => self.entries.slice_ref(entry.bytes),
                Some((0, _)) => self.entries.slice_ref(entry.data),
                Some((kind, size)) => {
                    self.decompressed += u64::from(size);
                    decompress(kind, entry.data, size)
                        .unwrap_or_default()
                        .into()
                }
            };
        }
        let length = entry.bytes.len();
        self.entries.advance(length);
        Some(())
    }

    fn take_record(&mut self) -> Option<Bytes> {
        let record = Reader::new(&self.records).long_string().ok()?;
        let record = self.records.slice_ref(record);
        self.records.advance(size_of::<u32>() + record.len());
        Some(record)
    }
}

impl Iterator for StreamMessages {
    type Item = (u64, Option<Arc<Message>>);

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(message) = self.single.take() {
            return Some((self.offset, Some(message)));
        }
        loop {
            while self.records_left == 0 {
                self.open_entry()?;
            }
            let record = self.take_record();
            let count = if record.is_some() {
                1
            } else {
                self.records_left
            };
            (self.offset, self.records_left) =
                (self.offset + u64::from(count), self.records_left - count);
            let offset = self.offset - 1;
            if offset >= self.from {
                let key = self.stream.as_bytes();
                let message = record.map(|record| menzil_amqp1_codec::from_stream(&record, key));
                return Some((offset, message.map(Arc::new)));
            }
        }
    }
}

/// Yields at most `size` bytes, which was checked when the entry was published.
fn decompress(kind: u8, data: &[u8], size: u32) -> Option<Vec<u8>> {
    let decoder: Box<dyn Read + '_> = match kind {
        1 => Box::new(flate2::bufread::GzDecoder::new(data)),
        2 => Box::new(snap::read::FrameDecoder::new(data)),
        3 => Box::new(lz4_flex::frame::FrameDecoder::new(data)),
        _ => Box::new(ruzstd::decoding::StreamingDecoder::new(data).ok()?),
    };
    let mut records = Vec::new();
    decoder.take(size.into()).read_to_end(&mut records).ok()?;
    Some(records)
}

/// The properties of a message with the header `x-stream-offset`.
pub(crate) fn with_offset(message: &Message, offset: u64) -> Vec<u8> {
    const NAME: &[u8] = b"x-stream-offset";
    let properties = Properties::of_stored(message.properties());
    let own = properties.header_fields().filter(|(name, _)| *name != NAME);
    let mut headers = Vec::with_capacity(message.properties().len() + 32);
    for (name, value) in own.chain([(NAME, Value::I64(offset.cast_signed()))]) {
        headers.put_short_string(name);
        write_value(&mut headers, value);
    }
    let headers = Some(headers.as_slice());
    Properties {
        headers,
        ..properties
    }
    .replacing(message.properties())
}
