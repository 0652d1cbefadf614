//! `/api/links`: links of all kinds in one list, and one link with its history.

use std::cmp::Reverse;

use menzil_base::log::timestamp;
use menzil_links::{Kind, Link, Status};
use menzil_model::Name;
use menzil_node::metadata::catalog::Catalog;
use menzil_node::metadata::catalog::link::{UPSTREAM, UPSTREAM_SET, is_paused};

use super::edit::parameter_of;
use super::passwords::mask;
use crate::history::{History, Key, Reading, slope};
use crate::http::prelude::*;
use crate::http::request::change::missing;
use crate::http::request::read_request::{ReadRequest, text};
use crate::links::{LinkEnd, LinkState, LinkSummary, LinkType};

const SAMPLES_MAX: u64 = 500;
/// Of an upstream or set: the links and the changes that its details list.
const MEMBERS_MAX: usize = 100;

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
    /// Why it has failed or is blocked now.
    error: Option<String>,
    /// It stays after the link has recovered.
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
    /// The oldest first.
    samples: Vec<LinkSample>,
    /// Of an upstream or set: at most 100 links, the worst first.
    links: Vec<LinkRow>,
    /// The parameter's value, with `***` for passwords. Null unless the caller may change it.
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    definition: Option<Value>,
    /// Null unless `definition` is present and a stored user has set it.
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
    /// Null if it was unknown.
    lag: Option<u64>,
}

type Member = (Arc<Link>, Status);

impl LinkRow {
    fn of_link(member @ (link, status): &Member) -> Self {
        Self {
            from_settings: matches!(link.key.kind, Kind::StaticShovel | Kind::Bridge),
            ..Self::new(LinkSummary::of(link, status), &[member])
        }
    }

    /// `members` has the worst link first.
    fn new(summary: LinkSummary, members: &[&Member]) -> Self {
        let all = || members.iter().map(|(_, status)| status);
        let (last_error, error_ms) = all()
            .filter_map(|status| status.last_error.clone())
            .max_by_key(|(_, at_ms)| *at_ms)
            .unzip();
        let worst = all().next();
        Self {
            from_settings: false,
            upstreams: Vec::new(),
            paused: summary.state == LinkState::Paused,
            since: worst.map(|status| timestamp(status.since_ms)),
            error: worst.and_then(|status| match summary.state {
                LinkState::Failed => status.last_error.clone().map(|(why, _)| why),
                LinkState::Blocked => status.blocked.clone(),
                LinkState::Starting
                | LinkState::Paused
                | LinkState::Running
                | LinkState::Unused => None,
            }),
            last_error,
            last_error_at: error_ms.map(timestamp),
            forwarded: all().map(|status| status.forwarded).sum(),
            dropped: all().map(|status| status.dropped).sum(),
            rate: all().map(|status| status.rate).sum(),
            summary,
        }
    }
}

/// The links of a virtual host, the worst first.
fn members(all: &[Arc<Link>], vhost: &Name) -> Vec<Member> {
    let mut members: Vec<_> = all
        .iter()
        .filter(|link| link.key.vhost == *vhost)
        .map(|link| (Arc::clone(link), link.status()))
        .collect();
    members.sort_by_cached_key(|(link, status)| LinkSummary::of(link, status).state);
    members
}

/// Each row of a virtual host, with the links that it sums up. Upstreams and sets are parameters,
/// which only policymakers see.
fn rows<'m>(
    request: &ReadRequest,
    vhost: &Name,
    members: &'m [Member],
) -> Vec<(LinkRow, Vec<&'m Member>)> {
    let links = members.iter().map(|one| (LinkRow::of_link(one), vec![one]));
    let mut rows: Vec<_> = links.collect();
    if may_define(&request.caller, vhost) {
        let catalog = request.node.catalog.read();
        let parameters = catalog.parameters.under(vhost.as_bytes());
        rows.extend(parameters.filter_map(|one| upstream_row(&catalog, one, members)));
    }
    rows.sort_by(|(a, _), (b, _)| {
        (&a.summary.name, &a.summary.id).cmp(&(&b.summary.name, &b.summary.id))
    });
    rows
}

fn may_define(caller: &Caller, vhost: &Name) -> bool {
    caller.policymaker().is_ok() && caller.enters(vhost)
}

/// `None` for a parameter that is neither an upstream nor a set.
fn upstream_row<'m>(
    catalog: &Catalog,
    (key @ [vhost, component, name], value): (&[Name; 3], &Value),
    members: &'m [Member],
) -> Option<(LinkRow, Vec<&'m Member>)> {
    let component = text(component);
    let name = text(name);
    let (kind, upstreams) = match component.as_str() {
        UPSTREAM => (LinkType::Upstream, vec![name.clone()]),
        UPSTREAM_SET => {
            let names = value
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|one| one.get("upstream")?.as_str());
            (LinkType::UpstreamSet, names.map(str::to_owned).collect())
        }
        _ => return None,
    };
    let is_member = |link: &Link| {
        let upstream = link.key.upstream.as_bytes();
        !upstream.is_empty() && upstreams.iter().any(|name| name.as_bytes() == upstream)
    };
    let own: Vec<_> = members.iter().filter(|(link, _)| is_member(link)).collect();
    let paused = is_paused(&component, catalog.links.get(key.each_ref()));
    let summary = LinkSummary {
        id: format!("{component}:{name}"),
        vhost: text(vhost),
        kind,
        name,
        upstream: None,
        state: match own.first() {
            _ if paused => LinkState::Paused,
            Some((link, status)) => LinkSummary::of(link, status).state,
            None => LinkState::Unused,
        },
        lag: own.iter().map(|(_, status)| status.lag()).sum(),
        source: LinkEnd {
            uri: menzil_links::upstream_uri(value).unwrap_or_default(),
            ..LinkEnd::default()
        },
        destination: LinkEnd::default(),
    };
    let mut row = LinkRow::new(summary, &own);
    row.paused = paused;
    if kind == LinkType::UpstreamSet {
        row.upstreams = upstreams;
    }
    Some((row, own))
}

/// Lists shovels, federation links and MQTT bridges, and for a policymaker upstreams and sets.
#[cfg_attr(test, utoipa::path(get, path = "/api/links", tag = "links", responses((status = 200, body = Listing<LinkRow>))))]
pub(crate) async fn list(State(admin): State<Admin>, request: ReadRequest) -> Reply {
    admin.links.refresh().await;
    request
        .answer(move |request, _| {
            let all = admin.links.list();
            let mut listed = Vec::new();
            for shard in &request.shards {
                let members = members(&all, &shard.name);
                let rows = rows(request, &shard.name, &members);
                listed.extend(rows.iter().map(|(row, _)| json!(row)));
            }
            request.query.list(listed)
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
        .answer(move |request, _| {
            let vhost = &request.shard()?.name;
            let members = members(&admin.links.list(), vhost);
            let (row, own) = rows(request, vhost, &members)
                .into_iter()
                .find(|(row, _)| row.summary.id == id)
                .ok_or_else(|| {
                    missing(&format!(
                        "there is no link {id:?}; /api/links lists their ids"
                    ))
                })?;
            ok(&details(request, vhost, row, &own)?)
        })
        .await
}

fn details(
    request: &ReadRequest,
    vhost: &Name,
    link: LinkRow,
    members: &[&Member],
) -> Result<LinkDetails, ApiError> {
    let catalog = request.node.catalog.read();
    let key = parameter_of(&link.summary.id)
        .filter(|_| may_define(&request.caller, vhost))
        .map(|(component, name)| [vhost.as_bytes(), component.as_bytes(), name.as_bytes()]);
    let mut definition = key.and_then(|key| catalog.parameters.get(key)).cloned();
    definition.iter_mut().for_each(mask);
    let created_by = key.and_then(|key| catalog.creator(key)).map(str::to_owned);
    let is_group = matches!(
        link.summary.kind,
        LinkType::Upstream | LinkType::UpstreamSet
    );
    let listed = members.iter().take(if is_group { MEMBERS_MAX } else { 0 });
    Ok(LinkDetails {
        history: changes(members),
        samples: samples(&request.history, &request.query, members)?,
        links: listed.map(|one| LinkRow::of_link(one)).collect(),
        definition,
        created_by,
        link,
    })
}

fn changes(members: &[&Member]) -> Vec<LinkChange> {
    let mut all = Vec::new();
    for (link, _) in members {
        all.extend(link.changes().into_iter().map(|change| (link, change)));
    }
    all.sort_by_key(|(_, change)| Reverse(change.first_ms));
    let newest = all.into_iter().take(MEMBERS_MAX);
    let shown = newest.map(|(link, change)| LinkChange {
        name: text(&link.key.name),
        state: change.state.into(),
        error: change.error,
        at: timestamp(change.first_ms),
        count: change.count,
        last_at: timestamp(change.last_ms),
    });
    shown.collect()
}

fn samples(
    history: &History,
    query: &Query,
    members: &[&Member],
) -> Result<Vec<LinkSample>, ApiError> {
    let age = query.number("age")?.unwrap_or(60);
    let step = query.number("step")?.unwrap_or(5);
    if age
        .checked_div(step)
        .is_none_or(|count| count > SAMPLES_MAX)
    {
        return Err(ApiError::bad_request(format_args!(
            "step must be at least 1, and age at most {SAMPLES_MAX} times step"
        )));
    }
    let keys: Vec<_> = members
        .iter()
        .map(|(link, _)| Key::Link(link.key.number()))
        .collect();
    let [forwarded, lags, known] = [Reading::MESSAGES_IN, Reading::LAG, Reading::LAG_KNOWN]
        .map(|figure| history.samples(&keys, figure, (age, step)));
    let samples = forwarded
        .iter()
        .zip(forwarded.iter().skip(1))
        .zip(lags.iter().zip(&known));
    let samples = samples.map(|((later, earlier), ((_, lag), (_, known)))| LinkSample {
        timestamp: later.0 * 1000,
        rate: slope(*earlier, *later).max(0.0),
        lag: (*known == keys.len() as u64).then_some(*lag),
    });
    Ok(samples.rev().collect())
}
