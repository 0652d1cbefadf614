//! The flags that select messages by their content.

use clap::Args;
use clap::builder::NonEmptyStringValueParser as NonEmpty;
use serde_json::{Value, json};

use crate::client::encode_path;
use crate::output::{array_items, value_text};

// An empty value is refused, because an unset shell variable must not select every message.
#[derive(Debug, Args)]
pub(crate) struct Conditions {
    /// Routing key pattern, such as order.*.paid
    #[arg(long, value_name = "PATTERN", value_parser = NonEmpty::new())]
    key: Option<String>,
    /// Only messages with this header; can be repeated
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = NonEmpty::new())]
    header: Vec<String>,
    /// Required property, such as message_id=42
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = NonEmpty::new())]
    #[expect(clippy::doc_markdown, reason = "a help text")]
    property: Vec<String>,
    /// Only bodies that contain this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmpty::new())]
    contains: Option<String>,
    /// Only bodies of at least this size
    #[arg(long, value_name = "BYTES")]
    size_min: Option<u64>,
    /// Only bodies of at most this size
    #[arg(long, value_name = "BYTES")]
    size_max: Option<u64>,
}

impl Conditions {
    /// Returns the conditions as the `filter` object of a request's body.
    pub(crate) fn to_json(&self) -> Value {
        json!({
            "key": self.key,
            "header": self.header,
            "property": self.property,
            "contains": self.contains,
            "size_min": self.size_min,
            "size_max": self.size_max,
        })
    }

    /// Returns the conditions as query parameters, each of which starts with `&`. The result is
    /// empty if there are no conditions.
    pub(crate) fn to_query_string(&self) -> String {
        let conditions = self.to_json();
        let mut parameters = Vec::new();
        for (name, value) in conditions.as_object().into_iter().flatten() {
            // A repeatable flag is an array, and an absent flag is null, which has no items.
            let values = if value.is_array() || value.is_null() {
                array_items(value)
            } else {
                std::slice::from_ref(value)
            };
            for value in values {
                parameters.push(format!("&{name}={}", encode_path(&[&value_text(value)])));
            }
        }
        parameters.concat()
    }
}
