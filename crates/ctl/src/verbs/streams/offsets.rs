//! Lists the lag of the named consumers of streams, and resets their offsets.

use clap::Args;
use menzil_parse::time;
use serde_json::{Value, json};

use super::print_table;
use crate::client::encode_path;
use crate::error::Error;
use crate::output::{array_items, field, print_warning, value_text};
use crate::prompt::confirm;
use crate::verbs::Context;

/// A position in a stream.
#[derive(Clone, Debug)]
pub(super) enum Position {
    /// `first`, `last` or `next`.
    Named(String),
    Offset(u64),
    /// A time, in milliseconds since 1970.
    Time(i64),
}

impl Position {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        if matches!(text, "first" | "last" | "next") {
            return Ok(Self::Named(text.to_owned()));
        }
        if let Ok(offset) = text.parse() {
            return Ok(Self::Offset(offset));
        }
        let options = time::Options {
            number_is_time: false,
            clock_is_age: true,
            ..time::Options::now()
        };
        let time_ms = time::parse(text, &options).map_err(|_| {
            "expected first, last, next, an offset, an age such as 90m or 48h, or a time such as \
             2026-01-31T14:00:00Z"
        })?;
        Ok(Self::Time(time_ms.max(0)))
    }
}

#[derive(Debug, Args)]
pub(crate) struct Reset {
    /// Name of the stream
    #[arg(long)]
    pub(super) stream: String,
    /// The consumer's name
    #[arg(long, value_name = "NAME")]
    pub(super) reference: String,
    /// Resume after this offset
    #[arg(long, value_name = "OFFSET", default_value_t = 0)]
    to: u64,
    /// first, last, next, an offset, an age (2h) or a time
    #[arg(long = "resume-at", value_name = "START", value_parser = Position::parse,
          conflicts_with_all = ["to", "delete"])]
    resume_at: Option<Position>,
    /// With --resume-at, do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Remove the offset; the consumer chooses its start
    #[arg(long, conflicts_with = "to")]
    delete: bool,
}

impl Reset {
    /// Sets or deletes the stored offset. With `--resume-at` and without `--yes`, it first shows
    /// the result of a dry run and asks for confirmation.
    pub(super) fn run(&self, context: &Context) -> Result<(), Error> {
        let client = &context.client;
        let vhost = context.vhost();
        let route = [
            "queues",
            vhost,
            &self.stream,
            "stream",
            "offsets",
            &self.reference,
        ];
        let mut body = match &self.resume_at {
            None if self.delete => return client.delete(&route),
            None => return client.put(&route, &json!({"offset": self.to})),
            Some(Position::Named(word)) => json!({"to": word}),
            Some(Position::Offset(offset)) => json!({"offset": offset}),
            Some(Position::Time(time)) => json!({"time": time}),
        };
        let reset = |body: &Value, query: &str| {
            let target = format!("{}/reset?{query}", encode_path(&route));
            client.send(client.request("POST", &target), body.to_string().as_bytes())
        };
        if !self.yes {
            let plan = reset(&body, "dry_run=true")?;
            print_warnings(&plan);
            confirm(&format!("{} Reset the offset?", summary(&plan)), self.yes)?;
            // Request the exact offset that the user confirmed, because `last` and `next` may have
            // moved since the dry run.
            let offset = field(&plan, "resume_offset");
            body = match plan.get("stream_id") {
                Some(id) => json!({"offset": offset, "stream_id": id}),
                // Release 0.3.0 neither sends nor accepts `stream_id`.
                None => json!({"offset": offset}),
            };
        }
        let result = reset(&body, "dry_run=false")?;
        // Without `--yes`, the dry run has already printed the warnings.
        if self.yes {
            print_warnings(&result);
        }
        context.output.print_result(&result, &[summary(&result)]);
        Ok(())
    }
}

fn summary(reset: &Value) -> String {
    let [offset, skipped, repeated] =
        ["resume_offset", "skipped", "repeated"].map(|name| field(reset, name));
    format!("Resumes at offset {offset}. Messages skipped: {skipped}, repeated: {repeated}.")
}

fn print_warnings(reset: &Value) {
    for message in array_items(field(reset, "warnings")) {
        print_warning(&format!("Warning: {}", value_text(message)));
    }
}

pub(super) fn list(context: &Context, stream: Option<&str>) -> Result<(), Error> {
    let client = &context.client;
    let vhost = context.vhost();
    if let Some(stream) = stream {
        // Check that the stream exists, so that a misspelled name does not give an empty list.
        client.get(&["queues", vhost, stream, "stream"])?;
    }
    let route = encode_path(&["stream", "offsets", vhost]);
    let target = format!("{route}?stream={}", encode_path(stream.as_slice()));
    let offsets = client.send(client.request("GET", &target), &[])?;
    let columns = "stream name connected resume_offset lag lag_seconds missed";
    print_table(context, columns, array_items(&offsets))
}
