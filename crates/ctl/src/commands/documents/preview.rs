//! `menzil documents preview`: shows what an ingest rule makes of a sample message.

use std::io::Read;

use base64ct::{Base64, Encoding};
use clap::Args;
use serde_json::{Value, json};

use super::clock::DisplayZone;
use super::request::CollectionClient;
use super::show::{print_table, terminal_safe_json};
use crate::error::{Error, Exit};
use crate::output::{array_items, escape_for_terminal, field, print_line, value_text};

/// The server refuses a request of this size, so no more is read from standard input.
const INPUT_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Args)]
pub(super) struct Preview {
    /// Name of an ingest rule, or a rule as JSON
    #[arg(value_parser = parse_rule)]
    rule: Value,
    /// Topic name or routing key
    topic: String,
    /// Payload; without it, standard input is read
    #[arg(allow_negative_numbers = true)]
    payload: Option<String>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

impl Preview {
    pub(super) fn run(self, server: &CollectionClient) -> Result<(), Error> {
        let payload = match self.payload {
            Some(text) => text.into_bytes(),
            None => read_input()?,
        };
        let sample = json!({
            "rule": self.rule,
            "topic": self.topic,
            "payload": Base64::encode_string(&payload),
            "payload_encoding": "base64",
        });
        let result = server
            .client
            .post(&["previews", "ingest-rule", &server.vhost], &sample)
            .map_err(|error| server.explain_missing(error, "previews of ingest rules"))?;
        if self.json {
            print_line(&terminal_safe_json(&result.to_string()));
        } else {
            print_result(&result);
        }
        Ok(())
    }
}

fn print_result(result: &Value) {
    for document in array_items(field(result, "documents")) {
        print_line(&terminal_safe_json(&document.to_string()));
    }
    print_line("");
    let titles = ["topic", "field", "value", "time"];
    let row = |reading: &Value| {
        let cell = |title| match field(reading, title).as_i64() {
            Some(time) if title == "time" => DisplayZone::default().format_iso(time),
            Some(_) | None => value_text(field(reading, title)),
        };
        titles.map(cell).to_vec()
    };
    let rows: Vec<_> = array_items(field(result, "readings"))
        .iter()
        .map(row)
        .collect();
    print_table(&titles.map(str::to_owned), &rows, "reading");
    for note in array_items(field(result, "notes")) {
        print_line(&escape_for_terminal(&value_text(note)));
    }
}

fn read_input() -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    std::io::stdin()
        .take(INPUT_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(|error| Exit::Data.with_message(format!("cannot read standard input: {error}")))?;
    Ok(bytes)
}

fn parse_rule(text: &str) -> Result<Value, String> {
    if !text.trim_start().starts_with('{') {
        return Ok(text.into());
    }
    serde_json::from_str(text).map_err(|error| format!("expected a JSON object: {error}"))
}
