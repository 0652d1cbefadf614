//! The query parameters that many routes share. A route's response schema decides which it takes.

use serde_json::json;
use utoipa::PartialSchema as _;
use utoipa::openapi::path::{Operation, ParameterBuilder, ParameterIn};
use utoipa::openapi::{RefOr, Required, Schema};

/// Adds the list and history parameters that the operation does not describe itself.
pub(super) fn add_common(operation: &mut Operation) {
    let Some(schema) = response_schema_name(operation) else {
        return;
    };
    let is_list = schema.starts_with("Listing_");
    let object_schema = schema.strip_prefix("Listing_").unwrap_or(&schema);
    let history = SCHEMAS_WITH_HISTORY
        .iter()
        .find(|(name, _)| *name == object_schema);

    if is_list {
        for (name, schema, description) in LIST_PARAMETERS {
            add_if_missing(operation, name, schema(), description);
        }
    }
    if is_list || history.is_some() {
        let description = "Comma-separated fields to return, such as `name,message_stats.publish`; all others are omitted";
        add_if_missing(operation, "columns", String::schema(), description);
    }
    if let Some((_, series)) = history {
        for (name, subject) in *series {
            let age = format!("{name}_age");
            let step = format!("{name}_incr");
            let description = format!("Seconds of {subject} history to return; needs `{step}`");
            add_if_missing(operation, &age, u64::schema(), &description);
            let description = format!("Seconds between {subject} samples");
            add_if_missing(operation, &step, u64::schema(), &description);
        }
        add_if_missing(
            operation,
            "disable_stats",
            bool::schema(),
            "Omit rates and samples",
        );
    }
}

fn response_schema_name(operation: &Operation) -> Option<String> {
    let responses = json!(operation.responses);
    // In a JSON pointer, `~1` stands for a slash.
    let reference = responses.pointer("/200/content/application~1json/schema/$ref")?;
    let (_, name) = reference.as_str()?.rsplit_once('/')?;
    Some(name.to_owned())
}

fn add_if_missing(operation: &mut Operation, name: &str, schema: RefOr<Schema>, description: &str) {
    let parameters = operation.parameters.get_or_insert_default();
    if !parameters
        .iter()
        .any(|existing| matches!(existing, RefOr::T(existing) if existing.name == name))
    {
        let parameter = ParameterBuilder::new()
            .name(name)
            .parameter_in(ParameterIn::Query)
            .required(Required::False)
            .description(Some(description))
            .schema(Some(schema));
        parameters.push(parameter.build().into());
    }
}

/// The name, schema and description of a parameter.
type ListParameter = (&'static str, fn() -> RefOr<Schema>, &'static str);

const LIST_PARAMETERS: [ListParameter; 7] = [
    (
        "page",
        u64::schema,
        "The page to return, from 1. Without it the response is an array of all items",
    ),
    ("page_size", u64::schema, "From 1 to 500. Default: 100"),
    (
        "name",
        String::schema,
        "Keep the items whose name contains this text, ignoring case; needs `page`",
    ),
    (
        "search",
        String::schema,
        "Like `name`, but also matches fields such as the user, connection name or routing key",
    ),
    (
        "use_regex",
        bool::schema,
        "Treat `name` and `search` as regular expressions",
    ),
    (
        "sort",
        String::schema,
        "The field to sort by, such as `message_stats.publish_details.rate`",
    ),
    ("sort_reverse", bool::schema, "Reverse the order"),
];

/// The prefix of a pair of parameters, and what they select.
type Series = (&'static str, &'static str);

const LENGTHS: Series = ("lengths", "queue length");
const MESSAGES: Series = ("msg_rates", "message rate");

/// The schemas that have history.
const SCHEMAS_WITH_HISTORY: [(&str, &[Series]); 7] = [
    ("Overview", &[LENGTHS, MESSAGES]),
    ("VirtualHost", &[LENGTHS, MESSAGES]),
    ("Queue", &[LENGTHS, MESSAGES]),
    ("Exchange", &[MESSAGES]),
    ("Channel", &[MESSAGES]),
    ("Connection", &[("data_rates", "data rate")]),
    ("AnyNode", &[("node_stats", "resource use")]),
];
