//! Purges or deletes all queues whose names match a pattern.

use clap::Args;
use regex_lite::Regex;
use serde_json::{Value, json};

use super::{Context, parse_pattern};
use crate::client::encode_path;
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, value_text};

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Regular expression, such as '^test\.'
    #[arg(value_parser = parse_pattern)]
    pattern: Regex,
    /// Make the change; without it, the queues are only listed
    #[arg(long)]
    yes: bool,
}

#[derive(Clone, Copy)]
pub(super) enum BulkAction {
    Purge,
    Delete { if_empty: bool, if_unused: bool },
}

/// The totals of the matching queues that were not skipped.
#[derive(Default)]
struct Totals {
    queues: u64,
    messages: u64,
    failures: u64,
}

impl Selection {
    /// Applies the action to each matching queue, and prints a table of the results. Without
    /// `--yes`, it prints a preview and fails. Once the server is unreachable, no further queue is
    /// tried.
    pub(super) fn apply(&self, context: &Context, action: BulkAction) -> Result<(), Error> {
        let queues = self.fetch_matching_queues(context)?;
        let mut rows = Vec::new();
        let mut totals = Totals::default();
        let mut is_reachable = true;
        for queue in &queues {
            let name = field(queue, "name");
            let count = field(queue, action.message_count_field());
            let result = if let Some(reason) = action.reason_to_skip(queue) {
                format!("skipped: {reason}")
            } else {
                totals.queues += 1;
                totals.messages += count.as_u64().unwrap_or(0);
                if !self.yes {
                    format!("would be {}", action.past_tense())
                } else if !is_reachable {
                    totals.failures += 1;
                    "not tried".to_owned()
                } else if let Err(error) = action.send(context, &value_text(name)) {
                    totals.failures += 1;
                    is_reachable = !error.is_unanswered && error.exit != Exit::Timeout;
                    format!("failed: {error}")
                } else {
                    action.past_tense().to_owned()
                }
            };
            rows.push(vec![name.clone(), count.clone(), json!(result)]);
        }

        context
            .output
            .print_table(&["name", "messages", "result"], &rows);
        self.report_totals(context, action, &totals)
    }

    /// Returns an error if the run was only a preview, or if the action failed for any queue.
    fn report_totals(
        &self,
        context: &Context,
        action: BulkAction,
        totals: &Totals,
    ) -> Result<(), Error> {
        let &Totals {
            queues,
            messages,
            failures,
        } = totals;
        let past_tense = action.past_tense();
        match (queues, failures) {
            (0, _) => context
                .output
                .print_notice("No queue that matches can be changed"),
            (_, 0) if self.yes => {}
            (_, 0) => {
                return Err(Exit::Usage.with_message(format!(
                    "nothing was changed; with --yes, {queues} queues and {messages} messages \
                     would be {past_tense}; that run selects and counts them again{}",
                    action.side_effect_warning()
                )));
            }
            _ => {
                let reason = format!("{failures} of {queues} queues could not be {past_tense}");
                return Err(Exit::Unavailable.with_message(reason));
            }
        }
        Ok(())
    }

    fn fetch_matching_queues(&self, context: &Context) -> Result<Vec<Value>, Error> {
        let client = &context.client;
        let vhost = context.vhost();
        let query = "sort=name&columns=name,type,exclusive,consumers,messages,messages_ready";
        let route = format!("{}?{query}", encode_path(&["queues", vhost]));
        let queues = client
            .send(client.request("GET", &route), &[])
            .or_not_found(Exit::Data, &format!("vhost {vhost:?}"))?;
        let matches = |queue: &&Value| self.pattern.is_match(&value_text(field(queue, "name")));
        Ok(array_items(&queues)
            .iter()
            .filter(matches)
            .cloned()
            .collect())
    }
}

impl BulkAction {
    fn past_tense(self) -> &'static str {
        match self {
            Self::Purge => "purged",
            Self::Delete { .. } => "deleted",
        }
    }

    /// Returns the end of the preview's message, which warns of losses that its table does not
    /// show.
    fn side_effect_warning(self) -> &'static str {
        match self {
            Self::Purge => "",
            Self::Delete { .. } => {
                "; an auto-delete exchange that loses its last binding is deleted too, with its \
                 delayed and retained messages"
            }
        }
    }

    /// The field that counts the messages which the action destroys.
    fn message_count_field(self) -> &'static str {
        match self {
            Self::Purge => "messages_ready",
            Self::Delete { .. } => "messages",
        }
    }

    fn reason_to_skip(self, queue: &Value) -> Option<&'static str> {
        let has = |key| field(queue, key).as_u64() > Some(0);
        match self {
            _ if field(queue, "exclusive") == true => Some("it is exclusive"),
            Self::Purge if field(queue, "type") == "stream" => Some("it is a stream"),
            Self::Delete { if_empty: true, .. } if has("messages") => Some("it has messages"),
            Self::Delete {
                if_unused: true, ..
            } if has("consumers") => Some("it has consumers"),
            Self::Purge | Self::Delete { .. } => None,
        }
    }

    /// Applies the action to a queue. The server checks the conditions again, because the queue may
    /// have changed since it was listed.
    fn send(self, context: &Context, name: &str) -> Result<(), Error> {
        let queue = encode_path(&["queues", context.vhost(), name]);
        let route = match self {
            Self::Purge => format!("{queue}/contents"),
            Self::Delete {
                if_empty,
                if_unused,
            } => format!("{queue}?if-empty={if_empty}&if-unused={if_unused}"),
        };
        let client = &context.client;
        let delete = |route: &str| client.send(client.request("DELETE", route), &[]);
        let response = if matches!(self, Self::Delete { if_empty: true, .. }) {
            // `if-empty` ignores unacknowledged messages, so add the stricter
            // `if-messages-at-most`. A cluster that is not fully upgraded refuses that option with
            // 400, and the request is repeated without it. A queue that has messages gives 409
            // instead.
            match delete(&format!("{route}&if-messages-at-most=0")) {
                Err(error) if error.status == Some(400) => delete(&route),
                response => response,
            }
        } else {
            delete(&route)
        };
        response.map(drop).or_not_found(Exit::Data, "such queue")
    }
}
