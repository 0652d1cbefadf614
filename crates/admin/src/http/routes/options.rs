//! Refuses the dry runs and selections that a route would ignore.
//!
//! A selection is an option that narrows a request, such as `count`. If a deletion ignored a
//! selection or `dry_run`, it would remove more than the client intended. Each route therefore has
//! a row in the route table, whose `Action` lists the fields that its handler supports. The
//! action's `RepeatableFields` says which description of the object a client may repeat in the
//! body.
//!
//! Invariant: an option that narrows a request reaches the handler only in the spelling and the
//! place that its row lists. Other unknown options are harmless, and tools send many.

use std::collections::BTreeMap;

use memchr::memmem;
use percent_encoding::percent_decode_str;
use serde_json::value::RawValue;

use super::effect::{Action, Effect, RepeatableFields};
use super::fields::{AuditUsage, Source};
use crate::http::prelude::*;
use crate::http::request::body::JSON_BYTES_MAX;

/// The options of a request that has passed the check.
#[derive(Clone)]
pub(crate) struct Options {
    /// The path's parameters, in order.
    pub(crate) path: Vec<(&'static str, String)>,
    pub(crate) query: Query,
    /// The fields of the body that the row lists.
    pub(crate) body: BTreeMap<&'static str, Value>,
}

impl Options {
    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        let (_, value) = self.path.iter().find(|(parameter, _)| *parameter == name)?;
        Some(value)
    }

    pub(super) fn is_dry_run(&self, action: &Action) -> bool {
        action
            .fields
            .iter()
            .any(|field| match (field.usage, field.source) {
                (AuditUsage::DryRun, Source::Query) => self.query.flag(field.name),
                (AuditUsage::DryRun, Source::Body) => {
                    self.body.get(field.name) == Some(&Value::Bool(true))
                }
                _ => false,
            })
    }
}

/// The check of one request.
pub(super) struct OptionCheck {
    /// The path of the route's row.
    pub(super) route: &'static str,
    pub(super) effect: &'static Effect,
    pub(super) action: &'static Action,
    pub(super) options: Options,
}

impl OptionCheck {
    /// Checks every option in the query and the body, and returns the options of the request.
    pub(super) fn run(mut self, body: &[u8]) -> Result<Options, ApiError> {
        for (name, value) in self.options.query.pairs() {
            self.check_option(Source::Query, name, value)?;
        }
        let body = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
        match serde_json::from_slice(body) {
            Ok(fields) => self.check_json(&fields)?,
            Err(error) => self.check_non_json_body(body, &error)?,
        }
        Ok(self.options)
    }

    fn check_json(&mut self, body: &BTreeMap<String, &RawValue>) -> Result<(), ApiError> {
        // The route `/api/control` takes different fields for each of its commands.
        super::control::check(&self.options, body)?;
        for (name, value) in body {
            let json = value.get();
            if json == "null" || self.only_describes_object(body, name) {
                continue;
            }
            // A string is compared without its quotes, and any other value as its JSON text.
            let is_known = OptionKind::from_name(name).is_some();
            let unquoted: Option<String> = if is_known {
                serde_json::from_str(json).ok()
            } else {
                None
            };
            self.check_option(Source::Body, name, unquoted.as_deref().unwrap_or(json))?;
        }
        self.save_body_fields(body);
        Ok(())
    }

    /// Returns whether the field `name` describes the request's object instead of selecting
    /// objects. A client may delete an object by sending what a `GET` returned for it.
    fn only_describes_object(&self, body: &BTreeMap<String, &RawValue>, name: &str) -> bool {
        match self.action.repeatable_fields {
            RepeatableFields::IngestRule if INGEST_SOURCE_FIELDS.contains(&name) => true,
            RepeatableFields::Object | RepeatableFields::IngestRule => {
                let body_describes_object = body.contains_key("name");
                let is_attribute = matches!(
                    OptionKind::from_name(name),
                    Some(OptionKind::Attribute) | None
                );
                let is_in_path = self.options.parameter(name).is_some();
                body_describes_object && is_attribute && !is_in_path
            }
            RepeatableFields::Path | RepeatableFields::VhostName | RepeatableFields::Binding => {
                false
            }
        }
    }

    /// Saves the values that the audit record and the test for a dry run need.
    fn save_body_fields(&mut self, body: &BTreeMap<String, &RawValue>) {
        for field in self.action.fields {
            let is_needed = field.source == Source::Body && field.usage != AuditUsage::Unrecorded;
            if is_needed
                && let Some(value) = body.get(field.name)
                && let Ok(value) = serde_json::from_str(value.get())
            {
                self.options.body.insert(field.name, value);
            }
        }
    }

    /// Checks a body that is a form or malformed JSON. A handler that needs no body would not
    /// notice a selection in it, so the body is searched for the names of known options.
    fn check_non_json_body(&self, body: &[u8], error: &serde_json::Error) -> Result<(), ApiError> {
        // A route that allows a larger body than usual takes uploads, whose content may have any
        // word. Only the names of the form's parts are checked there.
        let is_upload = self.action.body_bytes_max > JSON_BYTES_MAX;
        let found = if is_upload {
            part_names(body).find(|name| OptionKind::from_name(name).is_some())
        } else {
            words(body).find(|word| OptionKind::from_name(word).is_some())
        };
        match found {
            Some(name) if is_upload => Err(self.refusal(name)),
            Some(name) => Err(ApiError::bad_request(format_args!(
                "not_json: the body must be a JSON object, so `{name}` was not read: {error}"
            ))),
            None if self.destroys_without_body() && is_nonempty_array(body) => {
                Err(self.refusal("body"))
            }
            None => Ok(()),
        }
    }

    fn check_option(&self, source: Source, name: &str, value: &str) -> Result<(), ApiError> {
        let is_supported = self
            .action
            .fields
            .iter()
            .any(|field| field.source == source && field.name == name);
        if is_supported || self.is_harmless(source, name, value) {
            return Ok(());
        }
        Err(self.refusal(name))
    }

    /// Returns whether the handler can ignore the option without doing more than the client
    /// intended.
    fn is_harmless(&self, source: Source, name: &str, value: &str) -> bool {
        let destroys = matches!(self.effect, Effect::Destroys(_));
        match OptionKind::from_name(name) {
            None if self.selects_by_content(name) => match source {
                Source::Query => !destroys,
                Source::Body | Source::Response => !self.destroys_without_body(),
            },
            None => true,
            Some(OptionKind::Switch) => value.eq_ignore_ascii_case("false"),
            Some(OptionKind::Page) => !destroys,
            Some(OptionKind::Condition) => !destroys && value.is_empty(),
            // In the body of a request that destroys nothing, attributes describe the object, as a
            // `GET` returned it.
            Some(OptionKind::Attribute) => {
                let selects_nothing = !destroys && (source == Source::Body || value.is_empty());
                selects_nothing || self.repeats_path(name, value)
            }
        }
    }

    /// Returns whether the option only repeats a path parameter. RabbitMQ's tools send such
    /// options, sometimes under other names.
    fn repeats_path(&self, name: &str, value: &str) -> bool {
        let is_same = |text: &str| {
            text == value
                || text == percent_decode_str(value).decode_utf8_lossy()
                || (text == "amq.default" && value.is_empty())
        };
        let names_vhost =
            name == "name" && self.action.repeatable_fields == RepeatableFields::VhostName;
        let name = if names_vhost { "vhost" } else { name };
        if let Some(text) = self.options.parameter(name) {
            return is_same(text);
        }
        self.aliased_parameter(name)
            .and_then(|parameter| self.options.parameter(parameter))
            .is_some_and(is_same)
    }

    /// Returns the path's parameter for which this option is another name.
    fn aliased_parameter(&self, option: &str) -> Option<&'static str> {
        // The route has the form `/api/RESOURCE/…`.
        let resource = self.route.split('/').nth(2)?;
        Some(match (resource, normalized(option).as_str()) {
            ("queues", "queue" | "stream")
            | ("exchanges", "exchange")
            | ("connections", "connection") => "name",
            ("users" | "permissions" | "topic-permissions", "name") => "user",
            ("bindings", "exchange") => "source",
            ("bindings", "queue") if self.options.parameter("kind") == Some("q") => "destination",
            ("mqtt", "clientid" | "name") => "client_id",
            ("nodes" | "reset", "name") => "node",
            _ => return None,
        })
    }

    /// Returns whether the option selects messages by their routing key, headers or properties. In
    /// the deletion of a binding, the same names only describe the binding.
    fn selects_by_content(&self, name: &str) -> bool {
        ["routingkey", "headers", "properties"].contains(&normalized(name).as_str())
            && self.action.repeatable_fields != RepeatableFields::Binding
    }

    /// Returns whether the route destroys data and reads no field from the body.
    fn destroys_without_body(&self) -> bool {
        let mut fields = self.action.fields.iter();
        matches!(self.effect, Effect::Destroys(_))
            && fields.all(|field| field.source != Source::Body)
    }

    /// Returns the error for an option that would be ignored, with its correct spelling and place
    /// if the route has such an option.
    fn refusal(&self, name: &str) -> ApiError {
        let intended = self
            .action
            .fields
            .iter()
            .find(|field| normalized(field.name) == normalized(name));
        let advice = match intended.map(|field| (field.source, field.name)) {
            Some((Source::Query, intended)) => format!("give it as `{intended}` in the URL"),
            Some((Source::Body, intended)) => {
                format!("give it as `{intended}` in the body, not in the URL")
            }
            Some((Source::Response, _)) | None => self.describe_supported_options(),
        };
        ApiError::bad_request(format_args!(
            "{name}: this route would ignore the option, so nothing was done; {advice}"
        ))
    }

    /// Describes the dry run and the selections that the route does take.
    fn describe_supported_options(&self) -> String {
        let names: Vec<_> = self
            .action
            .fields
            .iter()
            .filter(|field| {
                field.source != Source::Response && OptionKind::from_name(field.name).is_some()
            })
            .map(|field| format!("`{}`", field.name))
            .collect();
        if names.is_empty() {
            return "it has no dry run and no selection".to_owned();
        }
        format!("it takes {}", names.join(", "))
    }
}

/// How an option narrows a request on the routes that take it.
enum OptionKind {
    /// A dry run or a precondition, which has no effect if its value is false.
    Switch,
    /// Selects or limits messages, documents or other items.
    Condition,
    /// Selects the objects that have this name or state.
    Attribute,
    /// Selects one page of a list.
    Page,
}

impl OptionKind {
    fn from_name(name: &str) -> Option<Self> {
        Some(match normalized(name).as_str() {
            "dryrun" | "preview" | "ifempty" | "ifunused" => Self::Switch,
            "after" | "awayseconds" | "before" | "cause" | "connected" | "contains" | "count"
            | "field" | "filter" | "filters" | "from" | "header" | "ids" | "ifmessagesatmost"
            | "key" | "lastid" | "limit" | "offset" | "pipeline" | "prefix" | "property"
            | "query" | "search" | "silent" | "since" | "sizemax" | "sizemin" | "skip" | "time"
            | "to" | "topic" | "tovhost" | "until" => Self::Condition,
            "action" | "channel" | "clientid" | "connection" | "exchange" | "id" | "kind"
            | "name" | "node" | "object" | "pattern" | "queue" | "state" | "stream" | "streams"
            | "user" | "users" | "vhost" | "vhosts" => Self::Attribute,
            "page" | "pagesize" => Self::Page,
            _ => return None,
        })
    }
}

/// Makes `dry_run`, `dry-run` and `dryRun` equal, and `filter`, `filter[key]` and `filter.key`.
fn normalized(name: &str) -> String {
    name.chars()
        .take_while(|character| !['[', '.'].contains(character))
        .filter(char::is_ascii_alphanumeric)
        .map(|character| character.to_ascii_lowercase())
        .collect()
}

/// Returns whether the body is a JSON array with items. PHP encodes an empty object as `[]`.
fn is_nonempty_array(body: &[u8]) -> bool {
    serde_json::from_slice::<Vec<&RawValue>>(body).is_ok_and(|items| !items.is_empty())
}

fn words(body: &[u8]) -> impl Iterator<Item = &str> {
    body.split(|byte| !byte.is_ascii_alphanumeric() && !b"-_".contains(byte))
        .filter_map(|word| str::from_utf8(word).ok())
}

/// Returns the names of the parts of a form (RFC 7578).
fn part_names(body: &[u8]) -> impl Iterator<Item = &str> {
    const START: &[u8] = b"form-data; name=\"";
    memmem::find_iter(body, START)
        .filter_map(move |offset| words(body.get(offset + START.len()..)?).next())
}

/// The fields of an ingest rule that say which messages it stores. They do not narrow a request.
const INGEST_SOURCE_FIELDS: [&str; 3] = ["topic", "exchange", "routing_key"];
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
