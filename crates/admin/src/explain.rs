//! Explains how messages would be routed, by a running server or by a definitions file.
//!
//! Both cases use the same routing code. A file is declared in a temporary shard that writes
//! nothing, so its policies, including layered and operator policies, apply as they would in a
//! server. Definitions that an import would refuse are reported and left out.
//!
//! A *shard* is the state of one virtual host. A *plan* lists the objects that a file defines in
//! one virtual host. Besides queues, a message can reach a *collection*, which stores it as a
//! queryable document, or an MQTT *bridge* to another broker.

mod align;
mod onward;
mod question;
mod route;
mod text;
mod tree;

use std::fmt::Write as _;

use menzil_base::text_file::{EncodingError, Text};
use menzil_core::{QueueDeclare, Shard, ShardSettings, VIEW_PAGE_SLOTS};
use menzil_model::{Name, Table};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::storage::null_log::NullLog;
use menzil_node::storage::null_log::new_shard;
use serde::{Deserialize, Serialize};

use crate::definitions::{self, Plan};

pub(crate) use onward::ServerContext;
pub use question::Question;
pub(crate) use route::corrected_key;
use route::{Route, reached_streams};
pub(crate) use tree::ExplainedBinding;
use tree::RouteExplanation;

/// A temporary shard has no clock, so its time never advances.
const TEMPORARY_SHARD_TIME_MS: u64 = 0;

/// The result of `menzil explain`, ready to print.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Answer {
    /// The explanation, in lines.
    pub text: String,
    /// What was left out of a file, and why.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The reason for a failing exit status, such as a message that would be dropped or refused.
    pub failure: Option<String>,
}

/// Answers from a file of definitions. The error says what is wrong with the file.
pub fn of_definitions(file: &[u8], question: &Question) -> Result<Answer, String> {
    let parsed = definitions::parse(file, Some(&question.vhost))
        .map_err(|error| error.with_line_number(file).to_string())?;
    let rules = parsed.collection_rules(&question.vhost);
    let mut plans = parsed.plans;
    let plan = plans.remove(&question.vhost);
    if plan.is_none() && !plans.is_empty() {
        let names: Vec<&str> = plans.keys().map(String::as_str).collect();
        return Err(unknown_vhost_error(&question.vhost, &names));
    }
    let (mut shard, notes) = temporary_shard(&plan.unwrap_or_default(), &question.vhost);
    shard.set_ingest_rules(TEMPORARY_SHARD_TIME_MS, rules, &mut NullLog::default());
    let mut answer = answer_from_shard(&shard, question)?;
    answer.notes = notes;
    Ok(answer)
}

/// A server's answer: the fields of [`Answer`], and the same as structured data.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Explained {
    /// The explanation, in lines.
    text: String,
    /// This list is always empty, because notes apply only to a definitions file.
    notes: Vec<String>,
    /// The reason why routing fails, or null if every key reaches a queue, a collection or a
    /// bridge.
    failure: Option<String>,
    /// The structured explanation. It is null if the request has a list of `keys`.
    explanation: Option<RouteExplanation>,
}

/// Answers from a running server. `shard` is the virtual host that the question names, and `vhosts`
/// are the virtual hosts that the caller may see.
pub(crate) fn from_server(
    shard: Option<&ShardDriver>,
    vhosts: &[Name],
    context: &ServerContext<'_>,
    question: &Question,
) -> Result<Explained, String> {
    let Some(shard) = shard else {
        let names: Vec<String> = vhosts.iter().map(ToString::to_string).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        return Err(unknown_vhost_error(&question.vhost, &names));
    };
    let message = question.message()?;
    let route = |exchange: &str, key: &str| {
        let explanation = message.explain(shard, exchange, key)?;
        let collections = shard.inspect(|shard| message.collections(shard, exchange, key));
        let mut route = Route::new(explanation, collections);
        // The shard is locked for one chunk at a time, so that clients are not delayed.
        for chunk in route.explanation.queues.chunks(VIEW_PAGE_SLOTS) {
            route
                .streams
                .extend(shard.inspect(|shard| reached_streams(shard, chunk)));
        }
        let keys: Vec<_> = std::iter::once(key)
            .chain(question.cc.iter().map(String::as_str))
            .collect();
        route.forwarding_links = context.forwarding_links(&shard.name, &route.explanation, &keys);
        route.hide_collections(context.may_read_collection);
        Ok::<_, String>(route)
    };

    let (answer, explanation) = if let Some(lines) = &question.keys {
        (answer_for_keys(question, lines, route)?, None)
    } else {
        let route = route(&question.exchange, &question.key)?;
        (
            answer_for_key(&route, question),
            Some(RouteExplanation::new(&route, &question.key)),
        )
    };
    Ok(Explained {
        text: answer.text,
        notes: answer.notes,
        failure: answer.failure,
        explanation,
    })
}

fn unknown_vhost_error(vhost: &str, names: &[&str]) -> String {
    if names.is_empty() {
        return format!("no virtual host '{vhost}'");
    }
    format!(
        "no virtual host '{vhost}'; the virtual hosts are '{}'",
        names.join("', '")
    )
}

fn answer_from_shard(shard: &Shard, question: &Question) -> Result<Answer, String> {
    let message = question.message()?;
    let route = |exchange: &str, key: &str| message.route(shard, exchange, key);
    match &question.keys {
        None => Ok(answer_for_key(
            &route(&question.exchange, &question.key)?,
            question,
        )),
        Some(lines) => answer_for_keys(question, lines, route),
    }
}

fn answer_for_key(route: &Route, question: &Question) -> Answer {
    let explanation = &route.explanation;
    let failure = match &explanation.refusal {
        Some(refusal) => Some(text::describe_refusal(
            refusal,
            &explanation.similar,
            &question.vhost,
        )),
        None if route.is_unroutable() => Some("the message would reach no queue".to_owned()),
        None => None,
    };
    Answer {
        text: text::describe_route(route),
        notes: Vec::new(),
        failure,
    }
}

/// Explains each routing key of `lines` in one line. `route` takes an exchange and a routing key.
fn answer_for_keys(
    question: &Question,
    lines: &str,
    route: impl Fn(&str, &str) -> Result<Route, String>,
) -> Result<Answer, String> {
    let mut key_count = 0;
    let mut unroutable_count = 0;
    let mut destination = "a queue";
    let mut text = String::new();
    let mut is_bridged = false;
    let lines = Text::decode(lines.as_bytes());
    for line in lines.as_str_lossy().lines().filter_map(key_line) {
        let (exchange, key) = line
            .split_once('\t')
            .unwrap_or((question.exchange.as_str(), line));
        let route = route(exchange, key)?;
        key_count += 1;
        if route.is_unroutable() {
            unroutable_count += 1;
        }
        // Unlike the check above, this check considers only queues. If the key reaches no queue,
        // the summary must also name the other kinds of destination.
        if route.explanation.is_unroutable() {
            is_bridged |= !route.forwarding_links.is_empty();
            destination = if is_bridged {
                "a queue, a collection or a bridge"
            } else {
                "a queue or a collection"
            };
        }
        text += &text::summarize_route(&route, line, &question.vhost);
    }

    if key_count == 0 {
        let failure = "no keys to check; expected one routing key per line";
        return Ok(Answer {
            failure: Some(failure.to_owned()),
            ..Answer::default()
        });
    }
    if unroutable_count == 0 {
        let _ = writeln!(text, "{key_count} keys, each reaches {destination}");
    }
    Ok(Answer {
        text,
        notes: Vec::new(),
        failure: (unroutable_count > 0)
            .then(|| format!("{unroutable_count} of {key_count} keys would reach no queue")),
    })
}

/// Decodes a file of routing keys for [`Question::keys`]. The error names the line.
pub fn keys_of_file(file: &[u8]) -> Result<String, String> {
    let text = Text::decode(file);
    // Comments may contain invalid text, but not NUL bytes, which indicate a wrong encoding.
    let is_ignorable = |line: &str| key_line(line).is_none() && !line.contains('\0');
    let is_readable = |line: &str| text.is_intact(line) || is_ignorable(line);
    match (1..)
        .zip(text.as_str_lossy().lines())
        .find(|(_, line)| !is_readable(line))
    {
        Some((line, _)) => Err(format!("line {line}: {}", EncodingError { line })),
        None => Ok(text.as_str_lossy().to_owned()),
    }
}

/// Returns a line without its trailing spaces, unless it is blank or a comment. A key that begins
/// like a comment is written after its exchange and a tab.
fn key_line(line: &str) -> Option<&str> {
    let line = line.trim_end_matches(' ');
    let is_ignored = line.trim_ascii().is_empty() || line == "#" || line.starts_with("# ");
    (!is_ignored).then_some(line)
}

/// Declares a plan in a new shard. Returns the shard, and a note for each refused definition.
fn temporary_shard(plan: &Plan, vhost: &str) -> (Shard, Vec<String>) {
    let mut log = NullLog::default();
    let mut effects = Vec::new();
    let name = Name::truncated_from(vhost.as_bytes());
    let mut shard = new_shard(ShardSettings::default(), &name, &mut log);
    let mut notes = Vec::new();
    for (number, definition) in plan.definitions.iter().enumerate() {
        let Err(refusal) =
            shard.define(TEMPORARY_SHARD_TIME_MS, definition, &mut log, &mut effects)
        else {
            continue;
        };
        let location = plan.describe_location(number);
        let reason = definitions::refusal_text(&refusal, vhost);
        // Remove the AMQP reply code, which only clients need.
        let reason = reason
            .split_once(" - ")
            .map_or(reason.as_str(), |(_, reason)| reason);
        // A refused queue is declared again without its options, so that its bindings still work.
        let is_declared = match definition.queue().map(plain_queue) {
            Some(queue) => {
                let fallback = menzil_core::Definition::Queue(&queue);
                shard
                    .define(TEMPORARY_SHARD_TIME_MS, fallback, &mut log, &mut effects)
                    .is_ok()
            }
            None => false,
        };
        let outcome = if is_declared {
            "is treated as a plain queue"
        } else {
            "is ignored"
        };
        notes.push(format!("{location} {outcome}:\n  {reason}"));
    }
    // Policies are applied in batches. Each call of the timer function `expire` applies one batch.
    while shard.is_applying_policies() {
        shard.expire(TEMPORARY_SHARD_TIME_MS, &mut log, &mut effects);
    }
    (shard, notes)
}

/// Returns the declaration without its options, which do not affect routing to the queue.
fn plain_queue(declare: &QueueDeclare) -> QueueDeclare {
    QueueDeclare {
        auto_delete: false,
        durable: true,
        arguments: Table::empty(),
        ..declare.clone()
    }
}
