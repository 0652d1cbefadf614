//! Encodes the frames that the server sends in the RabbitMQ stream protocol.
//!
//! A *key* is the number of a command. An *entry* is one message or a batch of them, and a *chunk*
//! is the group of entries in one delivery. The *shard* is the state machine of the virtual host.

use std::sync::OnceLock;

use crc32fast::Hasher;
use menzil_core::{Chunk, Outbox, StreamError, StreamReply};
use menzil_model::wire::Writer as _;

use crate::code::Code;
use crate::command::Tag;
use crate::key::{self, RESPONSE};

/// The length of the size field that starts a frame. The size does not include this field.
const SIZE_BYTES: usize = 4;
/// The type of an offset specification that holds an offset.
const OFFSET_TYPE: u16 = 4;
/// The offset that the statistics of an empty stream report, which is -1 on the wire.
const NO_OFFSET: u64 = u64::MAX;
/// A metadata response lists brokers, and names each stream's leader by its number in that list.
/// This server lists only one broker.
const BROKER_REFERENCE: u16 = 0;
const NO_LEADER: u16 = u16::MAX;
/// The correlation number of the server's `Close` request.
const CLOSE_CORRELATION: u32 = 1;
/// The frame space that is reserved for each confirmed message: 8 bytes for its ID, 2 for its error
/// code, and 1 spare byte. The spare bytes of a full frame leave enough space for its header.
const CONFIRM_BYTES_PER_ID: usize = 8 + 2 + 1;
const CHUNK_MAGIC_AND_VERSION: u8 = 0x50;
const CHUNK_TYPE_MESSAGES: u8 = 0;
const CHUNK_EPOCH: u64 = 1;

/// A frame that does not come from the shard.
#[derive(Clone, Copy, Debug)]
pub enum Outgoing<'a> {
    /// A response that has only a code.
    Code(Tag, Code),
    /// The response to `PeerProperties` or `Open`.
    Properties(Tag, &'a [(&'a str, &'a str)]),
    /// The response to `SaslHandshake`.
    Mechanisms(Tag, &'a [&'a str]),
    /// The response to `ExchangeCommandVersions`.
    Versions(Tag),
    /// The server's limits.
    Tune {
        /// The largest frame.
        frame_max: u32,
        /// The heartbeat timeout.
        heartbeat_seconds: u32,
    },
    /// The server closes the connection, for this reason.
    Close(Code, &'a str),
}

impl Outgoing<'_> {
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        match self {
            Self::Code(tag, code) => write_response(out, tag, code, |_| {}),
            Self::Properties(tag, pairs) => write_response(out, tag, Code::Ok, |out| {
                write_list(out, pairs, |out, (key, value)| {
                    write_string(out, key.as_bytes());
                    write_string(out, value.as_bytes());
                });
            }),
            Self::Mechanisms(tag, names) => write_response(out, tag, Code::Ok, |out| {
                write_list(out, names, |out, name| write_string(out, name.as_bytes()));
            }),
            // The commands are sorted by key, because some clients find `Publish` by its position.
            Self::Versions(tag) => write_response(out, tag, Code::Ok, |out| {
                // Keys are consecutive, and `RESOLVE_OFFSET` is the highest.
                let keys: Vec<u16> = (1..=key::RESOLVE_OFFSET).collect();
                write_list(out, &keys, |out, key| {
                    out.put_u16(*key);
                    out.put_u16(key::VERSION_MIN);
                    out.put_u16(key::version_max(*key));
                });
            }),
            Self::Tune {
                frame_max,
                heartbeat_seconds,
            } => write_frame(out, key::TUNE, key::VERSION_MIN, |out| {
                out.put_u32(frame_max);
                out.put_u32(heartbeat_seconds);
            }),
            Self::Close(code, reason) => write_close(out, code, reason),
        }
    }
}

fn write_close(out: &mut Vec<u8>, code: Code, reason: &str) {
    write_frame(out, key::CLOSE, key::VERSION_MIN, |out| {
        out.put_u32(CLOSE_CORRELATION);
        out.put_u16(code as u16);
        write_string(out, reason.as_bytes());
    });
}

/// Encodes the shard's reply to a request. Clients reach every stream at `host` and `port`.
pub(crate) fn reply(
    out: &mut Vec<u8>,
    tag: Tag,
    result: &Result<StreamReply, StreamError>,
    host: &str,
    port: u16,
) {
    let (key, correlation) = tag.parts();
    let code = result.as_ref().err().map_or(Code::Ok, Code::from);

    // The response to a failed request has the same fields as any other, with these empty values.
    let mut number = 0;
    let mut streams = &[][..];
    let mut stats = None;
    match result {
        Ok(StreamReply::Metadata(streams)) => {
            return write_metadata(out, correlation, streams, host, port);
        }
        Ok(StreamReply::Number(value)) => number = *value,
        Ok(StreamReply::Streams(names)) => streams = names,
        Ok(StreamReply::Stats(offsets)) => stats = Some(offsets.unwrap_or([NO_OFFSET; 3])),
        Ok(StreamReply::Done) | Err(_) => {}
    }
    if key == key::CREDIT {
        // The tag of a credit request holds the subscription in place of a correlation number.
        return write_frame(out, RESPONSE | key, key::VERSION_MIN, |out| {
            out.put_u16(code as u16);
            out.put_u8(u8::try_from(correlation).unwrap_or_default());
        });
    }

    write_response(out, tag, code, |out| match key {
        key::QUERY_SEQUENCE | key::QUERY_OFFSET => out.put_u64(number),
        key::RESOLVE_OFFSET => {
            out.put_u16(OFFSET_TYPE);
            out.put_u64(number);
        }
        key::ROUTE | key::PARTITIONS => {
            write_list(out, streams, |out, name| write_string(out, name.as_bytes()));
        }
        key::STATS => write_statistics(out, stats),
        _ => {}
    });
}

/// Encodes the statistics of a stream. `offsets` is `None` if the request failed.
fn write_statistics(out: &mut Vec<u8>, offsets: Option<[u64; 3]>) {
    let Some([first_message, last_entry, last_message]) = offsets else {
        let item_count = 0;
        out.put_u32(item_count);
        return;
    };
    // The protocol identifies a chunk by the offset of its first message.
    let values = [
        ("committed_chunk_id", last_entry),
        ("committed_offset", last_message),
        ("first_chunk_id", first_message),
        ("last_chunk_id", last_entry),
    ];
    write_list(out, &values, |out, (name, value)| {
        write_string(out, name.as_bytes());
        out.put_u64(*value);
    });
}

fn write_metadata(
    out: &mut Vec<u8>,
    correlation: u32,
    streams: &[(impl AsRef<[u8]>, Option<StreamError>)],
    host: &str,
    port: u16,
) {
    write_frame(out, RESPONSE | key::METADATA, key::VERSION_MIN, |out| {
        out.put_u32(correlation);
        let has_broker = streams.iter().any(|(_, error)| error.is_none());
        let brokers: &[u16] = if has_broker { &[BROKER_REFERENCE] } else { &[] };
        write_list(out, brokers, |out, reference| {
            out.put_u16(*reference);
            write_string(out, host.as_bytes());
            out.put_u32(port.into());
        });
        write_list(out, streams, |out, (name, error)| {
            write_string(out, name.as_ref());
            out.put_u16(error.as_ref().map_or(Code::Ok, Code::from) as u16);
            out.put_u16(if error.is_some() {
                NO_LEADER
            } else {
                BROKER_REFERENCE
            });
            // The list of replicas is empty.
            out.put_u32(0);
        });
    });
}

/// Encodes `PublishConfirm` or `PublishError` frames. No frame is longer than `frame_max`, which is
/// at least 1 KiB.
pub(crate) fn confirm(
    out: &mut Vec<u8>,
    publisher: u8,
    ids: &[u64],
    error: Option<Code>,
    frame_max: u32,
) {
    let key = if error.is_some() {
        key::PUBLISH_ERROR
    } else {
        key::PUBLISH_CONFIRM
    };
    let ids_per_frame = (frame_max as usize / CONFIRM_BYTES_PER_ID).max(1);
    for ids in ids.chunks(ids_per_frame) {
        write_frame(out, key, key::VERSION_MIN, |out| {
            out.put_u8(publisher);
            write_list(out, ids, |out, id| {
                out.put_u64(*id);
                if let Some(code) = error {
                    out.put_u16(code as u16);
                }
            });
        });
    }
}

/// Encodes a `Deliver` frame. `committed` is the first offset of the newest committed entry; if it
/// is given, the frame has version 2.
pub(crate) fn deliver(outbox: &mut Outbox, chunk: &Chunk, committed: Option<u64>) {
    /// The combined size of the key, the version, the subscription and the chunk's header.
    const HEADER_BYTES: usize = 2 + 2 + 1 + 48;
    let mut parts = Vec::new();
    let mut data_bytes = 0;
    let mut checksum = Hasher::new();
    let content = chunk.for_each_part(|part, cached_checksum| {
        update_checksum(&mut checksum, &part, cached_checksum);
        data_bytes += part.len();
        parts.push(part);
    });

    let (version, committed_bytes) = match committed {
        Some(_) => (2, size_of::<u64>()),
        None => (1, 0),
    };
    outbox.write(|out| {
        out.reserve(size_of::<u32>() + HEADER_BYTES + committed_bytes);
        out.put_u32(saturating_u32(HEADER_BYTES + committed_bytes + data_bytes));
        out.put_u16(key::DELIVER);
        out.put_u16(version);
        out.put_u8(chunk.subscription);
        if let Some(committed) = committed {
            // This chunk is committed, so the committed offset is at least the chunk's first
            // offset.
            out.put_u64(committed.max(content.first_offset));
        }
        out.put(&[CHUNK_MAGIC_AND_VERSION, CHUNK_TYPE_MESSAGES]);
        out.put_u16(u16::try_from(content.entries).unwrap_or(u16::MAX));
        out.put_u32(u32::try_from(content.messages).unwrap_or(u32::MAX));
        out.put_u64(chunk.time_ms);
        out.put_u64(CHUNK_EPOCH);
        out.put_u64(content.first_offset);
        out.put_u32(checksum.finalize());
        out.put_u32(saturating_u32(data_bytes));
        // The sizes of the trailer and the Bloom filter are 0, because the chunk has neither.
        out.put_u64(0);
    });
    for part in parts {
        outbox.share(part);
    }
}

/// Adds `part` to a chunk's checksum. If the part has a `cache` for its own checksum, it is hashed
/// only once for all consumers.
#[inline]
fn update_checksum(checksum: &mut Hasher, part: &[u8], cache: Option<&OnceLock<u32>>) {
    match cache {
        Some(cache) => {
            let part_checksum = *cache.get_or_init(|| crc32fast::hash(part));
            checksum.combine(&Hasher::new_with_initial_len(
                part_checksum,
                part.len() as u64,
            ));
        }
        None => checksum.update(part),
    }
}

pub(crate) fn consumer_update(
    out: &mut Vec<u8>,
    correlation: u32,
    subscription: u8,
    is_active: bool,
) {
    write_frame(out, key::CONSUMER_UPDATE, key::VERSION_MIN, |out| {
        out.put_u32(correlation);
        out.put(&[subscription, is_active.into()]);
    });
}

pub(crate) fn metadata_update(out: &mut Vec<u8>, stream: &[u8]) {
    write_frame(out, key::METADATA_UPDATE, key::VERSION_MIN, |out| {
        out.put_u16(Code::StreamNotAvailable as u16);
        write_string(out, stream);
    });
}

pub(crate) fn heartbeat(out: &mut Vec<u8>) {
    write_frame(out, key::HEARTBEAT, key::VERSION_MIN, |_| {});
}

fn write_response(out: &mut Vec<u8>, tag: Tag, code: Code, fields: impl FnOnce(&mut Vec<u8>)) {
    let (key, correlation) = tag.parts();
    write_frame(out, RESPONSE | key, key::VERSION_MIN, |out| {
        out.put_u32(correlation);
        out.put_u16(code as u16);
        fields(out);
    });
}

fn write_frame(out: &mut Vec<u8>, key: u16, version: u16, content: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    // The size is filled in below, when it is known.
    out.put_u32(0);
    out.put_u16(key);
    out.put_u16(version);
    content(out);
    let size = saturating_u32(out.len() - start - SIZE_BYTES);
    if let Some(size_field) = out.get_mut(start..start + SIZE_BYTES) {
        size_field.copy_from_slice(&size.to_be_bytes());
    }
}

fn write_list<T>(out: &mut Vec<u8>, items: &[T], write: impl Fn(&mut Vec<u8>, &T)) {
    out.put_u32(saturating_u32(items.len()));
    for item in items {
        write(out, item);
    }
}

fn write_string(out: &mut Vec<u8>, text: &[u8]) {
    let length = i16::try_from(text.len())
        .unwrap_or(i16::MAX)
        .cast_unsigned();
    out.put_u16(length);
    out.put(text.get(..length.into()).unwrap_or(text));
}

fn saturating_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}
