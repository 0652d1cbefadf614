//! Tests single documents and topics against the filters of queries.

use std::time::Instant;

use super::budget::QueryDeadline;
use super::filter::Filter;
use super::json::{Document, NeededFields};
use super::syntax;
use super::topic::TopicFilter;
use super::value::Value;
use crate::Error;

/// A MongoDB filter.
pub(crate) struct DocumentMatcher {
    filter: Filter,
    needed_fields: NeededFields,
}

/// An MQTT topic filter.
pub(crate) struct TopicMatcher(TopicFilter);

impl DocumentMatcher {
    /// Parses a filter, which must be one JSON value.
    pub(crate) fn parse(json: &str) -> Result<Self, Error> {
        let body = syntax::parse_body(&format!(r#"{{"filter":{json}}}"#), &["filter"])?;
        let filter = Filter::parse("filter", body.get("filter").unwrap_or(&Value::Null))?;
        let mut needed_fields = NeededFields::default();
        filter.add_needed_fields(&mut needed_fields);
        Ok(Self {
            filter,
            needed_fields,
        })
    }

    pub(crate) fn matches(&self, json: &str, deadline: Option<Instant>) -> Result<bool, Error> {
        let document = Document::Text(json.into()).into_value(&self.needed_fields)?;
        self.filter
            .matches(&document, &QueryDeadline::new(deadline))
    }
}

impl TopicMatcher {
    pub(crate) fn parse(filter: &str) -> Option<Self> {
        TopicFilter::parse(&Value::Text(filter.to_owned()))
            .ok()
            .map(Self)
    }

    pub(crate) fn matches(&self, topic: &str) -> bool {
        self.0.matches(topic)
    }
}
