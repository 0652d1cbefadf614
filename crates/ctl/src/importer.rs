//! Sends the lines of an export to the management API.
//!
//! Invariant: a request that is sent again has the same numbers, so it stores nothing twice.

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::client::{Client, path};
use crate::error::{Error, Exit};
use crate::output::{escaped, field, items, text};

/// A response names this many failed lines.
const BATCH_LINES_MAX: usize = 1000;
/// A batch ends with the line that reaches this size.
const BATCH_BYTES: usize = 1 << 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// One import into one queue.
#[doc(hidden)]
pub struct Importer {
    client: Client,
    route: String,
    /// How long a request is repeated while the server is unavailable.
    timeout: Duration,
    is_checked: bool,
    /// The server's count for the earlier batches, which it forgets in a restart.
    earlier_bytes: u64,
    /// Why the server has stopped the import. Later lines would overtake the one that it refused.
    stopped: Option<String>,
}

/// The lines of one request.
#[doc(hidden)]
#[derive(Default)]
pub struct ImportBatch {
    /// Consecutive.
    numbers: Vec<u64>,
    text: Vec<u8>,
}

impl Importer {
    pub(crate) fn new(client: Client, vhost: &str, queue: &str, timeout: Duration) -> Self {
        let path = path(&["queues", vhost, queue, "import"]);
        let id = RandomState::new().hash_one(std::process::id()) >> 1;
        Self {
            client,
            route: format!("{path}?import_id={id}"),
            timeout,
            is_checked: false,
            earlier_bytes: 0,
            stopped: None,
        }
    }

    /// Fails at once if the server, the login or the queue is wrong.
    pub(crate) fn check(&mut self) -> Result<(), Error> {
        self.is_checked = true;
        self.request(&ImportBatch::default()).map(drop)
    }

    /// Returns the lines that failed, in order, each with its reason. After an error, any line of the
    /// batch may have been stored.
    pub fn send(&mut self, batch: &ImportBatch) -> Result<Vec<(u64, String)>, Error> {
        if !self.is_checked
            && let Err(error) = self.check()
            && !error.is_temporary()
        {
            self.stopped = Some(error.to_string());
        }
        let mut failures = Vec::new();
        let mut stopped_line = 0;
        if self.stopped.is_none() {
            let response = self.request_while_advancing(batch)?;
            if let Some(bytes) = field(&response, "bytes").as_u64() {
                self.earlier_bytes = bytes;
            }
            failures.extend(items(field(&response, "failures")).iter().map(|one| {
                (
                    field(one, "line").as_u64().unwrap_or_default(),
                    reason_of(one),
                )
            }));
            if let Some(line) = field(&response, "stopped_line").as_u64() {
                stopped_line = line;
                self.stopped = Some(reason_of(&response));
            }
        }
        if let Some(reason) = &self.stopped {
            let rest = batch.numbers.iter().filter(|line| **line >= stopped_line);
            failures.extend(rest.map(|line| (*line, reason.clone())));
        }
        Ok(failures)
    }

    /// Repeats a request that stopped at a full queue, for as long as consumers make room.
    fn request_while_advancing(&self, batch: &ImportBatch) -> Result<Value, Error> {
        let mut reached = None;
        loop {
            let response = self.request_until_answered(batch)?;
            let line = field(&response, "stopped_line").as_u64();
            if line.is_some() && line < reached {
                // This response would name stored lines as failed.
                return Err(Exit::Unavailable.because(reason_of(&response)));
            }
            // A line that failed alone could be stored after later ones.
            if field(&response, "stopped") != "destination_full"
                || line == reached
                || !items(field(&response, "failures")).is_empty()
            {
                return Ok(response);
            }
            reached = line;
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// At the timeout, it returns the response that got furthest, unless a response was lost.
    fn request_until_answered(&self, batch: &ImportBatch) -> Result<Value, Error> {
        let began = Instant::now();
        let stopped_line = |response: &Value| field(response, "stopped_line").as_u64();
        let mut furthest = Value::Null;
        let mut is_certain = true;
        loop {
            let error = match self.request(batch) {
                Ok(response) if field(&response, "stopped") == "unavailable" => {
                    let error = Exit::Unavailable.because(reason_of(&response));
                    furthest = std::cmp::max_by_key(furthest, response, stopped_line);
                    error
                }
                Err(error) if error.is_temporary() => {
                    is_certain = false;
                    error
                }
                answered => return answered,
            };
            if began.elapsed() >= self.timeout {
                return if is_certain { Ok(furthest) } else { Err(error) };
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn request(&self, batch: &ImportBatch) -> Result<Value, Error> {
        let first_line = batch.numbers.first().unwrap_or(&1);
        let target = format!(
            "{}&first_line={first_line}&earlier_bytes={}",
            self.route, self.earlier_bytes
        );
        self.client
            .send(self.client.request("POST", &target), &batch.text)
    }
}

impl ImportBatch {
    /// Whether the line with this number can be added.
    pub fn accepts(&self, number: u64) -> bool {
        self.numbers.len() < BATCH_LINES_MAX
            && self.text.len() < BATCH_BYTES
            && self.numbers.last().is_none_or(|last| last + 1 == number)
    }

    /// Adds a JSON object, which may be indented.
    pub fn push(&mut self, number: u64, object: &[u8]) {
        self.numbers.push(number);
        for part in object.split(|byte| *byte == b'\n') {
            self.text.extend_from_slice(part);
        }
        self.text.push(b'\n');
    }

    pub fn numbers(&self) -> &[u64] {
        &self.numbers
    }
}

fn reason_of(object: &Value) -> String {
    escaped(&text(field(object, "reason")))
}
