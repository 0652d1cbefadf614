//! Reads the input of `publish` on a thread, and turns its lines into messages.
//!
//! Invariant: every complete line is handed over before the thread waits for more input.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read as _};
use std::os::fd::AsFd as _;
use std::path::Path;

use menzil_client::{Bytes, Message, ShortString};
use tokio::sync::mpsc;

use super::{Format, json, without_password};
use crate::Failure;

const BUFFER_BYTES: usize = 256 << 10;
const BATCH_LINES_MAX: usize = 2048;
const UTF8_MARK: &[u8] = b"\xef\xbb\xbf";

/// The lines of a file or of standard input.
pub(super) struct Input {
    batches: mpsc::Receiver<io::Result<Vec<Line>>>,
    name: String,
    /// The size of a regular file.
    pub(super) bytes: Option<u64>,
    pub(super) is_terminal: bool,
}

pub(super) struct Line {
    /// Counted from 1.
    pub(super) number: u64,
    /// Its size in the input.
    pub(super) bytes: u64,
    pub(super) message: Result<Message, String>,
}

/// How a line becomes a message.
pub(super) struct Decoder {
    pub(super) format: Format,
    pub(super) exchange: Option<ShortString>,
    pub(super) key: Option<ShortString>,
    pub(super) line_bytes_max: u64,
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
        let read = move || {
            let reader = BufReader::with_capacity(BUFFER_BYTES, file);
            if let Err(error) =
                decoder.read(reader, |batch| sender.blocking_send(Ok(batch)).is_ok())
            {
                let _ = sender.blocking_send(Err(error));
            }
        };
        std::thread::Builder::new().spawn(read).map_err(failure)?;
        Ok(Self {
            batches,
            name,
            is_terminal,
            bytes: metadata.is_file().then_some(metadata.len()),
        })
    }

    /// The lines that have arrived, or `None` at the end. Cancelling it loses nothing.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Line>>, String> {
        let batch = self.batches.recv().await.transpose();
        batch.map_err(|error| format!("cannot read {}: {error}", self.name))
    }
}

impl Decoder {
    /// Reads until the input ends or `send` returns false.
    fn read(
        &self,
        mut reader: BufReader<File>,
        send: impl Fn(Vec<Line>) -> bool,
    ) -> io::Result<()> {
        let (mut batch, mut buffer) = (Vec::new(), Vec::new());
        for number in 1.. {
            let is_due = batch.len() >= BATCH_LINES_MAX || !reader.buffer().contains(&b'\n');
            if is_due && !batch.is_empty() && !send(std::mem::take(&mut batch)) {
                break;
            }
            buffer.clear();
            // The byte order mark and CRLF do not count towards the limit.
            let limit = self.line_bytes_max.saturating_add(5);
            let mut bytes = reader.by_ref().take(limit).read_until(b'\n', &mut buffer)? as u64;
            if bytes == 0 {
                break;
            }
            if bytes == limit && !buffer.ends_with(b"\n") {
                bytes += reader.skip_until(b'\n')? as u64;
            }
            let text = if number == 1 {
                without_mark(&buffer)?
            } else {
                &buffer
            };
            let ended = (text.strip_suffix(b"\r\n")).or_else(|| text.strip_suffix(b"\n"));
            let line = |message| Line {
                number,
                bytes,
                message,
            };
            batch.extend(self.decode(ended.unwrap_or(text)).map(line));
        }
        Ok(())
    }

    /// Returns `None` for a line that is skipped.
    fn decode(&self, text: &[u8]) -> Option<Result<Message, String>> {
        let message = match self.format {
            _ if text.len() as u64 > self.line_bytes_max => Err(format!(
                "longer than {} bytes; raise --line-bytes-max",
                self.line_bytes_max
            )),
            Format::Text => Ok(Message::new("", "", Bytes::copy_from_slice(text))),
            Format::Json if text.trim_ascii().is_empty() => return None,
            Format::Json => json::read(text),
        };
        Some(message.map(|mut message| {
            if let Some(exchange) = &self.exchange {
                message.exchange = exchange.clone();
            }
            if let Some(key) = &self.key {
                message.routing_key = key.clone();
            }
            if message.exchange == "amq.default" {
                message.exchange = ShortString::default();
            }
            message
        }))
    }
}

/// Removes a byte order mark. UTF-16 is refused, because its lines do not end at a newline byte.
fn without_mark(first: &[u8]) -> io::Result<&[u8]> {
    if matches!(first, [0xff, 0xfe, _, ..] | [0xfe, 0xff, _, ..]) && first.contains(&0) {
        let reason = "it is UTF-16; convert it with iconv -f UTF-16 -t UTF-8";
        return Err(io::Error::other(reason));
    }
    Ok(first.strip_prefix(UTF8_MARK).unwrap_or(first))
}
