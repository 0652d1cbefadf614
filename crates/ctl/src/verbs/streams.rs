//! Streams and super streams, with the commands of `rabbitmq-streams`.

mod messages;
mod offsets;

use clap::{ArgGroup, Args, Subcommand};
use menzil_parse::duration::{self, Calendar};
use serde_json::{Value, json};

use self::messages::Search;
use self::offsets::Reset;
use super::Context;
use super::columns::{Columns, STREAM_CONSUMERS, STREAM_PUBLISHERS};
use super::lists::{ColumnSelection, list, show};
use super::units::parse_size;
use crate::commands::messages::conditions::Conditions;
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field};

const DEFAULT_PARTITIONS: u64 = 3;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Show the offsets and the size of a stream
    StreamStatus {
        stream: String,
        /// Show the stored offsets and publishing IDs instead
        #[arg(long)]
        tracking: bool,
    },
    /// List the readers of a stream and their lag
    ListStreamReaders { stream: String },
    /// List stored stream offsets and their lag
    ListStreamOffsets {
        /// Stream name [default: all streams]
        stream: Option<String>,
    },
    /// Find messages in a stream
    SearchStream(Search),
    /// Print a stream's messages as they arrive
    TailStream {
        stream: String,
        #[command(flatten)]
        filter: Conditions,
    },
    /// List the stored offsets and publishing IDs of a stream
    ListStreamTracking {
        stream: String,
        /// List only stored offsets
        #[arg(long)]
        offset: bool,
        /// List only publishing IDs
        #[arg(long, conflicts_with = "offset")]
        writer: bool,
        /// Accepted for rabbitmq-streams compatibility; ignored.
        #[arg(long, hide = true)]
        all: bool,
    },
    /// List the publishers of the stream protocol
    #[command(after_help = STREAM_PUBLISHERS.help())]
    ListStreamPublishers(ColumnSelection),
    /// List the consumers of the stream protocol
    #[command(after_help = STREAM_CONSUMERS.help())]
    ListStreamConsumers(ColumnSelection),
    /// Remove the messages of a stream before an offset
    TruncateStream {
        stream: String,
        /// The offset of the first message to keep
        #[arg(long, value_name = "OFFSET")]
        before: u64,
    },
    /// Set a stopped consumer's stored offset
    ResetOffset(Reset),
    /// Create a super stream
    AddSuperStream(SuperStream),
    /// Delete a super stream and its partitions
    ///
    /// Every stream that is bound to its exchange counts as a partition, and is
    /// deleted with its messages and stored offsets.
    #[command(verbatim_doc_comment)]
    DeleteSuperStream { name: String },
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("layout")))]
pub(crate) struct SuperStream {
    name: String,
    /// Number of partitions; 3 by default
    #[arg(long, value_name = "N", group = "layout")]
    partitions: Option<u64>,
    /// One partition for each key, such as amer,emea,apac
    #[arg(
        long = "binding-keys",
        alias = "routing-keys",
        value_name = "KEYS",
        group = "layout"
    )]
    binding_keys: Option<String>,
    /// Retention by age, such as 7D or PT10M
    #[arg(long = "max-age", value_name = "AGE")]
    max_age: Option<String>,
    /// Retention by size, for each partition, such as 20gb
    #[arg(long = "max-length-bytes", value_name = "BYTES", value_parser = parse_size)]
    max_length_bytes: Option<u64>,
    #[arg(long = "stream-max-segment-size-bytes", hide = true, value_parser = parse_size)]
    segment_bytes: Option<u64>,
    #[arg(long = "leader-locator", hide = true)]
    leader_locator: Option<String>,
    #[arg(long = "initial-cluster-size", hide = true)]
    initial_cluster_size: Option<u64>,
}

impl SuperStream {
    /// Builds the body of the request that creates the super stream. An ISO 8601 age is converted
    /// to seconds, and any other age is left for the server to parse.
    fn request_body(&self) -> Value {
        let age = self.max_age.as_deref().map(|age| match iso_seconds(age) {
            Some(seconds) => format!("{seconds}s"),
            None => age.to_owned(),
        });
        let arguments = [
            ("max-age", json!(age)),
            ("max-length-bytes", json!(self.max_length_bytes)),
            ("stream-max-segment-size-bytes", json!(self.segment_bytes)),
            ("queue-leader-locator", json!(self.leader_locator)),
            ("initial-cluster-size", json!(self.initial_cluster_size)),
        ];
        let arguments = arguments.into_iter().filter(|(_, value)| !value.is_null());
        // Binding keys determine the number of partitions, so they replace the default.
        let default_partitions = self.binding_keys.is_none().then_some(DEFAULT_PARTITIONS);
        json!({
            "partitions": self.partitions.or(default_partitions),
            "binding-keys": self.binding_keys,
            "arguments": arguments.collect::<Value>(),
        })
    }
}

/// Parses an ISO 8601 duration into seconds. As in RabbitMQ, a month has 30 days and a year 365.
fn iso_seconds(text: &str) -> Option<u64> {
    if !text.starts_with('P') {
        return None;
    }
    let options = duration::Options::unit_required(Calendar::WHOLE_DAYS);
    duration::parse(text, options).ok().map(|age| age.as_secs())
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let client = &context.client;
        let vhost = context.vhost();
        let list_in_vhost = |kind: &str, columns: &Columns, selection: &ColumnSelection| {
            let title = format!("stream {kind} for vhost {vhost}");
            list(
                context,
                &title,
                &["stream", kind, vhost],
                columns,
                selection,
            )
        };
        let subject = self.describe_subject(context);
        let announce = |action: &str| context.output.print_banner(&format!("{action} {subject}"));
        let result = match self {
            Self::StreamStatus {
                stream,
                tracking: true,
            } => {
                announce("Status of");
                print_tracking(context, &stream, &["offset", "writer"])
            }
            Self::StreamStatus { stream, .. } => {
                announce("Status of");
                print_status(context, &stream)
            }
            Self::ListStreamReaders { stream } => {
                announce("Listing readers of");
                print_readers(context, &stream)
            }
            Self::ListStreamTracking {
                stream,
                offset,
                writer,
                ..
            } => {
                announce("Listing tracking information of");
                // Each flag excludes the other kind, so both kinds are listed by default.
                let mut kinds = Vec::new();
                if !writer {
                    kinds.push("offset");
                }
                if !offset {
                    kinds.push("writer");
                }
                print_tracking(context, &stream, &kinds)
            }
            Self::ListStreamPublishers(selection) => {
                list_in_vhost("publishers", &STREAM_PUBLISHERS, &selection)
            }
            Self::ListStreamConsumers(selection) => {
                list_in_vhost("consumers", &STREAM_CONSUMERS, &selection)
            }
            Self::TruncateStream { stream, before } => {
                announce("Truncating");
                truncate(context, &stream, before)
            }
            Self::ResetOffset(reset) => {
                announce("Resetting");
                reset.run(context)
            }
            Self::ListStreamOffsets { stream } => {
                announce("Listing stored offsets of");
                offsets::list(context, stream.as_deref())
            }
            Self::SearchStream(search) => {
                announce("Searching");
                search.run(context)
            }
            Self::TailStream { stream, filter } => messages::tail(context, &stream, &filter),
            Self::AddSuperStream(super_stream) => {
                announce("Adding");
                client.put(
                    &["stream", "super-streams", vhost, &super_stream.name],
                    &super_stream.request_body(),
                )
            }
            Self::DeleteSuperStream { name } => {
                announce("Deleting");
                client.delete(&["stream", "super-streams", vhost, &name])
            }
        };
        result.or_not_found(Exit::Data, &subject)
    }

    /// Names the object that the command acts on, for its banner and errors.
    fn describe_subject(&self, context: &Context) -> String {
        match self {
            Self::StreamStatus { stream, .. }
            | Self::ListStreamReaders { stream }
            | Self::ListStreamTracking { stream, .. }
            | Self::ListStreamOffsets {
                stream: Some(stream),
            }
            | Self::SearchStream(Search { stream, .. })
            | Self::TailStream { stream, .. }
            | Self::TruncateStream { stream, .. } => context.describe_object("stream", stream),
            Self::ResetOffset(Reset {
                stream, reference, ..
            }) => {
                format!(
                    "offset {reference:?} of {}",
                    context.describe_object("stream", stream)
                )
            }
            Self::AddSuperStream(SuperStream { name, .. }) | Self::DeleteSuperStream { name } => {
                context.describe_object("super stream", name)
            }
            Self::ListStreamPublishers(_)
            | Self::ListStreamConsumers(_)
            | Self::ListStreamOffsets { stream: None } => {
                format!("vhost {:?}", context.vhost())
            }
        }
    }
}

fn print_status(context: &Context, stream: &str) -> Result<(), Error> {
    let status = fetch_status(context, stream)?;
    print_table(
        context,
        "first_offset next_offset first_time bytes",
        &[status],
    )
}

fn print_readers(context: &Context, stream: &str) -> Result<(), Error> {
    let status = fetch_status(context, stream)?;
    let columns = "connection consumer_tag name active next_offset lag";
    print_table(context, columns, array_items(field(&status, "readers")))
}

fn fetch_status(context: &Context, stream: &str) -> Result<Value, Error> {
    context
        .client
        .get(&["queues", context.vhost(), stream, "stream"])
}

fn truncate(context: &Context, stream: &str, before_offset: u64) -> Result<(), Error> {
    let route = ["queues", context.vhost(), stream, "stream", "truncate"];
    let response = context
        .client
        .post(&route, &json!({"before": before_offset}))?;
    let line = format!("Removed: {}", field(&response, "removed"));
    context.output.print_result(&response, &[line]);
    Ok(())
}

/// Prints the stored offsets (`offset`) or publishing IDs (`writer`) of a stream, or both.
fn print_tracking(context: &Context, stream: &str, kinds: &[&str]) -> Result<(), Error> {
    let response = context
        .client
        .get(&["stream", context.vhost(), stream, "tracking"])?;
    let mut rows = Vec::new();
    for kind in kinds {
        let values = field(&response, &format!("{kind}s"))
            .as_object()
            .into_iter()
            .flatten();
        rows.extend(
            values.map(|(name, value)| json!({"type": kind, "name": name, "value": value})),
        );
    }
    print_table(context, "type name tracking_value=value", &rows)
}

/// Prints `rows` with all of the space-separated `columns`. Each is `NAME` or `NAME=FIELD`.
pub(super) fn print_table(
    context: &Context,
    columns: &'static str,
    rows: &[Value],
) -> Result<(), Error> {
    show(
        context,
        &Columns::all_by_default(columns).select(&[])?,
        rows.iter(),
    );
    Ok(())
}
