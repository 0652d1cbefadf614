//! Waits for leaders to move, and reports the transient messages that were lost meanwhile.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::poll_until;
use crate::error::{Error, Exit};
use crate::output::{field, print_warning};

/// Repeats `request` until `is_done` accepts its response, and returns that response. Returns
/// `None` if the field `progress` does not change for the time of `timeout`.
pub(super) fn poll_while_moving(
    timeout: Duration,
    mut request: impl FnMut() -> Result<Value, Error>,
    is_done: impl Fn(&Value) -> bool,
) -> Result<Option<Value>, Error> {
    let mut response = Value::Null;
    let mut progressed_at = Instant::now();
    poll_until(Duration::MAX, || {
        let previous = std::mem::replace(&mut response, request()?);
        if field(&response, "progress") != field(&previous, "progress") {
            progressed_at = Instant::now();
        }
        Ok(is_done(&response) || progressed_at.elapsed() >= timeout)
    })?;
    Ok(is_done(&response).then_some(response))
}

/// Finds the losses during a command, by comparing the field `loss_terms` of its responses.
#[derive(Default)]
pub(super) struct LossWatch {
    first: Value,
    last: Value,
}

impl LossWatch {
    pub(super) fn observe(&mut self, response: &Value) {
        let terms = field(response, "loss_terms");
        if self.first.is_null() {
            self.first.clone_from(terms);
        } else if !terms.is_null() {
            self.last.clone_from(terms);
        }
    }

    /// Describes the losses in the selected virtual hosts. Returns `None` if there are none.
    pub(super) fn describe(&self, is_selected: impl Fn(&str) -> bool) -> Option<String> {
        let first_term = |vhost: &str| self.first.get(vhost).and_then(Value::as_u64);
        let vhosts: Vec<_> = self
            .last
            .as_object()?
            .iter()
            .filter(|(vhost, term)| is_selected(vhost) && term.as_u64() > first_term(vhost))
            .map(|(vhost, _)| format!("vhost '{vhost}'"))
            .collect();
        let vhosts = vhosts.join(", ");
        (!vhosts.is_empty()).then(|| {
            format!("a leader changed without its messages, which lost any transient messages in {vhosts}")
        })
    }
}

/// Fails after a loss. If the user has accepted it with `--force`, this only prints a warning.
pub(super) fn report_loss(loss: Option<&str>, is_forced: bool) -> Result<(), Error> {
    match loss {
        Some(loss) if is_forced => print_warning(&format!("menzil: warning: {loss}")),
        Some(loss) => return Err(Exit::Unavailable.with_message(loss)),
        None => {}
    }
    Ok(())
}
