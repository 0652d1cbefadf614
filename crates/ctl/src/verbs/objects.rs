//! Commands that pause, purge, delete and replay queues, close connections, and export and import
//! definitions.
//!
//! A *replay* republishes the unroutable or dead-lettered messages that a queue has collected. Its
//! *targets* are the destinations to which those messages are routed.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64ct::{Base64, Encoding as _};
use clap::Subcommand;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::bulk::{BulkAction, Selection};
use super::{Context, read_file};
use crate::client::encode_path;
use crate::commands::definitions;
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, escape_controls, field, join, print_warning, value_text};
use crate::output_file::{is_descriptor, write_file};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Delete the ready messages of a queue
    PurgeQueue { queue: String },
    /// Stop the deliveries of a queue
    ///
    /// Publishing continues, and consumers stay connected. The pause survives
    /// restarts. A message TTL or a length limit still removes messages.
    #[command(verbatim_doc_comment)]
    PauseQueue { queue: String },
    /// Resume a paused queue
    ResumeQueue { queue: String },
    /// Delete a queue
    ///
    /// Unacknowledged messages and delayed retries are deleted with their queue. An
    /// auto-delete exchange that loses its last binding is deleted too, with its
    /// delayed and retained messages.
    #[command(verbatim_doc_comment)]
    DeleteQueue {
        queue: String,
        /// Refuse if messages wait for delivery.
        /// Unacknowledged messages are deleted; to keep
        /// them, use `delete_queues --if-empty`
        #[arg(long = "if-empty", short = 'e', verbatim_doc_comment)]
        if_empty: bool,
        /// Delete the queue only if it has no consumers
        #[arg(long = "if-unused")]
        if_unused: bool,
        /// Accepted for rabbitmqctl compatibility; no queue is protected.
        #[arg(long, hide = true)]
        force: bool,
    },
    /// Purge the queues that match a pattern
    PurgeQueues(Selection),
    /// Delete the queues that match a pattern
    ///
    /// Unacknowledged messages and delayed retries are deleted with their queue. An
    /// auto-delete exchange that loses its last binding is deleted too, with its
    /// delayed and retained messages.
    #[command(verbatim_doc_comment)]
    DeleteQueues {
        #[command(flatten)]
        selection: Selection,
        /// Skip queues with messages, even unacknowledged
        #[arg(long = "if-empty")]
        if_empty: bool,
        /// Skip queues that have consumers
        #[arg(long = "if-unused")]
        if_unused: bool,
    },
    /// Republish messages captured as unroutable, or dead letters
    ///
    /// Use it on the queue bound to an alternate exchange, after fixing the bindings.
    /// Each message is republished to its original exchange with its routing key.
    /// With --to, dead letters go back to the origin in their x-death header.
    /// Messages that cannot be moved stay in the queue, and the exit code is 65.
    #[command(verbatim_doc_comment)]
    ReplayQueue {
        queue: String,
        /// Maximum number of messages [default: all]
        #[arg(long, value_name = "N")]
        count: Option<u64>,
        /// Replay dead letters to their original queue only, or through their original exchange
        #[arg(long, value_parser = ["queue", "exchange"])]
        to: Option<String>,
        /// Replay messages that are on disk even if no target is durable, and count on offline
        /// MQTT clients whose limits are unknown
        #[arg(long = "allow-transient")]
        allow_transient: bool,
        /// Leave out full targets, if another one keeps the message
        #[arg(long = "allow-full")]
        allow_full: bool,
        /// Replay even if a target may discard these messages or others
        #[arg(long = "allow-discard")]
        allow_discard: bool,
    },
    /// Close a connection
    ///
    /// Exclusive queues, non-persistent MQTT sessions, and transient auto-delete
    /// queues that lose their last consumer are deleted with their messages. An
    /// auto-delete exchange that loses its last binding is deleted too, with its
    /// delayed and retained messages.
    #[command(verbatim_doc_comment)]
    CloseConnection {
        /// Connection name, as shown by `list_connections name`
        name: String,
        /// Reason sent to the client
        reason: String,
    },
    /// Close the connections of a virtual host
    ///
    /// Exclusive queues, non-persistent MQTT sessions, and transient auto-delete
    /// queues that lose their last consumer are deleted with their messages. An
    /// auto-delete exchange that loses its last binding is deleted too, with its
    /// delayed and retained messages.
    #[command(verbatim_doc_comment)]
    CloseAllConnections {
        /// Reason sent to the clients
        reason: String,
        /// Close connections in all virtual hosts
        #[arg(long)]
        global: bool,
        /// Maximum to close; 0 closes all
        #[arg(long, value_name = "N", default_value_t = 0)]
        limit: usize,
        /// Pause after each connection
        #[arg(long = "per-connection-delay", value_name = "MS", default_value_t = 0)]
        delay_ms: u64,
    },
    /// Close the connections of a user
    ///
    /// Exclusive queues, non-persistent MQTT sessions, and transient auto-delete
    /// queues that lose their last consumer are deleted with their messages. An
    /// auto-delete exchange that loses its last binding is deleted too, with its
    /// delayed and retained messages.
    #[command(verbatim_doc_comment)]
    CloseAllUserConnections {
        user: String,
        /// Reason sent to the clients
        reason: String,
    },
    /// Export definitions as JSON
    ExportDefinitions {
        /// Output file; - for standard output
        file: PathBuf,
    },
    /// Import definitions; on an error, import nothing
    ///
    /// Imported policies, permissions, links and ingest rules apply at once, and can
    /// discard messages and documents.
    #[command(verbatim_doc_comment)]
    ImportDefinitions {
        /// Input file; - for standard input
        #[arg(default_value = "-")]
        file: PathBuf,
        /// Do nothing if this file was the last one imported with this flag
        #[arg(long = "skip-if-unchanged")]
        skip_if_unchanged: bool,
    },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let Context { client, output, .. } = context;
        let vhost = context.vhost();
        match self {
            Self::PauseQueue { queue } => pause_or_resume(context, &queue, "pause", "Pausing"),
            Self::ResumeQueue { queue } => pause_or_resume(context, &queue, "resume", "Resuming"),
            Self::PurgeQueue { queue } => {
                let subject = context.describe_object("queue", &queue);
                output.print_banner(&format!("Purging {subject}"));
                client
                    .delete(&["queues", vhost, &queue, "contents"])
                    .or_not_found(Exit::Data, &subject)
            }
            Self::DeleteQueue {
                queue,
                if_empty,
                if_unused,
                ..
            } => {
                let subject = context.describe_object("queue", &queue);
                let path = encode_path(&["queues", vhost, &queue]);
                output.print_banner(&format!("Deleting {subject}"));
                let path = format!("{path}?if-empty={if_empty}&if-unused={if_unused}");
                client
                    .send(client.request("DELETE", &path), &[])
                    .map(drop)
                    .or_not_found(Exit::Usage, &subject)
            }
            Self::PurgeQueues(selection) => selection.apply(context, BulkAction::Purge),
            Self::DeleteQueues {
                selection,
                if_empty,
                if_unused,
            } => selection.apply(
                context,
                BulkAction::Delete {
                    if_empty,
                    if_unused,
                },
            ),
            Self::ReplayQueue {
                queue,
                count,
                to,
                allow_transient,
                allow_full,
                allow_discard,
            } => {
                let options = [
                    ("allow_transient", allow_transient),
                    ("allow_full", allow_full),
                    ("allow_discard", allow_discard),
                ];
                replay(context, &queue, count, to, &options)
            }
            Self::CloseConnection { name, reason } => {
                output.print_banner(&format!("Closing connection {name:?}"));
                send_close_request(context, &["connections", &name], &reason)
                    .or_not_found(Exit::Data, &format!("connection {name:?}"))
            }
            Self::CloseAllConnections {
                reason,
                global,
                limit,
                delay_ms,
            } => {
                let route: &[&str] = if global {
                    &["connections"]
                } else {
                    &["vhosts", vhost, "connections"]
                };
                let count_max = if limit == 0 { usize::MAX } else { limit };
                close_listed_connections(context, route, &reason, count_max, delay_ms)
            }
            Self::CloseAllUserConnections { user, reason } => {
                output.print_banner(&format!("Closing connections of user {user:?}"));
                send_close_request(context, &["connections", "username", &user], &reason)
            }
            Self::ExportDefinitions { file } => export(context, &file),
            Self::ImportDefinitions {
                file,
                skip_if_unchanged: true,
            } => import_if_changed(context, &file),
            Self::ImportDefinitions { file, .. } => import(context, &file),
        }
    }
}

fn pause_or_resume(
    context: &Context,
    queue: &str,
    action: &str,
    banner: &str,
) -> Result<(), Error> {
    let client = &context.client;
    let subject = context.describe_object("queue", queue);
    context.output.print_banner(&format!("{banner} {subject}"));
    let path = encode_path(&["queues", context.vhost(), queue, action]);
    let response = client.send(client.request("PUT", &path), &[]);
    if response
        .as_ref()
        .is_err_and(|error| error.status == Some(404))
        && client.needs_upgrade()
    {
        return Err(
            Exit::Unavailable.with_message("this command needs release 0.4.0 on every node")
        );
    }
    let response = response.or_not_found(Exit::Data, &subject)?;
    for warning in array_items(field(&response, "warnings")) {
        print_warning(&format!("menzil: warning: {}", value_text(warning)));
    }
    Ok(())
}

/// Closes up to `count_max` of the connections that `route` lists, and pauses after each one.
fn close_listed_connections(
    context: &Context,
    route: &[&str],
    reason: &str,
    count_max: usize,
    delay_ms: u64,
) -> Result<(), Error> {
    let response = context.client.get(route)?;
    let connections = array_items(&response).iter().take(count_max);
    context
        .output
        .print_banner(&format!("Closing {} connections", connections.len()));
    for connection in connections {
        let name = value_text(field(connection, "name"));
        // A connection that has closed since it was listed is not an error.
        send_close_request(context, &["connections", &name], reason).optional()?;
        std::thread::sleep(Duration::from_millis(delay_ms));
    }
    Ok(())
}

fn send_close_request(context: &Context, route: &[&str], reason: &str) -> Result<(), Error> {
    let request = context.client.request("DELETE", &encode_path(route));
    // A header value must not contain control characters. Passing bytes permits non-ASCII text.
    let reason = reason.replace(char::is_control, " ");
    context
        .client
        .send(request.header("x-reason", reason.as_bytes()), &[])
        .map(drop)
}

/// Asks the server to republish the messages of a queue, and reports the result. `options` lists
/// the request's boolean fields, of which only the true ones are sent.
fn replay(
    context: &Context,
    queue: &str,
    count: Option<u64>,
    to: Option<String>,
    options: &[(&str, bool)],
) -> Result<(), Error> {
    let subject = context.describe_object("queue", queue);
    context.client.warn_if_not_upgraded();
    context.output.print_banner(&format!("Replaying {subject}"));
    let count = count.map(|count| ("count", Value::from(count)));
    let to = to.map(|to| ("to", Value::from(to)));
    let options = options
        .iter()
        .filter(|(_, is_set)| *is_set)
        .map(|(name, _)| (*name, Value::Bool(true)));
    let body: Value = count.into_iter().chain(to).chain(options).collect();
    let route = ["queues", context.vhost(), queue, "replay"];
    let notice = "menzil: interrupted, but the replay continues on the server";
    let response = crate::interrupt::with_notice(notice, || context.client.post(&route, &body))
        .or_not_found(Exit::Data, &subject)?;
    let [replayed, remaining] = ["replayed", "remaining"].map(|key| field(&response, key));
    context.output.print_result(
        &response,
        &[format!("{replayed} replayed, {remaining} remain")],
    );
    warn_of_missed_targets(&response);
    check_replay_complete(&response)
}

/// Fails with the reasons if a replay has missed messages, or left some in the queue.
fn check_replay_complete(response: &Value) -> Result<(), Error> {
    let unmoved = describe_unmoved_messages(response);
    let mut problems = Vec::new();
    if let Some(missing @ 1..) = field(response, "missing").as_u64() {
        problems.push(format!(
            "{missing} were delivered or removed before the replay reached them"
        ));
    }
    if !unmoved.is_empty() {
        problems.push(format!(
            "{unmoved}; they remain in the queue{}",
            refusal_lines(response)
        ));
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(Exit::Data.with_message(problems.join(". ")))
}

/// Lists how many messages a replay has left in the queue for each reason.
fn describe_unmoved_messages(response: &Value) -> String {
    let reasons = [
        (
            "unroutable",
            "are still unroutable or would return to this queue (see `menzil explain route`); \
             if only MQTT clients subscribe to them, first remove the alternate exchange",
        ),
        ("refused", "were refused by a target or by a full disk"),
        (
            "denied",
            "may not be read or published by this user, name an internal exchange, \
             or have another user's user_id, which needs the impersonator tag",
        ),
        ("skipped", "are not dead letters or are no longer ready"),
    ];
    let reasons = reasons
        .into_iter()
        .filter(|(key, _)| field(response, key).as_u64() > Some(0));
    join(
        reasons.map(|(key, reason)| format!("{} {reason}", field(response, key))),
        ", ",
    )
}

/// Warns about replayed messages that did not reach all of their destinations.
fn warn_of_missed_targets(response: &Value) {
    if let Some(count) = field(response, "incomplete").as_u64() {
        print_warning(&format!(
            "{count} of the replayed messages may not have reached every target"
        ));
    }
    for entry in array_items(field(response, "left_out")) {
        let target = escape_controls(&value_text(field(entry, "target")));
        print_warning(&format!("{target} missed up to {}", field(entry, "missed")));
    }
}

/// The server's reasons for the refused messages of a replay, each after a line break.
fn refusal_lines(response: &Value) -> String {
    let mut lines = String::new();
    for refusal in array_items(field(response, "refusals")) {
        lines.push('\n');
        lines.push_str(&escape_controls(&value_text(field(refusal, "reason"))));
        lines.push_str(match field(refusal, "option").as_str() {
            Some("allow_discard") => ", or pass --allow-discard",
            Some("allow_full") => ", or pass --allow-full",
            Some("allow_transient") => ", or pass --allow-transient",
            Some(_) | None => "",
        });
    }
    lines
}

/// Returns the route for the selected virtual host's definitions, or for all if none is selected.
fn definitions_path(context: &Context) -> String {
    let mut route = vec!["definitions"];
    route.extend(context.vhost.as_deref());
    encode_path(&route)
}

/// Writes the definitions as the server sends them. They contain password hashes, so a new file
/// is readable only by its owner.
pub(super) fn export(context: &Context, file: &Path) -> Result<(), Error> {
    if context.output.is_csv() && file == "-" {
        return Err(Exit::Usage.with_message("definitions are JSON: omit --formatter csv"));
    }
    let content = io::read_to_string(context.client.stream(&definitions_path(context))?)
        .map_err(|error| Exit::Unavailable.with_message(error))?;
    let written = if file == "-" {
        writeln!(io::stdout(), "{content}")
    } else {
        // A path such as `/dev/stdout` gets no banner, which could become part of the export.
        if !is_descriptor(file) {
            context
                .output
                .print_banner(&format!("Exporting definitions to {}", file.display()));
        }
        write_file(file, 0o600, |mut opened| writeln!(opened, "{content}"))
    };
    written.map_err(|error| Exit::Data.with_message(format!("{}: {error}", file.display())))
}

/// Imports a file unless it has the same hash as the previously imported file. The hash is kept in
/// a global parameter, which the server setting `definitions_skip_unchanged` also uses.
fn import_if_changed(context: &Context, file: &Path) -> Result<(), Error> {
    let client = &context.client;
    let bytes = read_file(file)?;
    let scope = context.vhost.as_deref().unwrap_or_default();
    let hash = Sha256::new().chain_update(&bytes).chain_update(scope);
    let hash = Base64::encode_string(&hash.finalize());
    let parameter = ["global-parameters", "imported_definition_hash_value"];
    let stored = client.get(&parameter).optional()?;
    if stored.is_some_and(|parameter| *field(&parameter, "value") == hash) {
        context.output.print_info("The definitions are unchanged");
        return Ok(());
    }
    import_bytes(context, file, &bytes)?;
    client.put(&parameter, &json!({"value": hash}))
}

pub(super) fn import(context: &Context, file: &Path) -> Result<(), Error> {
    import_bytes(context, file, &read_file(file)?)
}

fn import_bytes(context: &Context, file: &Path, bytes: &[u8]) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    output.print_banner(&format!("Importing definitions from {}", file.display()));
    let result =
        definitions::import(client, &definitions_path(context), "", bytes).map_err(|error| {
            error
                .exit
                .with_message(format!("{}: {error}", file.display()))
        })?;
    definitions::describe_ignored_entries(&result).for_each(|entry| print_warning(&entry));
    Ok(())
}
