//! `/api/audit`: searching the audit trail.

use std::borrow::Cow;
use std::cmp::Reverse;

use menzil_base::log::format_timestamp;
use menzil_node::metadata::catalog::audit::{Category, Record};
use menzil_parse::time;

use crate::http::prelude::*;
use crate::http::response::list::ListItem;

/// The record of one change, purge or deletion.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct AuditRecord {
    /// The unique ID of the record, which is the same on every node.
    id: u64,
    /// When the action happened, in UTC.
    time: String,
    /// `access`, `configuration`, `operation` or `client`. Each category has its own limit on
    /// records.
    category: &'static str,
    /// For example `user.created` or `queue.purged`.
    action: String,
    vhost: Option<String>,
    /// The name of the user, queue or other object. Empty for an action on many objects.
    object: String,
    /// Who performed the action.
    user: String,
    /// `http`, `local-socket`, `restore`, `definitions` for the import at startup, or the client's
    /// protocol.
    protocol: String,
    /// The client's IP address and port.
    address: Option<String>,
    /// Depends on the action: for example permission patterns, or the number of messages.
    #[cfg_attr(test, schema(value_type = Object))]
    details: Value,
}

struct Item<'a> {
    id: u64,
    record: &'a Record,
}

impl ListItem for Item<'_> {
    const SEARCH_FIELDS: &'static [&'static str] =
        &["action", "user", "vhost", "protocol", "address", "details"];

    fn name(&self) -> Cow<'_, str> {
        Cow::from(&self.record.object)
    }

    fn json(&self) -> Value {
        let Self { id, record } = *self;
        json!(AuditRecord {
            id,
            time: format_timestamp(record.time_ms),
            category: record.category().name(),
            action: record.action.clone(),
            vhost: record.vhost.clone(),
            object: record.object.clone(),
            user: record.user.clone(),
            protocol: record.protocol.clone(),
            address: record.address.map(|address| address.to_string()),
            details: Value::Object(record.details.clone()),
        })
    }

    fn field(&self, path: &str) -> Option<Value> {
        let record = self.record;
        Some(match path {
            "time" => json!(record.time_ms),
            "action" => json!(record.action),
            "object" => json!(record.object),
            "user" => json!(record.user),
            "vhost" => json!(record.vhost),
            "protocol" => json!(record.protocol),
            "address" => json!(record.address),
            "details" => json!(record.details).to_string().into(),
            _ => return None,
        })
    }
}

/// Lists the audit trail, newest first.
///
/// `search` also matches the action, user, virtual host, protocol, address and details.
#[cfg_attr(test, utoipa::path(get, path = "/api/audit", tag = "users", params(
    ("user" = Option<String>, Query, description = "Only the actions of this user"),
    ("action" = Option<String>, Query, description = "An action such as `queue.purged`, or its first words, such as `queue`"),
    ("object" = Option<String>, Query, description = "Only the actions on the object with this name"),
    ("vhost" = Option<String>, Query, description = "Only the actions in this virtual host"),
    ("since" = Option<String>, Query, description = "The earliest time: ISO 8601 (UTC by default), seconds or milliseconds since 1970, or an age such as `30m`, `12h` or `7d`"),
    ("until" = Option<String>, Query, description = "Only the actions before this time; as `since`"),
),
    responses((status = 200, body = Listing<AuditRecord>))))]
pub(crate) async fn list(State(node): State<Arc<Node>>, query: Query) -> Reply {
    let since = parse_time_parameter(&query, "since")?.unwrap_or(0);
    let time_range = since..parse_time_parameter(&query, "until")?.unwrap_or(u64::MAX);
    // A record is first written to its virtual host, and is later moved to the audit trail in the
    // catalog, which is the node's metadata store. Move the pending records before the search.
    menzil_node::audit::collector::collect(&node).await;
    run_blocking(move || {
        let catalog = node.catalog.read();
        let mut found: Vec<_> = catalog
            .audit
            .records()
            .filter(|(_, record)| {
                time_range.contains(&record.time_ms) && matches_filters(&query, record)
            })
            .map(|(id, record)| Item { id, record })
            .collect();
        found.sort_unstable_by_key(|item| Reverse((item.record.time_ms, item.id)));
        query.list_response(found)
    })
    .await
}

fn matches_filters(query: &Query, record: &Record) -> bool {
    let option_matches =
        |name, value: Option<&str>| query.text(name).is_none_or(|wanted| Some(wanted) == value);
    let action_matches = |wanted: &str| {
        let rest = record.action.strip_prefix(wanted);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };
    option_matches("user", Some(record.user.as_str()))
        && option_matches("object", Some(record.object.as_str()))
        && option_matches("vhost", record.vhost.as_deref())
        && query.text("action").is_none_or(action_matches)
}

/// Returns a time parameter, in milliseconds since 1970.
fn parse_time_parameter(query: &Query, name: &str) -> Result<Option<u64>, ApiError> {
    let Some(text) = query.text(name) else {
        return Ok(None);
    };
    let time_ms = time::parse(text, &time::Options::now()).map_err(|_| {
        ApiError::bad_request(format_args!(
            "{name}: expected a time such as 2026-05-01T14:30:00Z, or an age such as 30m, 12h or 7d"
        ))
    })?;
    Ok(Some(u64::try_from(time_ms).unwrap_or(0)))
}

/// The size and completeness of the audit trail.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct AuditStatus {
    /// False if `audit_records_max` is 0, or the cluster's feature level is below 2.
    enabled: bool,
    /// The maximum number of records for one user in one virtual host and category. A whole
    /// category holds three times as many.
    records_max: u64,
    categories: Vec<AuditCategory>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct AuditCategory {
    name: &'static str,
    records: u64,
    /// Records that were removed to make room for newer ones.
    evicted: u64,
    /// The time of the newest evicted record.
    evicted_through: Option<String>,
}

/// Shows how many audit records each category has, and how many it has evicted.
#[cfg_attr(test, utoipa::path(get, path = "/api/audit/status", tag = "users",
    responses((status = 200, body = AuditStatus))))]
pub(crate) async fn status(State(node): State<Arc<Node>>) -> Reply {
    menzil_node::audit::collector::collect(&node).await;
    let catalog = node.catalog.read();
    let categories = Category::ALL.map(|category| {
        let counts = catalog.audit.counts(category);
        AuditCategory {
            name: category.name(),
            records: counts.records,
            evicted: counts.evicted,
            evicted_through: (counts.evicted > 0)
                .then(|| format_timestamp(counts.evicted_through_ms)),
        }
    });
    ok(&AuditStatus {
        enabled: node.is_auditing(),
        records_max: node.settings.audit_records_max,
        categories: categories.into(),
    })
}
