//! Writes batches of lines for `menzil consume`. It counts the lines that were written completely,
//! because only their messages may be acknowledged.

use std::fs::File;
use std::io::{self, ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use menzil_admin::message_lines;
use menzil_client::Message;

use super::Format;
use super::notices::print_notice;

const BATCH_BYTES: usize = 1 << 20;

/// Standard output, and the batch that is being collected or written.
pub(super) struct Output {
    file: Arc<File>,
    format: Format,
    buffer: Vec<u8>,
    /// Where each line of the batch ends.
    line_ends: Vec<usize>,
    /// The bytes of the batch that are written and, in a regular file, synced.
    written: Arc<AtomicUsize>,
    /// Whether the output is a regular file, which is synced after each batch.
    is_regular_file: bool,
    /// Whether the warning about a newline in a message body has been printed.
    has_warned: bool,
}

impl Output {
    pub(super) fn new(format: Format) -> io::Result<Self> {
        // `Stdout` would buffer, and would hide a descriptor that is not writable.
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        Ok(Self {
            is_regular_file: file.metadata()?.is_file(),
            file: Arc::new(file),
            format,
            buffer: Vec::new(),
            line_ends: Vec::new(),
            written: Arc::default(),
            has_warned: false,
        })
    }

    pub(super) fn is_full(&self) -> bool {
        self.buffer.len() >= BATCH_BYTES
    }

    pub(super) fn push(&mut self, message: &Message) -> io::Result<()> {
        match self.format {
            Format::Json => message_lines::write(message, &mut self.buffer)?,
            Format::Text => {
                if !self.has_warned && message.body.contains(&b'\n') {
                    self.has_warned = true;
                    print_notice(
                        "warning: a body contains a newline, so it spans several lines; use --format json",
                    );
                }
                self.buffer.extend_from_slice(&message.body);
            }
        }
        self.buffer.push(b'\n');
        self.line_ends.push(self.buffer.len());
        Ok(())
    }

    /// Writes the batch on a thread, so that a slow reader does not stop heartbeats.
    pub(super) async fn write(&mut self) -> io::Result<()> {
        let file = Arc::clone(&self.file);
        let written = Arc::clone(&self.written);
        let buffer = std::mem::take(&mut self.buffer);
        let is_regular_file = self.is_regular_file;
        let line_ends = self.line_ends.clone();
        let write = move || {
            if !is_regular_file {
                return write_counted(&file, &buffer, &written);
            }
            // In a regular file, lines count as written only after the sync. A partial line from a
            // failed write is removed first.
            let unsynced = AtomicUsize::new(0);
            let result = write_counted(&file, &buffer, &unsynced);
            let bytes = unsynced.into_inner();
            let complete_bytes = line_ends
                .into_iter()
                .rfind(|end| *end <= bytes)
                .unwrap_or(0);
            if complete_bytes < bytes
                && let Err(error) = truncate_by(&file, (bytes - complete_bytes) as u64)
            {
                print_notice(&format!(
                    "warning: cannot remove a partial line from the output: {error}"
                ));
            }
            file.sync_data()?;
            written.store(complete_bytes, Ordering::Relaxed);
            result
        };
        tokio::task::spawn_blocking(write).await?
    }

    /// Ends the batch, and returns how many of its lines were written completely.
    pub(super) fn take_written(&mut self) -> usize {
        let bytes = std::mem::take(&mut self.written).load(Ordering::Relaxed);
        self.line_ends
            .drain(..)
            .take_while(|end| *end <= bytes)
            .count()
    }
}

/// Truncates the last `bytes` bytes of the file, so that later output starts on a new line.
fn truncate_by(mut file: &File, bytes: u64) -> io::Result<()> {
    let end = file.stream_position()?;
    if end != file.metadata()?.len() {
        return Err(io::Error::other("it is not at the end of the file"));
    }
    let start = end.saturating_sub(bytes);
    file.set_len(start)?;
    file.seek(SeekFrom::Start(start)).map(drop)
}

/// Writes all of `bytes`, and adds to `written` as they are accepted.
fn write_counted(mut file: &File, bytes: &[u8], written: &AtomicUsize) -> io::Result<()> {
    // Small writes keep the count current while a pipe is full.
    const WRITE_BYTES_MAX: usize = 4096;
    for mut rest in bytes.chunks(WRITE_BYTES_MAX) {
        while !rest.is_empty() {
            match file.write(rest) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => {
                    written.fetch_add(count, Ordering::Relaxed);
                    rest = rest.split_at(count).1;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}
