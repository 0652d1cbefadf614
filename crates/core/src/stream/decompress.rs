//! Decompresses a sub-entry batch in bounded steps.
//!
//! Invariant: memory and work are limited by the batch's declared size and its compressed size,
//! whatever its data claims.

use std::fmt;
use std::io::{self, BufRead, Read};

use bytes::{Buf as _, Bytes};
use flate2::bufread::GzDecoder;
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// The most bytes that one decompression step produces. This does not apply to Zstandard.
const STEP_BYTES: u64 = 64 << 10;

/// The CPU cost of creating a decoder, in steps (1 to 2 ns) of [`crate::budget`].
const START_STEPS: u64 = 16 << 10;

/// The most gzip input for one step. It is limited because a few bytes can make the decoder rebuild
/// its tables without producing output.
const GZIP_STEP_INPUT_BYTES: usize = 2 << 10;
const GZIP_STEPS_PER_INPUT_BYTE: u64 = 64;

/// The base-2 logarithm of Zstandard's largest block size, 128 KiB.
const ZSTD_BLOCK_LOG: u32 = 17;
const ZSTD_WINDOW_LOG_MIN: u32 = 10;

/// A compressed sub-entry batch.
#[derive(Clone, Debug)]
pub(crate) struct CompressedBatch {
    /// The stream offset of the batch's first message.
    pub(crate) offset: u64,
    pub(crate) kind: u8,
    /// The declared uncompressed size, which was checked against the limit when the batch was
    /// published.
    pub(crate) size: u32,
    pub(crate) data: Bytes,
}

/// A decompression in progress.
pub(crate) struct Decompression {
    /// `None` if the header is invalid.
    decoder: Option<Decoder>,
    records: Vec<u8>,
    size: usize,
    /// The CPU cost of decompression not yet reported to the caller, in steps of [`crate::budget`].
    steps: u64,
}

enum Decoder {
    Gzip(Box<GzDecoder<ByteLimitedReader>>),
    /// Snappy and LZ4, whose work is proportional to their output.
    Framed(Box<dyn Read + Send + Sync>),
    Zstd(Box<FrameDecoder>, io::Cursor<Vec<u8>>),
}

/// Compressed input that returns `WouldBlock` once `allowed` bytes are consumed, which pauses the
/// decoder.
struct ByteLimitedReader {
    data: Bytes,
    allowed: usize,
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
        let (data, mut steps) = (batch.data.clone(), START_STEPS);
        let decoder = match batch.kind {
            1 => {
                let input = ByteLimitedReader { data, allowed: 0 };
                Some(Decoder::Gzip(Box::new(GzDecoder::new(input))))
            }
            2 => {
                steps += data.len() as u64;
                let decoder = snap::read::FrameDecoder::new(data.reader());
                Some(Decoder::Framed(Box::new(decoder)))
            }
            3 => {
                // The decoder fills a buffer of the block size that the header names.
                let block_code = data.get(5).map_or(0, |descriptor| descriptor >> 4 & 7);
                steps += data.len() as u64 + (64 << (2 * block_code));
                let decoder = lz4_flex::frame::FrameDecoder::new(data.reader());
                Some(Decoder::Framed(Box::new(decoder)))
            }
            _ => new_zstd_decoder(&data, batch.size),
        };
        Self {
            decoder,
            records: Vec::with_capacity(batch.size as usize),
            size: batch.size as usize,
            steps,
        }
    }

    /// Decompresses the next part. Returns its CPU cost and, after the last part, the whole output,
    /// which is empty if the data is corrupt.
    pub(crate) fn decompress_next_part(&mut self) -> (u64, Option<Bytes>) {
        let has_ended = self.decode_next_part();
        let mut finished = || {
            self.records.truncate(self.size);
            Bytes::from(std::mem::take(&mut self.records))
        };
        let records = has_ended.map_or_else(|| Some(Bytes::new()), |it| it.then(&mut finished));
        (std::mem::take(&mut self.steps), records)
    }

    /// Decodes the next part. Returns whether it was the last, or `None` if the data is corrupt.
    fn decode_next_part(&mut self) -> Option<bool> {
        let (records, missing) = (&mut self.records, self.size);
        let wanted = STEP_BYTES.min(missing.saturating_sub(records.len()) as u64);
        let before = records.len();
        let read = match self.decoder.as_mut()? {
            Decoder::Gzip(decoder) => {
                decoder.get_mut().allowed = GZIP_STEP_INPUT_BYTES;
                let read = decoder.by_ref().take(wanted).read_to_end(records);
                let used = GZIP_STEP_INPUT_BYTES - decoder.get_ref().allowed;
                self.steps += used as u64 * GZIP_STEPS_PER_INPUT_BYTE;
                read
            }
            Decoder::Framed(decoder) => decoder.by_ref().take(wanted).read_to_end(records),
            Decoder::Zstd(decoder, input) => {
                self.steps += 1 << ZSTD_BLOCK_LOG;
                let one = BlockDecodingStrategy::UptoBlocks(1);
                let has_ended = decoder.decode_blocks(input, one).ok()?;
                decoder.collect_to_writer(&mut *records).ok()?;
                return Some(has_ended || records.len() >= self.size);
            }
        };
        self.steps += (records.len() - before) as u64;
        match read {
            Ok(bytes) => Some((bytes as u64) < wanted || records.len() >= self.size),
            Err(error) => (error.kind() == io::ErrorKind::WouldBlock).then_some(false),
        }
    }
}

/// Creates a Zstandard decoder. A decoder produces nothing until its window is full, and `size`
/// bytes of output need no larger window than that, so a larger window in the header is reduced
/// (RFC 8878 §3.1.1.1).
fn new_zstd_decoder(data: &[u8], size: u32) -> Option<Decoder> {
    const SINGLE_SEGMENT: u8 = 0x20;
    let log = (size.checked_next_power_of_two()?.ilog2()).max(ZSTD_BLOCK_LOG);
    let mut data = data.to_vec();
    if let [_, _, _, _, descriptor, window, ..] = data.as_mut_slice()
        && *descriptor & SINGLE_SEGMENT == 0
    {
        *window = (*window).min(u8::try_from((log - ZSTD_WINDOW_LOG_MIN) << 3).ok()?);
    }
    let (mut decoder, mut input) = (FrameDecoder::new(), io::Cursor::new(data));
    decoder.set_max_window_size(1 << log);
    decoder.init(&mut input).ok()?;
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
        if self.allowed == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(self.data.get(..self.allowed).unwrap_or(&self.data))
    }

    fn consume(&mut self, count: usize) {
        self.data.advance(count);
        self.allowed -= count;
    }
}

impl fmt::Debug for Decompression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Decompression({} of {})", self.records.len(), self.size)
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
            kind,
            size: records.len().try_into().unwrap(),
            data: data.into(),
        }
    }

    #[test]
    fn every_kind_yields_its_declared_size_or_nothing() {
        let numbers = (0..40_000_u64).flat_map(|number| (number * number % 9973).to_le_bytes());
        let records: Vec<_> = numbers.collect();
        for kind in 1..=4 {
            let whole = compress(kind, &records);
            assert_eq!(
                Decompression::new(&whole).decompress_next_part().1,
                None,
                "{kind}"
            );
            for size in [0, 13, 64 << 10, whole.size, whole.size + 1] {
                let declared = CompressedBatch {
                    size,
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
