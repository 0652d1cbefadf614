//! `menzil explain`: where messages would go, and why.

use std::io::Write as _;
use std::path::Path;

use menzil_server::explain::{Answer, Question, keys_of_file, of_definitions};
use serde_json::{Value as Json, json};

use crate::cli::{ExplainCommand, RouteArguments};
use crate::{Failure, print};

pub(crate) fn run(command: &ExplainCommand) -> Result<(), Failure> {
    let ExplainCommand::Route(arguments) = command;
    let mut question = build_question(arguments).map_err(Failure::usage)?;
    question.check().map_err(Failure::usage)?;
    if let Some(file) = &arguments.keys {
        question.keys = Some(read_routing_keys(file)?);
    }
    let answer = evaluate_routing(arguments, &question)?;
    for note in &answer.notes {
        // Notes go to standard error, because a program may read standard output.
        let _ = writeln!(std::io::stderr(), "menzil: note: {note}");
    }
    print(&answer.text);
    answer
        .failure
        .map_or(Ok(()), |reason| Err(Failure::new(reason)))
}

/// Evaluates the routing against a definitions file if one is given, and otherwise on a server.
fn evaluate_routing(arguments: &RouteArguments, question: &Question) -> Result<Answer, Failure> {
    if let Some(file) = &arguments.definitions {
        let answer = of_definitions(&read(file)?, question);
        return answer.map_err(|reason| Failure::new(format!("{}: {reason}", file.display())));
    }
    let client = arguments.server.named_or_local().map_err(Failure::new)?;
    let answer = client.post(&["explain"], &json!(question));
    serde_json::from_value(answer.map_err(Failure::new)?)
        .map_err(|error| Failure::new(format!("unexpected response from the server: {error}")))
}

fn read(file: &Path) -> Result<Vec<u8>, Failure> {
    menzil_ctl::read_file(file).map_err(Failure::new)
}

fn read_routing_keys(file: &Path) -> Result<String, Failure> {
    keys_of_file(&read(file)?)
        .map_err(|reason| Failure::new(format!("{}: {reason}", file.display())))
}

/// Builds the routing request for the message that the command line describes.
fn build_question(arguments: &RouteArguments) -> Result<Question, String> {
    let mut question = Question {
        vhost: arguments.vhost.clone(),
        exchange: if arguments.exchange == "amq.default" {
            String::new()
        } else {
            arguments.exchange.clone()
        },
        key: arguments.key.clone(),
        cc: arguments.cc.clone(),
        ..Question::default()
    };
    for header in &arguments.headers {
        question.headers.push(parse_header(header)?);
    }
    for property in &arguments.properties {
        let (name, value) = property
            .split_once('=')
            .ok_or_else(|| format!("--property {property}: expected NAME=VALUE"))?;
        match name {
            "message_id" => question.message_id = Some(value.to_owned()),
            "correlation_id" => question.correlation_id = Some(value.to_owned()),
            "timestamp" => {
                let reason = |_| {
                    format!("--property timestamp={value}: must be an integer number of seconds")
                };
                question.timestamp = Some(value.parse().map_err(reason)?);
            }
            other => {
                return Err(format!(
                    "--property {other}: routing uses only message_id, correlation_id and timestamp"
                ));
            }
        }
    }
    Ok(question)
}

/// Parses a header: `NAME=VALUE` for a string, or `NAME:=JSON` for any type.
fn parse_header(header: &str) -> Result<(String, Json), String> {
    let syntax_error = || format!("--header {header}: expected NAME=VALUE or NAME:=JSON");
    let (name, value) = header.split_once('=').ok_or_else(syntax_error)?;
    let Some(name) = name.strip_suffix(':') else {
        return Ok((name.to_owned(), Json::String(value.to_owned())));
    };
    let value = serde_json::from_str(value).map_err(|_| {
        format!("--header {header}: expected a JSON value after :=, such as 5, true or null")
    })?;
    Ok((name.to_owned(), value))
}
