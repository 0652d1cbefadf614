//! The arguments of a query, and the requests to the collections of a virtual host. A *collection*
//! is a database table in which the broker stores messages as JSON documents.

use std::io::Read;

use clap::Args;
use serde_json::Value;
use serde_json::value::RawValue;

use super::show::Output;
use crate::client::{Client, encode_path};
use crate::error::{Cause, Error, Exit};
use crate::output::{escape_for_terminal, field, join, print_warning};

/// The number of documents that `find` returns without `--limit`. It equals the server's default.
const LIMIT_DEFAULT: u16 = 1000;

/// Valid JSON, as it was written.
pub(super) type Json = Box<RawValue>;

/// The documents that `find` and `export` read.
#[derive(Debug, Args)]
pub(super) struct Selection {
    /// Collection name
    pub(super) collection: String,
    /// MongoDB filter, such as '{"temp": {"$gt": 8}}'
    #[arg(value_parser = parse_json_object)]
    filter: Option<Json>,
    /// Sort order, such as '{"temp": -1}'
    #[arg(long, value_name = "JSON", value_parser = parse_json_object)]
    sort: Option<Json>,
    /// Number of documents to skip
    #[arg(long, value_name = "N")]
    skip: Option<u64>,
    /// Maximum number of documents
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Fields to keep or omit, such as '{"_id": 0}'
    #[arg(long, value_name = "JSON", value_parser = parse_json_object)]
    projection: Option<Json>,
}

impl Selection {
    pub(super) fn request_body(&self) -> String {
        self.request_body_with_limit(self.limit)
    }

    /// Builds the JSON body of the request. It joins text, because parsing the arguments would
    /// reorder the keys of `sort` and round large numbers.
    fn request_body_with_limit(&self, limit: Option<u64>) -> String {
        let members = [
            ("filter", self.filter.as_ref().map(Json::to_string)),
            ("sort", self.sort.as_ref().map(Json::to_string)),
            ("skip", self.skip.map(|skip| skip.to_string())),
            ("limit", limit.map(|limit| limit.to_string())),
            ("projection", self.projection.as_ref().map(Json::to_string)),
        ];
        let member = |(name, value): (&str, Option<String>)| Some(format!("\"{name}\":{}", value?));
        format!("{{{}}}", join(members.into_iter().filter_map(member), ","))
    }

    /// Counts the documents that are currently selected.
    pub(super) fn count(&self, server: &CollectionClient) -> Result<u64, Error> {
        let matching = server.count(&self.collection, self.filter.as_ref())?;
        let after_skip = matching.saturating_sub(self.skip.unwrap_or(0));
        Ok(after_skip.min(self.limit.unwrap_or(u64::MAX)))
    }

    /// Prints the result of `find`, and a note if the default limit leaves out documents.
    pub(super) fn find(&self, server: &CollectionClient, output: &Output) -> Result<(), Error> {
        // Request one extra document, which shows whether the default limit omits any.
        let limit = self.limit.unwrap_or_else(|| u64::from(LIMIT_DEFAULT) + 1);
        let mut documents = server.query(
            &self.collection,
            "find",
            &self.request_body_with_limit(Some(limit)),
        )?;
        let is_truncated = self.limit.is_none() && documents.len() > usize::from(LIMIT_DEFAULT);
        if is_truncated {
            documents.pop();
        }
        output.print_documents(&documents)?;
        if is_truncated {
            print_warning(&format!(
                "menzil: note: more documents match, but the result is limited to \
                 {LIMIT_DEFAULT}; use --limit or export"
            ));
        }
        Ok(())
    }
}

/// A client of the server, with the virtual host whose collections it queries.
pub(super) struct CollectionClient {
    pub(super) client: Client,
    pub(super) vhost: String,
}

impl CollectionClient {
    pub(super) fn collections(&self) -> Result<Value, Error> {
        self.client
            .get(&["collections", &self.vhost])
            .map_err(|error| self.explain_error(error))
    }

    pub(super) fn count(&self, collection: &str, filter: Option<&Json>) -> Result<u64, Error> {
        let body = filter.map_or_else(
            || "{}".to_owned(),
            |filter| format!(r#"{{"filter":{filter}}}"#),
        );
        let response = self.query_text(collection, "count", &body)?;
        let response = serde_json::from_str(&response).unwrap_or_default();
        field(&response, "count")
            .as_u64()
            .ok_or_else(unexpected_response)
    }

    /// The documents of a `find` or an `aggregate`.
    pub(super) fn query(
        &self,
        collection: &str,
        operation: &str,
        body: &str,
    ) -> Result<Vec<Json>, Error> {
        serde_json::from_str(&self.query_text(collection, operation, body)?)
            .map_err(|_| unexpected_response())
    }

    /// The response to a query, as it arrives.
    pub(super) fn stream_query(
        &self,
        collection: &str,
        operation: &str,
        body: &str,
    ) -> Result<impl Read + use<>, Error> {
        let route = encode_path(&["collections", &self.vhost, collection, operation]);
        let request = self.client.request("POST", &route);
        self.client
            .send_streaming(request, body.as_bytes())
            .map_err(|error| self.explain_error(error))
    }

    /// Explains the 404s that do not say what is missing.
    pub(super) fn explain_error(&self, error: Error) -> Error {
        self.explain_missing(error, "collections")
    }

    /// Replaces an unexplained 404 with its cause: either the virtual host does not exist, or the
    /// server is too old to have `feature`. Other errors are returned unchanged.
    pub(super) fn explain_missing(&self, error: Error, feature: &str) -> Error {
        if error.cause != Cause::UnexplainedNotFound {
            return error;
        }
        // Every virtual host has the exchange `amq.direct`, so this tests whether the virtual host
        // exists.
        let builtin = self.client.get(&["exchanges", &self.vhost, "amq.direct"]);
        Exit::Data.with_message(if builtin.is_ok() {
            format!("this server has no {feature}; upgrade it")
        } else {
            format!(
                "there is no virtual host '{}'",
                escape_for_terminal(&self.vhost)
            )
        })
    }

    fn query_text(&self, collection: &str, operation: &str, body: &str) -> Result<String, Error> {
        read_all(self.stream_query(collection, operation, body)?)
    }
}

/// The whole body of a streamed result.
pub(super) fn read_all(mut body: impl Read) -> Result<String, Error> {
    let mut bytes = Vec::new();
    let read = body.read_to_end(&mut bytes);
    let text = String::from_utf8_lossy(&bytes);
    match read {
        Ok(_) => Ok(text.into_owned()),
        Err(error) => {
            let reason = text
                .lines()
                .next_back()
                .and_then(failure_reason)
                .unwrap_or_else(|| error.to_string());
            Err(Exit::Unavailable.with_message(format!("the result is incomplete: {reason}")))
        }
    }
}

/// Returns the reason in a line of the form `error: REASON`. The server ends a response with such a
/// line if the query fails after the HTTP status was sent.
pub(super) fn failure_reason(line: &str) -> Option<String> {
    Some(escape_for_terminal(
        line.strip_prefix("error: ")?.trim_end(),
    ))
}

pub(super) fn unexpected_response() -> Error {
    Exit::Unavailable.with_message("the response is not the result of a query")
}

pub(super) fn parse_json_object(text: &str) -> Result<Json, String> {
    parse_json_starting_with(text, '{', r#"object, such as '{"temp": 1}'"#)
}

pub(super) fn parse_json_array(text: &str) -> Result<Json, String> {
    parse_json_starting_with(text, '[', r#"array, such as '[{"$limit": 1}]'"#)
}

fn parse_json_starting_with(text: &str, start: char, kind: &str) -> Result<Json, String> {
    match serde_json::from_str::<Json>(text) {
        Ok(json) if json.get().starts_with(start) => Ok(json),
        Ok(_) => Err(format!("expected a JSON {kind}")),
        Err(error) => Err(format!("expected a JSON {kind}: {error}")),
    }
}
