//! Searches and follows the messages of a stream.

use std::time::Duration;

use clap::Args;
use serde_json::Value;

use super::offsets::Position;
use super::print_table;
use crate::client::encode_path;
use crate::commands::messages::conditions::Conditions;
use crate::error::{Error, Exit};
use crate::output::{array_items, field, print_warning};
use crate::verbs::Context;

/// The most messages that one request asks for.
const PAGE_MESSAGES_MAX: usize = 1000;

/// The pause of `tail_stream` at the end of the stream.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const COLUMNS: &str = "offset time routing_key payload_encoding payload";

/// Requests up to `count` matching messages from `start` on.
fn request_page(
    context: &Context,
    stream: &str,
    filter: &Conditions,
    start: &Position,
    count: usize,
) -> Result<Value, Error> {
    let start = match start {
        Position::Named(word) => format!("offset={word}"),
        Position::Offset(offset) => format!("offset={offset}"),
        Position::Time(time) => format!("time={time}"),
    };
    let route = encode_path(&["queues", context.vhost(), stream, "stream", "messages"]);
    let target = format!("{route}?count={count}&{start}{}", filter.to_query_string());
    let client = &context.client;
    client.send(client.request("GET", &target), &[])
}

#[derive(Debug, Args)]
pub(crate) struct Search {
    pub(super) stream: String,
    /// Start offset, age or time
    #[arg(long, value_name = "START", default_value = "first", value_parser = Position::parse)]
    from: Position,
    /// Stop after this many matches
    #[arg(long, value_name = "N", default_value_t = 100,
          value_parser = clap::value_parser!(u16).range(1..=10_000))]
    count: u16,
    #[command(flatten)]
    filter: Conditions,
}

impl Search {
    /// Searches the stream page by page, and prints the matches. Messages that arrive after the
    /// first request do not extend the search.
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let mut start = self.from;
        let mut matches = Vec::new();
        let mut initial_end_offset = None;
        let mut identity = StreamIdentity::default();
        // The loop yields the offset at which to continue, if `--count` ended the search early.
        let resume_offset = loop {
            let wanted = usize::from(self.count).saturating_sub(matches.len());
            let count = wanted.min(PAGE_MESSAGES_MAX);
            let page = request_page(context, &self.stream, &self.filter, &start, count)?;
            if identity.detect_recreation(&page) {
                return Err(Exit::Data.with_message("the stream was recreated; search it again"));
            }
            matches.extend_from_slice(array_items(field(&page, "messages")));
            let next_offset = number_field(&page, "next_offset");
            let end_offset =
                *initial_end_offset.get_or_insert_with(|| number_field(&page, "end_offset"));
            if next_offset >= end_offset || number_field(&page, "scanned") == 0 {
                break None;
            }
            if matches.len() >= usize::from(self.count) {
                break Some(next_offset);
            }
            start = Position::Offset(next_offset);
        };
        if context.output.is_json() {
            context.output.print_result(&matches.into(), &[]);
        } else {
            print_table(context, COLUMNS, &matches)?;
        }
        if let Some(next_offset) = resume_offset {
            let hint = format!("There may be more matches; continue with --from {next_offset}");
            context.output.print_notice(&hint);
        }
        Ok(())
    }
}

/// Prints a line for each new message that matches, until standard output is closed.
pub(super) fn tail(context: &Context, stream: &str, filter: &Conditions) -> Result<(), Error> {
    // A request for zero messages at the position "next" only finds the current end of the stream.
    let page = request_page(
        context,
        stream,
        filter,
        &Position::Named("next".to_owned()),
        0,
    )?;
    let mut next_offset = number_field(&page, "next_offset");
    let mut identity = StreamIdentity::from_page(&page);
    let subject = context.describe_object("stream", stream);
    context
        .output
        .print_banner(&format!("Following {subject} from offset {next_offset}"));
    let columns: Vec<_> = COLUMNS.split(' ').collect();
    context.output.print_record_header(&columns);
    loop {
        let page = request_page(
            context,
            stream,
            filter,
            &Position::Offset(next_offset),
            PAGE_MESSAGES_MAX,
        )?;
        if identity.detect_recreation(&page) {
            print_warning("Warning: the stream was recreated; following it from its start");
            next_offset = 0;
            continue;
        }
        if print_messages(context, &page, &columns).is_err() {
            // Standard output is closed.
            return Ok(());
        }

        let end_offset = number_field(&page, "end_offset");
        let scanned = number_field(&page, "scanned");
        let page_end_offset = number_field(&page, "next_offset");
        // The page starts later than requested if the stream no longer has the requested offset.
        let missed = page_end_offset.saturating_sub(next_offset + scanned);
        if missed > 0 {
            print_warning(&format!(
                "Warning: {missed} messages were removed before they were read"
            ));
        }
        next_offset = page_end_offset;
        if next_offset == end_offset || scanned == 0 {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn print_messages(context: &Context, page: &Value, columns: &[&str]) -> std::io::Result<()> {
    for message in array_items(field(page, "messages")) {
        let cells = columns.iter().map(|name| field(message, name).clone());
        context.output.print_record(message, cells.collect())?;
    }
    Ok(())
}

/// Identifies the stream that the previous page came from, to detect that it was recreated.
#[derive(Default)]
struct StreamIdentity {
    /// The stream's ID, or `None` for a server of release 0.3.0, which does not send it.
    id: Option<String>,
    /// The offset of the stream's end.
    end_offset: u64,
}

impl StreamIdentity {
    fn from_page(page: &Value) -> Self {
        Self {
            id: field(page, "stream_id").as_str().map(str::to_owned),
            end_offset: number_field(page, "end_offset"),
        }
    }

    /// Returns whether the stream was deleted and recreated since the previous page, and remembers
    /// this page for the next call. A changed ID or a lower end offset reveals the recreation.
    fn detect_recreation(&mut self, page: &Value) -> bool {
        let previous = std::mem::replace(self, Self::from_page(page));
        self.end_offset < previous.end_offset
            || matches!((&self.id, &previous.id), (Some(new), Some(old)) if new != old)
    }
}

fn number_field(page: &Value, name: &str) -> u64 {
    field(page, name).as_u64().unwrap_or(0)
}
