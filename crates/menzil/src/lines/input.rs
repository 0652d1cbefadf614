//! Reads the input of `publish` on a thread, and splits it into lines or JSON objects.
//!
//! Invariant: the thread sends every complete message to the publisher before it waits for more
//! input.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Cursor, IsTerminal as _, Read};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use serde::Deserialize as _;
use serde_json::value::RawValue;
use tokio::sync::mpsc;

use super::decoder::Decoder;
use super::restore::Content;
use super::{Format, format_count, without_password};
use crate::Failure;

const BUFFER_BYTES: usize = 256 << 10;
const BATCH_LINES_MAX: usize = 2048;
/// How far to look for the first LF, unless `--line-bytes-max` is higher.
const LOOKAHEAD_BYTES: u64 = 32 << 20;
const UTF8_BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
const CRLF_BYTES: u64 = 2;

/// The lines of a file or of standard input.
pub(super) struct Input {
    batches: mpsc::Receiver<io::Result<Vec<Line>>>,
    name: String,
    /// The size of a regular file.
    pub(super) bytes: Option<u64>,
    pub(super) is_terminal: bool,
    pub(super) stats: Arc<InputStats>,
}

/// A line, or an object of indented JSON or of an array.
pub(super) struct Line {
    /// The number of the line or object, counted from 1.
    pub(super) number: u64,
    /// The number of input bytes that the line occupies, for the progress bar.
    pub(super) bytes: u64,
    pub(super) content: Result<Content, String>,
}

/// What the thread has learned about the input.
#[derive(Default)]
pub(super) struct InputStats {
    /// Whether the input is indented JSON or an array. Its messages are then numbered instead of
    /// its lines.
    has_objects: AtomicBool,
    /// The number of empty lines that became empty messages.
    empty: AtomicU64,
    /// The number of empty messages that `--skip-empty` left out.
    skipped: AtomicU64,
}

/// A reader of the input that sends the pending batch to the publisher before each read. A read can
/// block, and must not hold back lines that are already complete.
struct FlushingReader {
    inner: Box<dyn Read>,
    batch: Vec<Line>,
    sender: mpsc::Sender<io::Result<Vec<Line>>>,
}

/// Splits the input into lines or JSON objects, and adds their messages to the pending batch.
struct Splitter {
    reader: BufReader<FlushingReader>,
    decoder: Decoder,
    stats: Arc<InputStats>,
}

impl Input {
    pub(super) fn open(path: Option<&Path>, decoder: Decoder) -> Result<Self, Failure> {
        let (name, file) = if let Some(path) = path.filter(|path| *path != Path::new("-")) {
            (without_password(&path.to_string_lossy()), File::open(path))
        } else {
            let descriptor = io::stdin().as_fd().try_clone_to_owned();
            ("standard input".to_owned(), descriptor.map(File::from))
        };
        let failure = |error| Failure::new(format!("cannot read {name}: {error}"));
        let file = file.map_err(failure)?;
        let metadata = file.metadata().map_err(failure)?;
        let is_terminal = file.is_terminal();
        let (sender, batches) = mpsc::channel(1);
        let stats = Arc::<InputStats>::default();
        let thread_stats = Arc::clone(&stats);
        let read = move || {
            let source = FlushingReader {
                inner: Box::new(file),
                batch: Vec::new(),
                sender,
            };
            let mut splitter = Splitter {
                reader: BufReader::with_capacity(BUFFER_BYTES, source),
                decoder,
                stats: thread_stats,
            };
            let result = splitter.split();
            let source = splitter.reader.get_mut();
            if let Err(error) = source.send_batch().and(result) {
                let _ = source.sender.blocking_send(Err(error));
            }
        };
        std::thread::Builder::new().spawn(read).map_err(failure)?;
        Ok(Self {
            batches,
            name,
            is_terminal,
            stats,
            bytes: metadata.is_file().then_some(metadata.len()),
        })
    }

    /// Returns the lines that have arrived, or `None` at the end. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Line>>, String> {
        self.batches
            .recv()
            .await
            .transpose()
            .map_err(|error| format!("cannot read {}: {error}", self.name))
    }
}

impl InputStats {
    /// Returns the word for an item of the input in reports: `line` or `message`.
    pub(super) fn item_noun(&self) -> &'static str {
        if self.has_objects.load(Relaxed) {
            "message"
        } else {
            "line"
        }
    }

    pub(super) fn describe_empty(&self) -> Option<String> {
        match (self.empty.load(Relaxed), self.skipped.load(Relaxed)) {
            (0, 0) => None,
            (0, skipped) => Some(format!(
                "skipped {}",
                format_count(skipped, "empty message")
            )),
            (empty, _) => Some(format!(
                "the input has {}; --skip-empty leaves out empty lines",
                format_count(empty, "empty message")
            )),
        }
    }
}

impl FlushingReader {
    /// Sends the pending batch to the publisher. It fails if the publisher has stopped.
    fn send_batch(&mut self) -> io::Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        self.sender
            .blocking_send(Ok(std::mem::take(&mut self.batch)))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Read for FlushingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.send_batch()?;
        self.inner.read(buffer)
    }
}

impl Splitter {
    fn split(&mut self) -> io::Result<()> {
        let head = self.read_head()?;
        let has_objects = self.decoder.format == Format::Json && starts_objects(&head);
        let has_cr_line_endings = !head.contains(&b'\n') && head.contains(&b'\r');
        // Put the inspected bytes back in front of the remaining input.
        let source = self.reader.get_mut();
        let rest = std::mem::replace(&mut source.inner, Box::new(io::empty()));
        source.inner = Box::new(Cursor::new(head).chain(rest));
        self.stats.has_objects.store(has_objects, Relaxed);
        if has_objects {
            self.split_objects()
        } else {
            self.split_lines(if has_cr_line_endings { b'\r' } else { b'\n' })
        }
    }

    /// Reads the start of the input, to detect its line ending and JSON layout. It reads at least
    /// the first line, or in JSON the first line that is not blank.
    fn read_head(&mut self) -> io::Result<Vec<u8>> {
        let mut head = Vec::new();
        let mut chunk = vec![0; BUFFER_BYTES];
        let overhead_bytes = UTF8_BYTE_ORDER_MARK.len() as u64 + CRLF_BYTES;
        let limit = LOOKAHEAD_BYTES.max(self.decoder.bytes_max(&[]).saturating_add(overhead_bytes));
        while (head.len() as u64) < limit {
            let source = self.reader.get_mut();
            let count = source.read(&mut chunk)?;
            let Some(new @ [_, ..]) = chunk.get(..count) else {
                // The input has ended. Do not read it again, because a terminal would wait for a
                // second Ctrl-D.
                source.inner = Box::new(io::empty());
                break;
            };
            head.extend_from_slice(new);
            let text = head.strip_prefix(UTF8_BYTE_ORDER_MARK).unwrap_or(&head);
            let has_first_line = new.contains(&b'\n')
                && (self.decoder.format == Format::Text
                    || text.trim_ascii_start().contains(&b'\n'));
            if has_first_line {
                break;
            }
        }
        strip_byte_order_mark(head)
    }

    fn split_lines(&mut self, terminator: u8) -> io::Result<()> {
        let mut buffer = Vec::new();
        for number in 1.. {
            let bytes = self.read_line(terminator, &mut buffer)?;
            if bytes == 0 {
                break;
            }
            let text = buffer
                .strip_suffix(b"\r\n")
                .or_else(|| buffer.strip_suffix(&[terminator]));
            self.push(number, bytes, text.unwrap_or(&buffer))?;
        }
        Ok(())
    }

    /// Reads a line up to `terminator`, and returns its size in the input. If the line is too long,
    /// `buffer` keeps only its start.
    fn read_line(&mut self, terminator: u8, buffer: &mut Vec<u8>) -> io::Result<u64> {
        buffer.clear();
        loop {
            // CRLF does not count towards the limit, which is computed in each iteration, because
            // the start of the line can reveal an exported message, for which the default limit is
            // higher.
            let bytes_allowed =
                self.decoder.bytes_max(buffer).saturating_add(CRLF_BYTES) - buffer.len() as u64;
            if bytes_allowed == 0 {
                return Ok((buffer.len() + self.reader.skip_until(terminator)?) as u64);
            }
            let bytes = self
                .reader
                .by_ref()
                .take(bytes_allowed)
                .read_until(terminator, buffer)? as u64;
            if bytes < bytes_allowed || buffer.ends_with(&[terminator]) {
                return Ok(buffer.len() as u64);
            }
        }
    }

    /// Reads objects and arrays of objects. A syntax error ends the input, because the start of the
    /// next object cannot be found.
    fn split_objects(&mut self) -> io::Result<()> {
        let mut number = 1;
        let mut separator_bytes = 0;
        let mut is_in_array = false;
        while let Some(&next) = self.reader.fill_buf()?.first() {
            match (next, is_in_array) {
                (b'{', _) => {
                    let object = self.read_object(number)?;
                    let text = object.get().as_bytes();
                    self.push(number, separator_bytes + text.len() as u64, text)?;
                    number += 1;
                    separator_bytes = 0;
                    continue;
                }
                (b'[', false) | (b']', true) => is_in_array = !is_in_array,
                (b',' | b' ' | b'\t' | b'\r' | b'\n', _) => {}
                _ => {
                    let found = next.escape_ascii();
                    let reason = format!(
                        "message {number} starts with '{found}', but must be a JSON object"
                    );
                    return Err(io::Error::other(reason));
                }
            }
            self.reader.consume(1);
            separator_bytes += 1;
        }
        if is_in_array {
            return Err(io::Error::other(
                "the array has no closing ], so it may be incomplete",
            ));
        }
        Ok(())
    }

    fn read_object(&mut self, number: u64) -> io::Result<Box<RawValue>> {
        // Read somewhat beyond the limit, so that a slightly oversized object is rejected by the
        // decoder without ending the input.
        let bytes_max = self.decoder.bytes_max(&[]);
        let limit = bytes_max.saturating_add(BUFFER_BYTES as u64);
        let mut limited = self.reader.by_ref().take(limit);
        let object = Box::deserialize(&mut serde_json::Deserializer::from_reader(&mut limited));
        object.map_err(|error| match limited.limit() {
            _ if error.is_io() => error.into(),
            0 => io::Error::other(format!(
                "message {number} is longer than {bytes_max} bytes; raise --line-bytes-max"
            )),
            _ => io::Error::other(format!(
                "message {number} is invalid JSON: {error} of the message"
            )),
        })
    }

    /// Decodes `text`, which occupies `bytes` bytes of the input, and adds it to the batch.
    fn push(&mut self, number: u64, bytes: u64, text: &[u8]) -> io::Result<()> {
        let Some(parsed) = self.decoder.decode(text) else {
            return Ok(());
        };
        if parsed
            .as_ref()
            .is_ok_and(|parsed| parsed.message.body.is_empty())
        {
            if self.decoder.skips_empty {
                self.stats.skipped.fetch_add(1, Relaxed);
                return Ok(());
            }
            if self.decoder.format == Format::Text {
                self.stats.empty.fetch_add(1, Relaxed);
            }
        }
        let source = self.reader.get_mut();
        source.batch.push(Line {
            number,
            bytes,
            content: parsed.and_then(|parsed| self.decoder.prepare_content(number, text, parsed)),
        });
        if source.batch.len() >= BATCH_LINES_MAX {
            source.send_batch()?;
        }
        Ok(())
    }
}

/// Whether JSON starts with an array of objects, or with a line that only opens an object.
fn starts_objects(head: &[u8]) -> bool {
    match head.trim_ascii_start() {
        [b'[', rest @ ..] => matches!(rest.trim_ascii_start(), [] | [b'{' | b']', ..]),
        [b'{', rest @ ..] => {
            let next = rest.iter().find(|byte| !matches!(byte, b' ' | b'\t'));
            matches!(next, Some(b'\r' | b'\n'))
        }
        _ => false,
    }
}

/// Removes a byte order mark. UTF-16 is refused, because its lines do not end at a newline byte.
fn strip_byte_order_mark(mut head: Vec<u8>) -> io::Result<Vec<u8>> {
    let first = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    if matches!(first, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) && first.contains(&0) {
        let reason = "it is UTF-16; convert it with iconv -f UTF-16 -t UTF-8";
        return Err(io::Error::other(reason));
    }
    if head.starts_with(UTF8_BYTE_ORDER_MARK) {
        head.drain(..UTF8_BYTE_ORDER_MARK.len());
    }
    Ok(head)
}
