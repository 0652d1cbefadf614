//! The findings of `menzil migrate`. These types are also its JSON output.

use menzil_server::definitions::{Objection, Screened};
use serde::Serialize;
use serde_json::Value;

use super::source::{Source, number_field, text_field};

#[derive(Serialize)]
pub(super) struct Report {
    pub(super) source: Summary,
    /// The findings that prevent the import.
    pub(super) blockers: Vec<Finding>,
    /// The findings about behaviour that differs on Menzil.
    pub(super) differences: Vec<Finding>,
    /// The result of the import, or `None` if nothing was imported.
    pub(super) import: Option<Imported>,
}

#[derive(Serialize)]
pub(super) struct Summary {
    pub(super) product: String,
    pub(super) version: String,
    pub(super) cluster_name: String,
    pub(super) queues: usize,
    pub(super) exchanges: usize,
    pub(super) connections: usize,
}

/// A problem that the migration looks for, with its description and the advice for the user.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Check {
    /// A stable name for scripts.
    pub(super) id: &'static str,
    pub(super) title: &'static str,
    pub(super) fix: &'static str,
}

#[derive(Serialize)]
pub(super) struct Finding {
    #[serde(flatten)]
    pub(super) check: Check,
    pub(super) objects: Vec<Object>,
}

#[derive(Serialize)]
pub(super) struct Object {
    pub(super) kind: &'static str,
    pub(super) vhost: Option<String>,
    pub(super) name: String,
    pub(super) detail: Option<String>,
}

#[derive(Serialize)]
pub(super) struct Imported {
    pub(super) new: u64,
    /// The number of definitions that the target already had.
    pub(super) kept: u64,
    pub(super) skipped: Vec<Object>,
}

impl Report {
    pub(super) fn new(source: &Source) -> Self {
        let field = |name| text_field(&source.overview, name).to_owned();
        Self {
            source: Summary {
                product: field("product_name"),
                version: field("rabbitmq_version"),
                cluster_name: field("cluster_name"),
                queues: source.queues.len(),
                exchanges: source.exchanges.len(),
                connections: source.connections.len(),
            },
            blockers: Vec::new(),
            differences: Vec::new(),
            import: None,
        }
    }

    /// Adds a blocker, unless there are no objects.
    pub(super) fn add_blocker(&mut self, check: Check, objects: impl IntoIterator<Item = Object>) {
        self.blockers.extend(check.finding(objects));
    }

    /// Adds a difference, unless there are no objects.
    pub(super) fn add_difference(
        &mut self,
        check: Check,
        objects: impl IntoIterator<Item = Object>,
    ) {
        self.differences.extend(check.finding(objects));
    }
}

impl Check {
    pub(super) fn finding(self, objects: impl IntoIterator<Item = Object>) -> Option<Finding> {
        let objects: Vec<Object> = objects.into_iter().collect();
        (!objects.is_empty()).then_some(Finding {
            check: self,
            objects,
        })
    }
}

impl Object {
    pub(super) fn named(kind: &'static str, name: &str) -> Self {
        Self {
            kind,
            vhost: None,
            name: name.to_owned(),
            detail: None,
        }
    }

    /// Describes an entry of an API response or of the definitions.
    pub(super) fn from_json(kind: &'static str, object: &Value) -> Self {
        let field = |name| text_field(object, name);
        let name = match kind {
            "binding" => format!("{} -> {}", field("source"), field("destination")),
            "permission" | "topic permission" => field("user").to_owned(),
            _ => field("name").to_owned(),
        };
        Self {
            kind,
            vhost: object
                .get("vhost")
                .and_then(Value::as_str)
                .map(str::to_owned),
            name,
            detail: None,
        }
    }

    /// Describes a definition that the import refuses or ignores. It copies only the names, because
    /// the definitions of users and shovels contain credentials.
    pub(super) fn from_objection(objection: &Objection) -> Self {
        let kind = match (objection.section, text_field(&objection.entry, "component")) {
            ("vhosts", _) => "virtual host",
            ("users", _) => "user",
            ("permissions", _) => "permission",
            ("topic_permissions", _) => "topic permission",
            ("policies", _) => "policy",
            ("ingest_rules", _) => "ingest rule",
            ("exchanges", _) => "exchange",
            ("queues", _) => "queue",
            ("bindings", _) => "binding",
            (_, "operator_policy") => "operator policy",
            _ => "parameter",
        };
        let reason = objection.reason.as_str();
        // Remove a leading AMQP reply code, such as `PRECONDITION_FAILED - `.
        let reason = match reason.split_once(" - ") {
            Some((code, rest)) if !code.contains(char::is_lowercase) => rest,
            Some(_) | None => reason,
        };
        Self::from_json(kind, &objection.entry).with_detail(reason)
    }

    pub(super) fn with_detail(self, detail: impl Into<String>) -> Self {
        Self {
            detail: Some(detail.into()),
            ..self
        }
    }
}

impl Imported {
    pub(super) fn new(result: &Value, screened: &Screened) -> Self {
        Self {
            new: number_field(result, "new").unwrap_or_default(),
            kept: number_field(result, "kept").unwrap_or_default(),
            skipped: screened
                .refused
                .iter()
                .map(Object::from_objection)
                .collect(),
        }
    }
}

/// Formats a count with its noun, such as `1 queue` or `2 queues`.
pub(super) fn format_count(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}
