//! Imports exported messages through the management API. Each line of the export is one message.
//!
//! Every request carries the import's random ID and the number of its first line. The server uses
//! them to recognize a repeated request, so a retry stores no message twice.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use serde_json::Value;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::client::{Client, encode_path};
use crate::error::{Error, Exit};
use crate::output::{array_items, escape_controls, field, print_warning, value_text};

/// The maximum number of lines in a batch. A response can list no more failed lines than this.
const BATCH_LINES_MAX: usize = 1000;
/// A batch ends with the line that reaches this size.
const BATCH_BYTES: usize = 1 << 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The reason for a wait is printed after this long.
const NOTICE_DELAY: Duration = Duration::from_secs(3);
/// The exit code after a second interrupt, which does not wait for the request.
const EXIT_INTERRUPTED: i32 = 130;

/// One import into one queue.
pub struct Importer {
    client: Client,
    route: String,
    /// How long requests are repeated without progress.
    timeout: Duration,
    /// Whether the initial empty request of [`Self::check_target`] has been sent.
    is_target_checked: bool,
    has_printed_retry_notice: bool,
    is_interrupted: Arc<AtomicBool>,
    /// The server's token for the progress of the import, which the next request passes back.
    position: Option<String>,
    /// The reason why the import stopped. All later lines fail with this reason without being sent,
    /// so that they cannot enter the queue ahead of the refused line.
    stop_reason: Option<String>,
}

/// The lines of one request.
#[derive(Default)]
pub struct ImportBatch {
    /// The line numbers, which are consecutive.
    line_numbers: Vec<u64>,
    text: Vec<u8>,
}

/// The result of sending a batch.
#[derive(Default)]
pub struct ImportOutcome {
    /// The number of messages that were stored.
    pub stored: u64,
    /// The number of stored messages that may have made the destination discard a message.
    pub stored_with_possible_loss: u64,
    /// The lines that failed, in order, each with its reason.
    pub failures: Vec<(u64, String)>,
    /// The error that ends the import. Its message says which lines were not imported, or have an
    /// unknown outcome.
    pub error: Option<Error>,
}

impl Importer {
    pub(crate) fn new(client: Client, vhost: &str, queue: &str, timeout: Duration) -> Self {
        let path = encode_path(&["queues", vhost, queue, "import"]);
        // The shift keeps the random ID within the range of a signed 64-bit integer.
        let id = RandomState::new().hash_one(std::process::id()) >> 1;
        Self {
            client,
            route: format!("{path}?import_id={id}"),
            timeout,
            is_target_checked: false,
            has_printed_retry_notice: false,
            is_interrupted: Arc::default(),
            position: None,
            stop_reason: None,
        }
    }

    pub(crate) fn allow_discard(&mut self) {
        self.route.push_str("&allow_discard=true");
    }

    /// Sends an empty batch, to detect a wrong server, login or queue before any line is sent.
    pub(crate) fn check_target(&mut self) -> Result<(), Error> {
        self.is_target_checked = true;
        match self.request(&ImportBatch::default()) {
            Err(error) if error.status == Some(404) && self.client.needs_upgrade() => {
                Err(error.exit.with_message(
                    "an import needs release 0.4.0 on every node: finish the upgrade first",
                ))
            }
            result => result.map(drop),
        }
    }

    /// Makes SIGINT and SIGTERM end the retries. A second signal ends the process. Returns the flag
    /// that the first signal sets.
    pub fn watch_signals(&self) -> Arc<AtomicBool> {
        for signal in [SIGINT, SIGTERM] {
            let _ = signal_hook::flag::register_conditional_shutdown(
                signal,
                EXIT_INTERRUPTED,
                self.interrupt_flag(),
            );
            let _ = signal_hook::flag::register(signal, self.interrupt_flag());
        }
        self.interrupt_flag()
    }

    /// Returns the interrupt flag. Once the flag is set, no request is retried.
    pub fn interrupt_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_interrupted)
    }

    /// Sends a batch to the server, and returns what became of its lines.
    pub fn send(&mut self, mut batch: ImportBatch) -> ImportOutcome {
        let needs_check = !self.is_target_checked && !batch.line_numbers.is_empty();
        // A temporary failure of the check is left to the retries below.
        if needs_check
            && let Err(error) = self.check_target()
            && !error.is_temporary()
        {
            self.stop_reason = Some(error.to_string());
        }
        let mut outcome = ImportOutcome::default();
        if self.stop_reason.is_none() && !batch.line_numbers.is_empty() {
            outcome.error = self.send_with_retries(&mut batch, &mut outcome).err();
        }
        if let Some(reason) = &self.stop_reason {
            let rest = batch
                .line_numbers
                .iter()
                .map(|line| (*line, reason.clone()));
            outcome.failures.extend(rest);
        }
        outcome
    }

    /// Sends the remaining lines again while the queue is full or the server is unavailable.
    fn send_with_retries(
        &mut self,
        batch: &mut ImportBatch,
        outcome: &mut ImportOutcome,
    ) -> Result<(), Error> {
        let mut last_progress_at = Instant::now();
        let mut may_be_stored = false;
        loop {
            let (error, is_temporary) = match self.request(batch) {
                Ok(response) => {
                    if batch.remove_processed_lines(&response, outcome) > 0 {
                        last_progress_at = Instant::now();
                    }
                    let stop_code = field(&response, "stopped").as_str().unwrap_or_default();
                    // The server reports a lack of space only for a line that it has not stored, so
                    // an earlier failed attempt did not store the remaining lines.
                    if matches!(stop_code, "destination_full" | "disk_full" | "stream_full") {
                        may_be_stored = false;
                    }
                    let error = Exit::Data.with_message(reason_of(&response));
                    (
                        error,
                        matches!(stop_code, "destination_full" | "unavailable"),
                    )
                }
                Err(error) => {
                    // Any failure except 404 can occur after some lines were stored, for example if
                    // a permission is revoked during the request.
                    if error.status != Some(404) {
                        may_be_stored = true;
                    }
                    let is_temporary = error.is_temporary();
                    (error, is_temporary)
                }
            };
            // The error matters only if lines remain in the batch.
            let (Some(first), Some(last)) = (batch.line_numbers.first(), batch.line_numbers.last())
            else {
                return Ok(());
            };
            if is_temporary && self.wait_to_retry(last_progress_at.elapsed(), &error) {
                continue;
            }
            let lines = if may_be_stored {
                format!("lines {first}-{last} may have been stored, and later ones were not sent")
            } else if self.is_interrupted.load(Relaxed) {
                format!("line {first} and later were not imported before the interrupt")
            } else {
                // No remaining line was stored, so `send` reports each of them as failed.
                self.stop_reason = Some(error.to_string());
                return Ok(());
            };
            return Err(error.exit.with_message(format!("{lines}: {error}")));
        }
    }

    /// Pauses before a retry. Returns false at the timeout, or after an interrupt.
    fn wait_to_retry(&mut self, waited: Duration, cause: &Error) -> bool {
        if waited >= self.timeout {
            return false;
        }
        if waited >= NOTICE_DELAY && !self.has_printed_retry_notice {
            self.has_printed_retry_notice = true;
            print_warning(&format!("menzil: retrying until --timeout: {cause}"));
        }
        std::thread::sleep(RETRY_DELAY);
        !self.is_interrupted.load(Relaxed)
    }

    fn request(&mut self, batch: &ImportBatch) -> Result<Value, Error> {
        let first_line = batch.line_numbers.first().unwrap_or(&1);
        let mut target = format!("{}&first_line={first_line}", self.route);
        if let Some(position) = &self.position {
            target = format!("{target}&import_position={position}");
        }
        let request = self.client.request("POST", &target);
        let response: Value = self.client.send(request, &batch.text)?;
        self.position = field(&response, "import_position")
            .as_str()
            .map(str::to_owned);
        Ok(response)
    }
}

impl ImportBatch {
    /// Whether the line with this number can be added.
    pub fn can_add(&self, number: u64) -> bool {
        self.line_numbers.len() < BATCH_LINES_MAX
            && self.text.len() < BATCH_BYTES
            && self
                .line_numbers
                .last()
                .is_none_or(|last| last + 1 == number)
    }

    /// Adds a JSON object, and removes its line breaks so that it takes one line.
    pub fn push(&mut self, number: u64, object: &[u8]) {
        self.line_numbers.push(number);
        for part in object.split(|byte| *byte == b'\n') {
            self.text.extend_from_slice(part);
        }
        self.text.push(b'\n');
    }

    /// The numbers of the batch's lines.
    pub fn line_numbers(&self) -> &[u64] {
        &self.line_numbers
    }

    /// Removes the lines that the server has processed, and records their results in `outcome`.
    /// Returns their number. The line at which the server stopped and later lines stay in the
    /// batch.
    fn remove_processed_lines(&mut self, response: &Value, outcome: &mut ImportOutcome) -> usize {
        let stopped_line = field(response, "stopped_line").as_u64().unwrap_or(u64::MAX);
        let count = self
            .line_numbers
            .partition_point(|line| *line < stopped_line);
        let lines = self.text.split_inclusive(|byte| *byte == b'\n');
        let bytes: usize = lines.take(count).map(<[u8]>::len).sum();
        self.line_numbers.drain(..count);
        self.text.drain(..bytes);
        let failures = array_items(field(response, "failures"));
        outcome.stored += count.saturating_sub(failures.len()) as u64;
        outcome.stored_with_possible_loss +=
            field(response, "incomplete").as_u64().unwrap_or_default();
        for failure in failures {
            let line = field(failure, "line").as_u64().unwrap_or_default();
            outcome.failures.push((line, reason_of(failure)));
        }
        count
    }
}

fn reason_of(object: &Value) -> String {
    escape_controls(&value_text(field(object, "reason")))
}
