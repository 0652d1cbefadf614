//! `/api/links`: links of all kinds in one list, and one link with its history.
//!
//! A link is a shovel, a federation link or an MQTT bridge. The list also has a row for each
//! federation upstream and upstream set, whose members are the links that use it. The lag of a link
//! is the number of messages that it has yet to forward.

use std::cmp::Reverse;

use menzil_base::log::format_timestamp;
use menzil_links::{Kind, Link, Status};
use menzil_model::Name;
use menzil_node::metadata::catalog::Catalog;
use menzil_node::metadata::catalog::link::{UPSTREAM, UPSTREAM_SET, is_paused};

use super::edit::parameter_for_link;
use super::passwords::mask;
use crate::history::{History, Key, ObjectMetrics, slope};
use crate::http::prelude::*;
use crate::http::request::change::not_found_with_reason;
use crate::http::request::read_request::{ReadRequest, text};
use crate::links::{LinkEnd, LinkState, LinkSummary, LinkType};

const SAMPLES_MAX: u64 = 500;
/// The maximum number of links, and of state changes, in the details of an upstream or set.
const MEMBERS_MAX: usize = 100;
const AGE_SECONDS_DEFAULT: u64 = 60;
const STEP_SECONDS_DEFAULT: u64 = 5;

/// A link, or an upstream or set with the totals of its links.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct LinkRow {
    #[serde(flatten)]
    summary: LinkSummary,
    /// Whether the settings define it, so that the API cannot change or delete it.
    from_settings: bool,
    /// The upstreams of a set.
    upstreams: Vec<String>,
    /// Whether this link, upstream or set is itself paused.
    paused: bool,
    /// When the state began.
    since: Option<String>,
    /// Why the link has failed or is blocked now.
    error: Option<String>,
    /// The most recent error. It is still reported after the link has recovered.
    last_error: Option<String>,
    last_error_at: Option<String>,
    /// Messages that the destination has confirmed since the link was loaded.
    forwarded: u64,
    dropped: u64,
    /// Messages per second.
    rate: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct LinkDetails {
    #[serde(flatten)]
    link: LinkRow,
    /// Changes of state and errors since the link was loaded on this node, the newest first.
    history: Vec<LinkChange>,
    /// Samples of the rate and the lag, the oldest first.
    samples: Vec<LinkSample>,
    /// For an upstream or set, at most 100 of its links, beginning with those in the worst state.
    links: Vec<LinkRow>,
    /// The parameter's value, with `***` for passwords. Null unless the caller may change it.
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    definition: Option<Value>,
    /// The user who set the definition. Null if `definition` is null or no creator is recorded.
    created_by: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct LinkChange {
    /// The name of the link.
    name: String,
    state: LinkState,
    error: Option<String>,
    at: String,
    /// How often the error has occurred in this state, and when it last did.
    count: u64,
    last_at: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct LinkSample {
    /// Milliseconds since 1970.
    timestamp: u64,
    /// Forwarded messages per second since the previous sample.
    rate: f64,
    /// The messages that were waiting to be forwarded, or null if that was unknown.
    lag: Option<u64>,
}

/// A link with a snapshot of its status.
type LinkSnapshot = (Arc<Link>, Status);

impl LinkRow {
    fn from_link(member: &LinkSnapshot) -> Self {
        let (link, status) = member;
        Self {
            from_settings: matches!(link.key.kind, Kind::StaticShovel | Kind::Bridge),
            ..Self::new(LinkSummary::new(link, status), &[member])
        }
    }

    /// Sums up the links in `members`, which must have the link in the worst state first.
    fn new(summary: LinkSummary, members: &[&LinkSnapshot]) -> Self {
        let statuses = || members.iter().map(|(_, status)| status);
        let (last_error, error_ms) = statuses()
            .filter_map(|status| status.last_error.clone())
            .max_by_key(|(_, at_ms)| *at_ms)
            .unzip();
        let worst = statuses().next();
        Self {
            from_settings: false,
            upstreams: Vec::new(),
            paused: summary.state == LinkState::Paused,
            since: worst.map(|status| format_timestamp(status.since_ms)),
            error: worst.and_then(|status| match summary.state {
                LinkState::Failed => status.last_error.clone().map(|(reason, _)| reason),
                LinkState::Blocked => status.blocked_reason.clone(),
                LinkState::Starting
                | LinkState::Paused
                | LinkState::Running
                | LinkState::Unused => None,
            }),
            last_error,
            last_error_at: error_ms.map(format_timestamp),
            forwarded: statuses().map(|status| status.forwarded).sum(),
            dropped: statuses().map(|status| status.dropped).sum(),
            rate: statuses().map(|status| status.rate).sum(),
            summary,
        }
    }
}

/// Returns the links of a virtual host, beginning with those in the worst state.
fn snapshot_links(links: &[Arc<Link>], vhost: &Name) -> Vec<LinkSnapshot> {
    let mut members: Vec<_> = links
        .iter()
        .filter(|link| link.key.vhost == *vhost)
        .map(|link| (Arc::clone(link), link.status()))
        .collect();
    members.sort_by_cached_key(|(link, status)| LinkSummary::new(link, status).state);
    members
}

/// Returns each row of a virtual host, with the links that it sums up. Upstreams and sets are
/// parameters, which only policymakers see.
fn rows<'m>(
    request: &ReadRequest,
    vhost: &Name,
    members: &'m [LinkSnapshot],
) -> Vec<(LinkRow, Vec<&'m LinkSnapshot>)> {
    let links = members
        .iter()
        .map(|member| (LinkRow::from_link(member), vec![member]));
    let mut rows: Vec<_> = links.collect();
    if may_define_links(&request.caller, vhost) {
        let catalog = request.node.catalog.read();
        let parameters = catalog.parameters.iter_prefix(vhost.as_bytes());
        rows.extend(
            parameters.filter_map(|(key, value)| upstream_row(&catalog, key, value, members)),
        );
    }
    rows.sort_by(|(a, _), (b, _)| {
        (&a.summary.name, &a.summary.id).cmp(&(&b.summary.name, &b.summary.id))
    });
    rows
}

fn may_define_links(caller: &Caller, vhost: &Name) -> bool {
    caller.require_policymaker().is_ok() && caller.can_access_vhost(vhost)
}

/// Returns the row of an upstream or set with its links, or `None` for any other parameter.
fn upstream_row<'m>(
    catalog: &Catalog,
    key: &[Name; 3],
    value: &Value,
    members: &'m [LinkSnapshot],
) -> Option<(LinkRow, Vec<&'m LinkSnapshot>)> {
    let [vhost, component, name] = key;
    let component = text(component);
    let name = text(name);
    let (kind, upstreams) = match component.as_str() {
        UPSTREAM => (LinkType::Upstream, vec![name.clone()]),
        UPSTREAM_SET => (LinkType::UpstreamSet, upstreams_of_set(value)),
        _ => return None,
    };

    let is_member = |link: &Link| {
        let upstream = link.key.upstream.as_bytes();
        !upstream.is_empty() && upstreams.iter().any(|name| name.as_bytes() == upstream)
    };
    let row_members: Vec<_> = members.iter().filter(|(link, _)| is_member(link)).collect();
    let paused = is_paused(&component, catalog.links.get(key.each_ref()));
    let summary = LinkSummary {
        id: format!("{component}:{name}"),
        vhost: text(vhost),
        kind,
        name,
        upstream: None,
        state: match row_members.first() {
            _ if paused => LinkState::Paused,
            Some((link, status)) => LinkSummary::new(link, status).state,
            None => LinkState::Unused,
        },
        lag: row_members.iter().map(|(_, status)| status.lag()).sum(),
        source: LinkEnd {
            uri: menzil_links::upstream_uri(value).unwrap_or_default(),
            ..LinkEnd::default()
        },
        destination: LinkEnd::default(),
    };
    let mut row = LinkRow::new(summary, &row_members);
    row.paused = paused;
    if kind == LinkType::UpstreamSet {
        row.upstreams = upstreams;
    }
    Some((row, row_members))
}

fn upstreams_of_set(definition: &Value) -> Vec<String> {
    let Some(entries) = definition.as_array() else {
        return Vec::new();
    };
    entries
        .iter()
        .filter_map(|entry| entry.get("upstream")?.as_str())
        .map(str::to_owned)
        .collect()
}

/// Lists shovels, federation links and MQTT bridges, and for a policymaker upstreams and sets.
#[cfg_attr(test, utoipa::path(get, path = "/api/links", tag = "links", responses((status = 200, body = Listing<LinkRow>))))]
pub(crate) async fn list(State(admin): State<Admin>, request: ReadRequest) -> Reply {
    // Apply recent changes of the definitions first, so that a new link is listed.
    admin.links.refresh().await;
    request
        .respond_with(move |request, _| {
            let links = admin.links.list();
            let mut listed = Vec::new();
            for shard in &request.shards {
                let members = snapshot_links(&links, &shard.name);
                let rows = rows(request, &shard.name, &members);
                listed.extend(rows.iter().map(|(row, _)| json!(row)));
            }
            request.query.list_response(listed)
        })
        .await
}

/// Lists the links, upstreams and sets of a virtual host.
#[cfg_attr(test, utoipa::path(get, path = "/api/links/{vhost}", tag = "links", responses((status = 200, body = Listing<LinkRow>))))]
pub(crate) async fn list_of_vhost(admin: State<Admin>, request: ReadRequest) -> Reply {
    list(admin, request).await
}

/// Returns a link, upstream or set with its history.
#[cfg_attr(test, utoipa::path(get, path = "/api/links/{vhost}/{id}", tag = "links", params(
    ("age" = Option<u64>, Query, description = "Seconds of `samples`; 60 by default"),
    ("step" = Option<u64>, Query, description = "Seconds between samples; 5 by default"),
), responses((status = 200, description = "OK", body = LinkDetails))))]
pub(crate) async fn show(
    State(admin): State<Admin>,
    Path((_, id)): Path<(String, String)>,
    request: ReadRequest,
) -> Reply {
    admin.links.refresh().await;
    request
        .respond_with(move |request, _| {
            let vhost = &request.shard()?.name;
            let members = snapshot_links(&admin.links.list(), vhost);
            let (row, row_members) = rows(request, vhost, &members)
                .into_iter()
                .find(|(row, _)| row.summary.id == id)
                .ok_or_else(|| {
                    not_found_with_reason(&format!(
                        "there is no link {id:?}; /api/links lists their ids"
                    ))
                })?;
            ok(&details(request, vhost, row, &row_members)?)
        })
        .await
}

fn details(
    request: &ReadRequest,
    vhost: &Name,
    link: LinkRow,
    members: &[&LinkSnapshot],
) -> Result<LinkDetails, ApiError> {
    let catalog = request.node.catalog.read();
    let key = match parameter_for_link(&link.summary.id) {
        Some((component, name)) if may_define_links(&request.caller, vhost) => {
            Some([vhost.as_bytes(), component.as_bytes(), name.as_bytes()])
        }
        _ => None,
    };
    let mut definition = key.and_then(|key| catalog.parameters.get(key)).cloned();
    if let Some(definition) = &mut definition {
        mask(definition);
    }
    let created_by = key.and_then(|key| catalog.creator(key)).map(str::to_owned);
    let is_group = matches!(
        link.summary.kind,
        LinkType::Upstream | LinkType::UpstreamSet
    );
    let listed_count = if is_group { MEMBERS_MAX } else { 0 };
    let listed = members.iter().take(listed_count);
    Ok(LinkDetails {
        history: recent_state_changes(members),
        samples: samples(&request.history, &request.query, members)?,
        links: listed.map(|member| LinkRow::from_link(member)).collect(),
        definition,
        created_by,
        link,
    })
}

fn recent_state_changes(members: &[&LinkSnapshot]) -> Vec<LinkChange> {
    let mut changes = Vec::new();
    for (link, _) in members {
        changes.extend(link.changes().into_iter().map(|change| (link, change)));
    }
    changes.sort_by_key(|(_, change)| Reverse(change.first_ms));
    let newest = changes.into_iter().take(MEMBERS_MAX);
    let shown = newest.map(|(link, change)| LinkChange {
        name: text(&link.key.name),
        state: change.state.into(),
        error: change.error,
        at: format_timestamp(change.first_ms),
        count: change.count,
        last_at: format_timestamp(change.last_ms),
    });
    shown.collect()
}

/// Returns the combined rate and lag of the members over the period that the query asks for.
fn samples(
    history: &History,
    query: &Query,
    members: &[&LinkSnapshot],
) -> Result<Vec<LinkSample>, ApiError> {
    let age_seconds = query.number("age")?.unwrap_or(AGE_SECONDS_DEFAULT);
    let step_seconds = query.number("step")?.unwrap_or(STEP_SECONDS_DEFAULT);
    if step_seconds == 0 || age_seconds / step_seconds > SAMPLES_MAX {
        return Err(ApiError::bad_request(format_args!(
            "step must be at least 1, and age at most {SAMPLES_MAX} times step"
        )));
    }

    let keys: Vec<_> = members
        .iter()
        .map(|(link, _)| Key::Link(link.key.stable_hash()))
        .collect();
    let [forwarded, lags, known_lag_counts] = [
        ObjectMetrics::MESSAGES_IN,
        ObjectMetrics::LAG,
        ObjectMetrics::LAG_KNOWN,
    ]
    .map(|metric| history.samples(&keys, metric, age_seconds, step_seconds));
    // The history has the newest sample first. Each rate needs a sample and its predecessor.
    let mut samples = Vec::new();
    for (index, pair) in forwarded.windows(2).enumerate().rev() {
        if let &[later, earlier] = pair
            && let Some(&(_, lag)) = lags.get(index)
            && let Some(&(_, known_count)) = known_lag_counts.get(index)
        {
            let (time_seconds, _) = later;
            samples.push(LinkSample {
                timestamp: time_seconds * 1000,
                rate: slope(earlier, later).max(0.0),
                // The sum is meaningful only if the lag of every member was known.
                lag: (known_count == keys.len() as u64).then_some(lag),
            });
        }
    }
    Ok(samples)
}
