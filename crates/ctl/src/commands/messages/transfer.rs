//! `menzil messages move`, `copy` and `delete`.
//!
//! The server handles a limited number of messages in each request. The first request changes
//! nothing. Its response, called `start` here, has a cursor (`next`) that fixes the selection, and
//! the number of messages to examine (`remaining`). Each later request passes the latest cursor as
//! `after`, until the server returns none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::ProgressBar;
use serde_json::{Map, Value, json};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::conditions::Conditions;
use super::{format_message_count, progress_bar, u64_field, unacknowledged_note, warn_of_discards};
use crate::client::Client;
use crate::error::{Error, Exit};
use crate::output::{array_items, escape_controls, field, print_line, print_warning, value_text};
use crate::prompt::confirm;

/// The exit code after a second interrupt, which does not wait for the request.
const EXIT_INTERRUPTED: i32 = 130;
/// How long a request is repeated while the server is unavailable.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct Selection {
    /// Queue that holds the messages
    queue: String,
    #[command(flatten)]
    conditions: Conditions,
    /// Only the message with this `id` in the list; can be repeated
    #[arg(long, value_name = "ID")]
    id: Vec<u64>,
    /// At most this many messages [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Only count the messages, and check any destination
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
pub(super) struct Destination {
    /// Destination queue, which must exist
    #[arg(long, value_name = "QUEUE")]
    to: String,
    /// Destination virtual host; the server refuses another one, which needs a shovel.
    #[arg(long, value_name = "NAME", hide = true)]
    to_vhost: Option<String>,
    /// Continue even if the destination may
    /// discard these messages or others
    #[arg(long, verbatim_doc_comment)]
    allow_discard: bool,
}

/// A move, copy or deletion of the selected messages.
pub(super) struct Job<'a> {
    client: &'a Client,
    vhost: &'a str,
    selection: &'a Selection,
    /// The last segment of the route.
    route: &'static str,
    /// The fields that every request repeats.
    fields: Map<String, Value>,
    /// The counts that the user saw and confirmed before a deletion.
    confirmed: Option<Totals>,
    is_interrupted: Arc<AtomicBool>,
}

/// The sums of a job's responses.
#[derive(Default)]
struct Totals {
    /// The number of messages that were moved, copied or deleted.
    affected: u64,
    /// For each destination that may discard messages, the number of messages at risk.
    possible_discards: BTreeMap<String, u64>,
    /// The number of selected messages that were not handled. Any such message fails the command.
    skipped: u64,
    /// The number of skipped messages that do not fail the command. See
    /// [`Job::may_ignore_skipped`].
    ignored: u64,
    /// The number of messages that had left the queue when a request was retried. The attempt whose
    /// response was lost may have handled them.
    unaccounted: u64,
    /// Whether a message was skipped for a reason other than its delivery to a consumer.
    has_skipped_details: bool,
    unacknowledged: u64,
    /// Whether a response was lost, so that more messages may have been affected.
    has_lost_response: bool,
    /// Why the work ended early.
    stop_reason: Option<String>,
    /// The cursor that covers only the messages that a dry run counted. It is `None` if the dry run
    /// reached the end and needs no cursor, and JSON null if an old server did not send one.
    counted_cursor: Option<Value>,
}

impl<'a> Job<'a> {
    pub(super) fn new(client: &'a Client, vhost: &'a str, selection: &'a Selection) -> Self {
        let mut fields = Map::from_iter([("filter".into(), selection.conditions.to_json())]);
        if !selection.id.is_empty() {
            fields.insert("ids".into(), json!(selection.id));
        }
        Self {
            client,
            vhost,
            selection,
            // `send_to` replaces this route for a move or a copy.
            route: "delete-messages",
            fields,
            confirmed: None,
            is_interrupted: Arc::default(),
        }
    }

    pub(super) fn move_to(mut self, to: &Destination, allows_transient: bool) -> Result<(), Error> {
        if allows_transient {
            self.fields.insert("allow_transient".into(), true.into());
        }
        self.send_to(to, "move", "moved")
    }

    pub(super) fn copy_to(self, to: &Destination) -> Result<(), Error> {
        self.send_to(to, "copy", "copied")
    }

    /// Deletes the selection. After a confirmation, only the messages that were counted for the
    /// question are deleted.
    pub(super) fn delete(mut self, has_yes_flag: bool) -> Result<(), Error> {
        let mut start = self.begin_selection()?;
        if !has_yes_flag && !self.selection.dry_run {
            let selected = self.count_selected(&start)?;
            let count = selected.affected;
            let queue = &self.selection.queue;
            let question = format!(
                "Delete {} from queue '{queue}'?",
                format_message_count(count)
            );
            if count == 0 {
                return selected.report("deleted");
            }
            match &selected.counted_cursor {
                Some(Value::Null) => return Err(Exit::Unavailable.with_message(
                    "a server before release 0.4.0 cannot limit a deletion to the messages that \
                     --count has counted; name them with --id, or add --yes",
                )),
                Some(counted_cursor) => {
                    start = json!({ "next": counted_cursor, "remaining": u64_field(&start, "remaining") });
                }
                None => {}
            }
            confirm(&question, has_yes_flag)?;
            self.confirmed = Some(selected);
        }
        self.run_and_report(&start, "deleted")
    }

    /// Moves or copies the selection. `action_text` is the verb for the summary, such as `moved`.
    fn send_to(
        mut self,
        destination: &Destination,
        route: &'static str,
        action_text: &str,
    ) -> Result<(), Error> {
        self.route = route;
        self.fields.insert("to".into(), json!(destination.to));
        self.fields
            .insert("to_vhost".into(), json!(destination.to_vhost));
        if destination.allow_discard {
            self.fields.insert("allow_discard".into(), true.into());
        }
        let action_text = format!(
            "{action_text} to queue '{}'",
            escape_controls(&destination.to)
        );
        let start = self.begin_selection()?;
        // A response without the field `missing` comes from a release before 0.4.0.
        if self.selection.dry_run && start.get("missing").is_none() {
            print_warning("menzil: before release 0.4.0, a dry run does not check the destination");
        }
        self.run_and_report(&start, &action_text)
    }

    /// Sends a dry run for zero messages, without a cursor. The server validates the request, and
    /// returns the cursor that fixes the selection.
    fn begin_selection(&self) -> Result<Value, Error> {
        let is_dry_run = true;
        let start = self.request(&Value::Null, 0, is_dry_run)?;
        self.client.warn_if_not_upgraded();
        Ok(start)
    }

    /// Counts the selected messages. This needs a dry run unless all ready messages are selected.
    fn count_selected(&self, start: &Value) -> Result<Totals, Error> {
        if let Some(affected) = self.unfiltered_count(start)
            && affected == u64_field(start, "remaining")
        {
            return Ok(Totals {
                affected,
                ..Totals::default()
            });
        }
        let is_dry_run = true;
        let totals = self.send_requests(start, is_dry_run);
        match &totals.stop_reason {
            Some(reason) => Err(Exit::Data.with_message(reason)),
            None => Ok(totals),
        }
    }

    /// The number of selected messages, unless IDs or conditions select them.
    fn unfiltered_count(&self, start: &Value) -> Option<u64> {
        let is_unfiltered =
            self.selection.id.is_empty() && self.selection.conditions.to_query_string().is_empty();
        is_unfiltered.then(|| u64_field(start, "remaining").min(self.count_max()))
    }

    fn removes_messages(&self) -> bool {
        self.route != "copy"
    }

    /// Performs the action and prints its summary. A first signal stops the work after the current
    /// request, and a second signal ends the process.
    fn run_and_report(&self, start: &Value, action_text: &str) -> Result<(), Error> {
        for signal in [SIGINT, SIGTERM] {
            let flag = || Arc::clone(&self.is_interrupted);
            // Without the handlers, a signal ends the command before it prints its count.
            let _ =
                signal_hook::flag::register_conditional_shutdown(signal, EXIT_INTERRUPTED, flag());
            let _ = signal_hook::flag::register(signal, flag());
        }
        let is_dry_run = self.selection.dry_run;
        let mut totals = self.send_requests(start, is_dry_run);
        if is_dry_run {
            return totals.report(&format!("would be {action_text}"));
        }
        // Before release 0.4.0, the server does not count the messages that consumers take
        // meanwhile. Any shortfall from the expected number therefore counts as skipped.
        if self.removes_messages() && !totals.has_lost_response {
            let expected = match &self.confirmed {
                Some(confirmed) => confirmed.affected + confirmed.skipped,
                None => self.unfiltered_count(start).unwrap_or(0),
            };
            totals.skipped = totals.skipped.max(expected.saturating_sub(totals.affected));
        }
        totals.report(action_text)
    }

    /// Sends requests until the selection is finished, the count is reached or the work stops.
    fn send_requests(&self, start: &Value, is_dry_run: bool) -> Totals {
        let id_count = self.selection.id.len() as u64;
        let ready = u64_field(start, "remaining");
        let bar = progress_bar(Some(if id_count > 0 { id_count } else { ready }));
        let mut totals = Totals::default();
        let mut after = field(start, "next").clone();
        // A repeated request would copy messages twice, or exceed `--count`.
        let can_retry = !is_dry_run && self.removes_messages() && self.selection.count.is_none();
        let mut answered_at = Instant::now();

        while !after.is_null() && totals.affected < self.count_max() {
            if self.is_interrupted.load(Relaxed) {
                totals.stop_reason = Some("interrupted".into());
                break;
            }
            match self.request(&after, self.count_max() - totals.affected, is_dry_run) {
                Ok(response) => {
                    answered_at = Instant::now();
                    bar.inc(u64_field(&response, "scanned"));
                    print_skipped_details(&response, &bar);
                    totals.add(&response);
                    after = field(&response, "next").clone();
                }
                Err(error)
                    if can_retry
                        && error.is_temporary()
                        && answered_at.elapsed() < RETRY_TIMEOUT =>
                {
                    if !totals.has_lost_response {
                        totals.has_lost_response = true;
                        bar.suspend(|| print_warning(&format!("menzil: {error}; retrying")));
                    }
                    std::thread::sleep(RETRY_DELAY);
                }
                Err(error) => {
                    let is_refused = error.status.is_some_and(|status| status < 500);
                    totals.stop_reason = Some(if is_refused || is_dry_run {
                        error.to_string()
                    } else {
                        totals.has_lost_response = true;
                        format!("{error}; {}", self.unknown_outcome_advice())
                    });
                    break;
                }
            }
        }

        if self.may_ignore_skipped(&totals) {
            totals.ignored = std::mem::take(&mut totals.skipped);
        }
        totals
    }

    /// Whether the command succeeds although messages left the queue before they were handled. The
    /// command succeeds if those messages might not have matched the filter, or if `--count` was
    /// reached without them. A message that was named by ID is never ignored.
    fn may_ignore_skipped(&self, totals: &Totals) -> bool {
        if !self.selection.id.is_empty() || totals.has_skipped_details {
            return false;
        }
        let is_filtered = !self.selection.conditions.to_query_string().is_empty();
        is_filtered || totals.affected >= self.count_max()
    }

    fn unknown_outcome_advice(&self) -> &'static str {
        if self.removes_messages() {
            "the last request may have handled more messages"
        } else {
            "the exact number is unknown, because the last request may have copied more; check the \
             destination before you copy again, which starts at the first message"
        }
    }

    fn request(&self, after: &Value, count: u64, is_dry_run: bool) -> Result<Value, Error> {
        let mut body = self.fields.clone();
        body.insert("after".into(), after.clone());
        body.insert("count".into(), count.into());
        body.insert("dry_run".into(), is_dry_run.into());
        let route = ["queues", self.vhost, &self.selection.queue, self.route];
        self.client.post(&route, &body.into())
    }

    fn count_max(&self) -> u64 {
        let confirmed = self.confirmed.as_ref().map(|totals| totals.affected);
        confirmed.or(self.selection.count).unwrap_or(u64::MAX)
    }
}

impl Totals {
    /// Prints the counts. Fails if the work stopped or skipped a message.
    fn report(&self, action_text: &str) -> Result<(), Error> {
        for (target, count) in &self.possible_discards {
            warn_of_discards(target, *count);
        }
        let at_least = if self.has_lost_response {
            "at least "
        } else {
            ""
        };
        let summary = format!(
            "{at_least}{} {action_text}",
            format_message_count(self.affected)
        );
        if let Some(reason) = &self.stop_reason {
            return Err(Exit::Data.with_message(format!("stopped after {summary}: {reason}")));
        }
        print_line(&summary);
        if let Some(note) = unacknowledged_note(self.unacknowledged) {
            print_line(&note);
        }
        if self.skipped == 0 && self.ignored > 0 {
            print_warning(&format!(
                "Ignored: {} that consumers took, or that expired or left the queue meanwhile",
                format_message_count(self.ignored)
            ));
        }
        if self.skipped > 0 {
            let count = format_message_count(self.skipped);
            return Err(Exit::Data.with_message(format!(
                "Not included: {count} no longer ready, expired, unreadable or too large. A restart or a \
                 change of leader also skips transient messages. List the queue to see what \
                 remains, and run the command again if needed"
            )));
        }
        if self.unaccounted > 0 {
            let count = format_message_count(self.unaccounted);
            return Err(Exit::Data.with_message(format!(
                "The outcome is unknown for {count}. The unanswered request may have handled them, \
                 or they were consumed, expired, purged or transient. Check the queues"
            )));
        }
        Ok(())
    }

    fn add(&mut self, response: &Value) {
        self.affected += u64_field(response, "affected");
        // The API lists under `left_out` the destinations that may discard messages.
        for entry in array_items(field(response, "left_out")) {
            let target = escape_controls(&value_text(field(entry, "target")));
            *self.possible_discards.entry(target).or_default() += u64_field(entry, "missed");
        }
        self.skipped += u64_field(response, "skipped");
        if self.has_lost_response {
            // The request whose response was lost may have removed these.
            self.unaccounted += u64_field(response, "missing");
            self.skipped = self.skipped.saturating_sub(u64_field(response, "missing"));
        }
        self.unacknowledged = u64_field(response, "unacknowledged");
        self.has_skipped_details |= !array_items(field(response, "skipped_details")).is_empty();
        let counted_cursor = field(response, "counted");
        let needs_no_cursor = counted_cursor.is_null() && field(response, "next").is_null();
        self.counted_cursor = if needs_no_cursor {
            None
        } else {
            Some(counted_cursor.clone())
        };
        self.stop_reason = stop_reason(response);
    }
}

fn print_skipped_details(response: &Value, bar: &ProgressBar) {
    for detail in array_items(field(response, "skipped_details")) {
        let detail = escape_controls(&value_text(detail));
        bar.suspend(|| print_warning(&format!("menzil: {detail}")));
    }
}

/// Returns why the server stopped the work, with the flag that would let it continue.
fn stop_reason(response: &Value) -> Option<String> {
    let reason = field(response, "reason");
    if reason.is_null() {
        return None;
    }
    let hint = match field(response, "stopped").as_str() {
        Some("destination_transient") => " with --allow-transient",
        Some("destination_discards") => ", or pass --allow-discard",
        Some(_) | None => "",
    };
    Some(format!("{}{hint}", escape_controls(&value_text(reason))))
}
