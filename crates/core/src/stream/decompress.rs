//! Decompresses a sub-entry batch, which is a group of messages that a stream client has compressed
//! together. The work is split into parts of bounded size, and its CPU cost is counted in the
//! *steps* of [`crate::budget`]. A batch may consist of several gzip members, LZ4 frames or
//! Zstandard frames.
//!
//! Invariant: memory and work are limited by the batch's declared size and its compressed size,
//! whatever its data claims.

use std::fmt;
use std::io::{self, BufRead, Read};

use bytes::buf::Reader;
use bytes::{Buf as _, Bytes};
use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// The compression codes of the stream protocol. The remaining code is Zstandard's.
const GZIP: u8 = 1;
const SNAPPY: u8 = 2;
const LZ4: u8 = 3;

/// The most output bytes of one part of a decompression. This does not apply to Zstandard.
const PART_BYTES: u64 = 64 << 10;

/// The CPU cost of creating a decoder, in steps (1 to 2 ns) of [`crate::budget`].
const START_STEPS: u64 = 16 << 10;

/// The most gzip input for one part. It is limited because a few bytes can make the decoder rebuild
/// its tables without producing output.
const GZIP_PART_INPUT_BYTES: usize = 2 << 10;
const GZIP_STEPS_PER_INPUT_BYTE: u64 = 64;

/// The base-2 logarithm of Zstandard's largest block size, 128 KiB.
const ZSTD_BLOCK_LOG: u32 = 17;
const ZSTD_WINDOW_LOG_MIN: u32 = 10;

/// A compressed sub-entry batch.
#[derive(Clone, Debug)]
pub(crate) struct CompressedBatch {
    /// The stream offset of the batch's first message.
    pub(crate) offset: u64,
    /// The compression code of the stream protocol.
    pub(crate) compression: u8,
    /// The declared uncompressed size, which was checked against the limit when the batch was
    /// published.
    pub(crate) uncompressed_bytes: u32,
    pub(crate) data: Bytes,
}

/// A decompression in progress.
pub(crate) struct Decompression {
    compression: u8,
    decoder: Decoder,
    /// The output so far, which consists of encoded messages.
    records: Vec<u8>,
    declared_bytes: usize,
    /// The CPU cost of decompression not yet reported to the caller, in steps of [`crate::budget`].
    steps: u64,
}

enum Progress {
    Unfinished,
    Finished,
}

enum Decoder {
    /// The remaining input, at the start of the batch or between two frames.
    Idle(Bytes),
    Gzip(Box<MultiGzDecoder<ByteLimitedReader>>),
    Snappy(Box<snap::read::FrameDecoder<Reader<Bytes>>>),
    Lz4(Box<lz4_flex::frame::FrameDecoder<Reader<Bytes>>>),
    Zstd(Box<FrameDecoder>, Reader<Bytes>),
}

/// Compressed input that returns `WouldBlock` once `allowed_bytes` are consumed, which pauses the
/// decoder.
struct ByteLimitedReader {
    data: Bytes,
    allowed_bytes: usize,
}

impl CompressedBatch {
    /// Decompresses the whole batch at once. The result is empty if the batch is corrupt.
    pub(crate) fn decompress(&self) -> Bytes {
        let mut decompression = Decompression::new(self);
        loop {
            if let (_, Some(records)) = decompression.decompress_next_part() {
                return records;
            }
        }
    }
}

impl Decompression {
    pub(crate) fn new(batch: &CompressedBatch) -> Self {
        // Snappy and LZ4 may read any amount of input for one part of the output. Their whole input
        // is therefore charged in advance.
        let is_input_unlimited = matches!(batch.compression, SNAPPY | LZ4);
        Self {
            compression: batch.compression,
            decoder: Decoder::Idle(batch.data.clone()),
            records: Vec::with_capacity(batch.uncompressed_bytes as usize),
            declared_bytes: batch.uncompressed_bytes as usize,
            steps: if is_input_unlimited {
                batch.data.len() as u64
            } else {
                0
            },
        }
    }

    /// Decompresses the next part. Returns its CPU cost and, after the last part, the whole output,
    /// which is empty if the data is corrupt.
    pub(crate) fn decompress_next_part(&mut self) -> (u64, Option<Bytes>) {
        let records = match self.decode_next_part() {
            Some(Progress::Finished) => {
                self.records.truncate(self.declared_bytes);
                Some(Bytes::from(std::mem::take(&mut self.records)))
            }
            Some(Progress::Unfinished) => None,
            None => Some(Bytes::new()),
        };
        (std::mem::take(&mut self.steps), records)
    }

    /// Decodes the next part. Returns `None` if the data is corrupt.
    fn decode_next_part(&mut self) -> Option<Progress> {
        let length_before = self.records.len();
        let records = &mut self.records;
        let part_bytes = PART_BYTES.min(self.declared_bytes.saturating_sub(length_before) as u64);
        // A read that yields less than was asked for has reached the end of its frame.
        let is_frame_end = |bytes: usize| (bytes as u64) < part_bytes;
        // The remaining input, if the decoder has reached the end of its frame.
        let rest = match &mut self.decoder {
            Decoder::Idle(data) => {
                let data = std::mem::take(data);
                self.decoder = self.start_frame(data)?;
                None
            }
            Decoder::Gzip(decoder) => {
                decoder.get_mut().allowed_bytes = GZIP_PART_INPUT_BYTES;
                let read = decoder.by_ref().take(part_bytes).read_to_end(records);
                let used = GZIP_PART_INPUT_BYTES - decoder.get_ref().allowed_bytes;
                self.steps += used as u64 * GZIP_STEPS_PER_INPUT_BYTE;
                match read {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
                    read => is_frame_end(read.ok()?).then(Bytes::new),
                }
            }
            Decoder::Snappy(decoder) => {
                let read = decoder.by_ref().take(part_bytes).read_to_end(records);
                is_frame_end(read.ok()?).then(Bytes::new)
            }
            Decoder::Lz4(decoder) => {
                let read = decoder.by_ref().take(part_bytes).read_to_end(records);
                is_frame_end(read.ok()?).then(|| decoder.get_ref().get_ref().clone())
            }
            Decoder::Zstd(decoder, input) => {
                self.steps += 1 << ZSTD_BLOCK_LOG;
                let strategy = BlockDecodingStrategy::UptoBlocks(1);
                let has_ended = decoder.decode_blocks(&mut *input, strategy).ok()?;
                decoder.collect_to_writer(&mut *records).ok()?;
                has_ended.then(|| input.get_ref().clone())
            }
        };
        self.steps += (self.records.len() - length_before) as u64;
        if let Some(rest) = rest {
            self.decoder = Decoder::Idle(rest);
        }
        let is_input_exhausted = matches!(&self.decoder, Decoder::Idle(rest) if rest.is_empty());
        if is_input_exhausted || self.records.len() >= self.declared_bytes {
            Some(Progress::Finished)
        } else {
            Some(Progress::Unfinished)
        }
    }

    /// Creates the decoder for the frame at the start of `data`; `None` if its header is invalid.
    fn start_frame(&mut self, data: Bytes) -> Option<Decoder> {
        self.steps += START_STEPS;
        Some(match (self.compression, &*data) {
            (GZIP, _) => {
                let input = ByteLimitedReader {
                    data,
                    allowed_bytes: 0,
                };
                Decoder::Gzip(Box::new(MultiGzDecoder::new(input)))
            }
            (SNAPPY, _) => Decoder::Snappy(Box::new(snap::read::FrameDecoder::new(data.reader()))),
            // This magic number begins a skippable frame in LZ4 and Zstandard (RFC 8878 §3.1.2).
            (_, [0x50..=0x5F, 0x2A, 0x4D, 0x18, rest @ ..]) => {
                let (length, rest) = rest.split_first_chunk()?;
                let after_frame = rest.get(u32::from_le_bytes(*length) as usize..)?;
                Decoder::Idle(data.slice_ref(after_frame))
            }
            (LZ4, header) => {
                self.steps += lz4_buffer_steps(header);
                Decoder::Lz4(Box::new(lz4_flex::frame::FrameDecoder::new(data.reader())))
            }
            _ => new_zstd_decoder(data, self.declared_bytes.saturating_sub(self.records.len()))?,
        })
    }
}

/// Returns the CPU cost of filling the LZ4 decoder's buffer, which has the frame's block size.
fn lz4_buffer_steps(header: &[u8]) -> u64 {
    const BYTES_PER_STEP: u64 = 4;
    // The size code is in bits 4 to 6 of the sixth byte. The codes 4 to 7 mean 64 KiB to 4 MiB.
    let size_code = header.get(5).map_or(0, |descriptor| (descriptor >> 4) & 7);
    let block_bytes = 256_u64 << (2 * size_code);
    block_bytes / BYTES_PER_STEP
}

/// Creates a Zstandard decoder. A decoder produces nothing until its window is full, and `size`
/// bytes of output need no larger window than that, so a larger window in the header is reduced
/// (RFC 8878 §3.1.1.1).
fn new_zstd_decoder(data: Bytes, size: usize) -> Option<Decoder> {
    const SINGLE_SEGMENT: u8 = 0x20;
    let window_log = size
        .checked_next_power_of_two()?
        .ilog2()
        .max(ZSTD_BLOCK_LOG);
    let mut input = data.reader();
    // The header begins with a four-byte magic number and the frame descriptor. Unless the frame is
    // a single segment, the next byte has the window's exponent in its upper five bits.
    let mut head = [0; 6];
    input.read_exact(&mut head).ok()?;
    let [.., descriptor, window] = &mut head;
    if *descriptor & SINGLE_SEGMENT == 0 {
        *window = (*window).min(u8::try_from((window_log - ZSTD_WINDOW_LOG_MIN) << 3).ok()?);
    }
    let mut decoder = FrameDecoder::new();
    decoder.set_max_window_size(1 << window_log);
    decoder
        .init(Read::chain(head.as_slice(), &mut input))
        .ok()?;
    Some(Decoder::Zstd(Box::new(decoder), input))
}

impl Read for ByteLimitedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

impl BufRead for ByteLimitedReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.allowed_bytes == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(self.data.get(..self.allowed_bytes).unwrap_or(&self.data))
    }

    fn consume(&mut self, count: usize) {
        self.data.advance(count);
        self.allowed_bytes -= count;
    }
}

impl fmt::Debug for Decompression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Decompression({} of {})",
            self.records.len(),
            self.declared_bytes
        )
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    use super::*;

    fn compress(kind: u8, records: &[u8]) -> CompressedBatch {
        let data = match kind {
            1 => {
                let level = flate2::Compression::fast();
                let mut encoder = flate2::write::GzEncoder::new(Vec::new(), level);
                encoder.write_all(records).unwrap();
                encoder.finish().unwrap()
            }
            2 => {
                let mut encoder = snap::write::FrameEncoder::new(Vec::new());
                encoder.write_all(records).unwrap();
                encoder.into_inner().unwrap()
            }
            3 => {
                let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
                encoder.write_all(records).unwrap();
                encoder.finish().unwrap()
            }
            _ => compress_to_vec(records, CompressionLevel::Fastest),
        };
        CompressedBatch {
            offset: 0,
            compression: kind,
            uncompressed_bytes: records.len().try_into().unwrap(),
            data: data.into(),
        }
    }

    #[test]
    fn every_kind_yields_its_declared_size_or_nothing() {
        let records: Vec<_> = (0..40_000_u64)
            .flat_map(|number| (number * number % 9973).to_le_bytes())
            .collect();
        for kind in 1..=4 {
            let whole = compress(kind, &records);
            assert_eq!(
                Decompression::new(&whole).decompress_next_part().1,
                None,
                "{kind}"
            );
            for size in [
                0,
                13,
                64 << 10,
                whole.uncompressed_bytes,
                whole.uncompressed_bytes + 1,
            ] {
                let declared = CompressedBatch {
                    uncompressed_bytes: size,
                    ..whole.clone()
                };
                let expected = &records[..records.len().min(size as usize)];
                assert!(declared.decompress() == expected, "{kind} {size}");
            }
            let data = whole.data.slice(..20);
            assert!(CompressedBatch { data, ..whole }.decompress().is_empty());
        }
    }

    #[test]
    fn concatenated_frames_are_all_decompressed() {
        let records: Vec<_> = (0..50_000_u32).flat_map(u32::to_le_bytes).collect();
        for (kind, cut) in (1..=4).flat_map(|kind| [0, 7, 64 << 10, 150_000].map(|cut| (kind, cut)))
        {
            let (first, second) = records.split_at(cut);
            let skippable: &[u8] = if kind > 2 {
                b"\x5A\x2A\x4D\x18\x02\0\0\0ab"
            } else {
                b""
            };
            let parts = [
                &*compress(kind, first).data,
                skippable,
                &compress(kind, second).data,
            ]
            .concat();
            let batch = CompressedBatch {
                data: parts.into(),
                ..compress(kind, &records)
            };
            assert!(batch.decompress() == records, "{kind} {cut}");
        }
    }

    #[test]
    fn gzip_that_yields_nothing_still_pauses() {
        let header = [0x1F, 0x8B, 8, 0, 0, 0, 0, 0, 0, 0];
        let empty_blocks = [0, 0, 0, 0xFF, 0xFF].repeat(10_000);
        let mut decompression = Decompression::new(&CompressedBatch {
            data: [&header, empty_blocks.as_slice()].concat().into(),
            ..compress(1, b"x")
        });
        let steps = std::iter::repeat_with(|| decompression.decompress_next_part());
        assert!(steps.take_while(|(_, records)| records.is_none()).count() > 20);
    }
}
