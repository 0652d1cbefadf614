//! Warnings about other nodes. Each distinct one is logged at most every 30 seconds.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use menzil_base::log;
use parking_lot::Mutex;

use crate::tls;

const REPEAT_AFTER: Duration = Duration::from_secs(30);
/// The most lines with one message in one period. Each message has its own limit, so that
/// unauthenticated peers cannot suppress other messages.
const LINES_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Reporter {
    /// For each message, its recent lines and when they were logged.
    recent: Mutex<HashMap<&'static str, HashMap<String, Instant>>>,
}

impl Reporter {
    pub(crate) fn warn(&self, message: &'static str, peer: &str, reason: &str) {
        if self.try_record_line(message, format!("{peer} {reason}")) {
            log::warn(message, &[("peer", &peer), ("reason", &reason)]);
        }
    }

    /// Reports a failed incoming connection, unless it was only closed, as by a port check.
    pub(crate) fn report_failure(&self, from: SocketAddr, error: &io::Error) {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        if !matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof) {
            let reason = tls::describe_error(error).unwrap_or_else(|| error.to_string());
            let host = from.ip().to_canonical().to_string();
            self.warn("refused a connection to the cluster port", &host, &reason);
        }
    }

    /// Returns whether the line may be logged now, and records it if so.
    fn try_record_line(&self, message: &'static str, line: String) -> bool {
        let mut messages = self.recent.lock();
        let logged = messages.entry(message).or_default();
        logged.retain(|_, at| at.elapsed() < REPEAT_AFTER);
        let may_log = logged.len() < LINES_MAX && !logged.contains_key(&line);
        if may_log {
            logged.insert(line, Instant::now());
        }
        may_log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_and_floods_are_dropped() {
        let reporter = Reporter::default();
        let may_log = (0..1000).filter(|n| reporter.try_record_line("a", (n / 2).to_string()));
        assert_eq!(may_log.count(), LINES_MAX);
        assert!(reporter.try_record_line("b", String::new()));
        assert!(!reporter.try_record_line("b", String::new()));
    }
}
