//! Reports changes of the connection on standard error.

use std::io::Write as _;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use menzil_client::{ErrorKind, Event, Events};

/// The maximum number of notices that are printed in one `PERIOD`.
const NOTICES_MAX: u32 = 10;
const PERIOD: Duration = Duration::from_mins(1);
/// The AMQP reply code with which the broker refuses an imported message while the queue is full.
const QUEUE_FULL_CODE: u16 = 405;

/// Reports events above `bar` until they end.
pub(super) async fn report(mut events: Events, bar: ProgressBar) {
    let mut outage = Outage::default();
    let mut period_start = Instant::now();
    let mut count = 0;
    while let Some(event) = events.recv().await {
        let Some(text) = outage.describe(event) else {
            continue;
        };
        if period_start.elapsed() >= PERIOD {
            period_start = Instant::now();
            count = 0;
        }
        if count < NOTICES_MAX {
            bar.suspend(|| print_notice(&text));
        } else if count == NOTICES_MAX {
            bar.suspend(|| {
                print_notice("further connection changes are not shown for up to a minute");
            });
        }
        count = count.saturating_add(1);
    }
}

/// Writes a line to standard error, which may be closed.
pub(super) fn print_notice(text: &str) {
    let text = text.replace(char::is_control, " ");
    let _ = std::io::stderr().write_all(format!("menzil: {text}\n").as_bytes());
}

/// The causes that were reported since the connection last worked.
#[derive(Default)]
struct Outage {
    causes: Vec<String>,
}

impl Outage {
    /// Returns the notice for an event, or `None` if it needs none or repeats a reported cause.
    fn describe(&mut self, event: Event) -> Option<String> {
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the others are about messages"
        )]
        let cause = match event {
            Event::Connected { address, .. } if !self.causes.is_empty() => {
                self.causes.clear();
                return Some(format!("connected to {address}"));
            }
            Event::Blocked { reason, .. } => {
                return Some(format!("the broker blocks publishers: {reason}; waiting"));
            }
            Event::Unblocked => return Some("the broker accepts messages again".to_owned()),
            // Only these two channel errors get a notice. Others result from a refused message, and
            // are reported with its line number.
            Event::ChannelLost { error, .. } if error.kind == ErrorKind::Cancelled => {
                return Some(format!("{error}; subscribing again"));
            }
            Event::ChannelLost { error, .. } if error.reply_code == Some(QUEUE_FULL_CODE) => {
                format!("{error}; retrying")
            }
            Event::ConnectionLost { error, .. } => {
                format!("connection lost: {error}; reconnecting")
            }
            Event::ConnectFailed { error, .. } => format!("{error}; retrying"),
            _ => return None,
        };
        if self.causes.len() >= NOTICES_MAX as usize || self.causes.contains(&cause) {
            return None;
        }
        self.causes.push(cause.clone());
        Some(cause)
    }
}
