//! Waits for leaders to move, and reports the transient messages that were lost meanwhile.

use std::collections::BTreeMap;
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

/// Finds the losses during a command, by comparing its first and last responses.
#[derive(Default)]
pub(super) struct LossWatch {
    first: Value,
    last: Value,
}

impl LossWatch {
    pub(super) fn observe(&mut self, response: &Value) {
        if field(response, "loss_terms").is_null() {
            return;
        }
        if self.first.is_null() {
            self.first.clone_from(response);
        }
        self.last.clone_from(response);
    }

    /// Describes the losses in the selected virtual hosts. Returns `None` if there are none.
    pub(super) fn describe(&self, is_selected: impl Fn(&str) -> bool) -> Option<String> {
        let mut counted = self.new_entries("counted_losses", |loss| field(loss, "term").as_u64());
        counted.retain(|vhost, _| is_selected(vhost));
        let is_counted = |vhost: &str| {
            counted
                .get(vhost)
                .is_some_and(|loss| field(loss, "is_total") == true)
        };
        let vhosts: Vec<_> = self
            .new_entries("loss_terms", Value::as_u64)
            .into_keys()
            .filter(|vhost| is_selected(vhost) && !is_counted(vhost))
            .map(|vhost| format!("vhost '{vhost}'"))
            .collect();
        let vhosts = vhosts.join(", ");
        let uncounted = (!vhosts.is_empty()).then(|| {
            format!("a leader changed without its messages, which lost any transient messages in {vhosts}")
        });
        let texts: Vec<_> = counted
            .values()
            .filter_map(|loss| field(loss, "description").as_str())
            .chain(uncounted.as_deref())
            .collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }

    /// Returns the entries of a field that have changed, by virtual host. An entry of an earlier
    /// term is not new: it appears when the node with the latest entry stops answering.
    fn new_entries(
        &self,
        name: &str,
        term_of: fn(&Value) -> Option<u64>,
    ) -> BTreeMap<&str, &Value> {
        let entries = field(&self.last, name).as_object().into_iter().flatten();
        entries
            .filter(|(vhost, entry)| {
                let first = field(&self.first, name).get(vhost);
                first.is_none_or(|first| first != *entry && term_of(first) <= term_of(entry))
            })
            .map(|(vhost, entry)| (vhost.as_str(), entry))
            .collect()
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_loss_during_the_command_is_reported() {
        let mut watch = LossWatch::default();
        for (term, is_reported) in [(2, false), (2, false), (1, false), (3, true)] {
            let loss = json!({"term": term, "description": "lost", "is_total": false});
            watch.observe(&json!({"loss_terms": {}, "counted_losses": {"/": loss}}));
            assert_eq!(
                watch.describe(|_| true).as_deref(),
                is_reported.then_some("lost")
            );
            assert_eq!(watch.describe(|vhost| vhost != "/"), None);
        }
    }
}
