//! `/api/alerts`: lists, silences and tests alerts (a Menzil extension).

use std::collections::BTreeSet;
use std::time::Duration;

use menzil_base::host::node_name;
use menzil_ingest::alerts::Selection;
use menzil_model::{CollectionName, text_of};
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::ingest_rules;
use tokio::time::timeout;

use crate::alerts::access::{Access, Visibility};
use crate::alerts::alert::{Alert, Status, calendar_ms};
use crate::alerts::key::{Key, Scope};
use crate::alerts::list::{AlertList, LISTED_MAX};
use crate::alerts::silences::{Silence, Silences};
use crate::alerts::webhook;
use crate::doctor::words::quoted;
use crate::http::prelude::*;
use crate::http::request::catalog::change_catalog;

const TIMEOUT: Duration = Duration::from_secs(10);
/// The most alerts of one collection that are counted.
const COUNTED_MAX: usize = 20_000;
const SILENCE_SECONDS_MAX: u64 = 366 * 86_400;
const REASON_BYTES_MAX: usize = 500;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct SilenceBody {
    /// How long the silence lasts, up to 366 days.
    seconds: u64,
    /// A note for other users, of up to 500 bytes.
    #[serde(default)]
    reason: String,
}

/// Lists the alerts that are firing, and the silences.
///
/// An alert needs read permission on its queue, exchange or collection. The `monitoring` tag shows
/// all alerts except those on readings, and is needed for those of nodes and the cluster.
#[cfg_attr(test, utoipa::path(get, path = "/api/alerts", tag = "health",
    params(("vhost" = Option<String>, Query, description = "Omit the alerts of other virtual hosts")),
    responses((status = 200, body = AlertList)),
))]
pub(crate) async fn list(State(admin): State<Admin>, caller: Caller, query: Query) -> Reply {
    let vhost = query.text("vhost").map(str::to_owned);
    if let Some(name) = &vhost {
        caller.check_vhost_visible(&admin.node, name)?;
    }
    let findings = timeout(TIMEOUT, admin.alerts.firing_findings())
        .await
        .map_err(|_| {
            ApiError::unavailable("the node has not finished its first examination; try again")
        })?;
    let viewer = Arc::new(Viewer {
        admin,
        caller,
        vhost,
    });
    let reader = Arc::clone(&viewer);
    let list = match timeout(TIMEOUT, run_blocking(move || reader.readings())).await {
        Ok(list) => list?,
        Err(_) => AlertList {
            errors: vec![
                "The alerts on readings are unknown, because their database does not answer."
                    .to_owned(),
            ],
            ..AlertList::default()
        },
    };
    run_blocking(move || ok(&viewer.complete(list, findings)?)).await
}

/// Builds this node's part of the list for one caller. Its methods block the thread.
struct Viewer {
    admin: Admin,
    caller: Caller,
    vhost: Option<String>,
}

impl Viewer {
    fn readings(&self) -> Result<AlertList, ApiError> {
        let node = &self.admin.node;
        let access = Access::new(node, &self.caller.identity);
        let mut list = AlertList::default();
        for vhost in self
            .caller
            .visible_vhosts(node)
            .iter()
            .filter(|name| self.wants(name.as_bytes()))
        {
            if let Some(shard) = node.shards.get(vhost.as_bytes()) {
                self.add_readings(&access, &shard, &mut list)?;
            } else if let Some(cluster) = &node.cluster
                && cluster.leader_of(vhost.as_bytes()).is_err()
            {
                list.errors.push(format!(
                    "The alerts of vhost {} are unknown, because this node reaches no leader of it.",
                    quoted(vhost)
                ));
            }
        }
        Ok(list)
    }

    fn add_readings(
        &self,
        access: &Access,
        shard: &ShardDriver,
        list: &mut AlertList,
    ) -> Result<(), ApiError> {
        let Admin { node, ingest, .. } = &self.admin;
        // The rules name a collection even if its database has not been opened yet.
        let collections: BTreeSet<CollectionName> =
            ingest_rules::applicable(&node.settings, &node.catalog.read(), &shard.name)
                .iter()
                .filter(|rule| rule.alerts.is_some())
                .filter_map(|rule| rule.collection.parse().ok())
                .chain(
                    ingest
                        .alert_positions(shard)
                        .into_iter()
                        .map(|(name, _)| name),
                )
                .collect();
        for collection in collections {
            if !access.may_read_collection(&text_of(shard.name.as_bytes()), collection.as_str())? {
                continue;
            }
            match ingest.excursions(shard, &collection, &Selection::active(COUNTED_MAX)) {
                Ok(excursions) => {
                    list.omitted += excursions.len().saturating_sub(LISTED_MAX);
                    list.alerts
                        .extend(excursions.into_iter().take(LISTED_MAX).map(|excursion| {
                            Alert::from_excursion(
                                &shard.name,
                                &collection,
                                excursion,
                                Status::Firing,
                            )
                        }));
                    list.sort_and_limit();
                }
                // The table of a new rule has yet to be created.
                Err(menzil_documents::Error::NotFound(_)) => {}
                Err(error) => list.errors.push(format!(
                    "The alerts of collection '{collection}' in vhost {} are unknown: {error}.",
                    quoted(&shard.name)
                )),
            }
        }
        Ok(())
    }

    /// Adds the findings and the silences.
    fn complete(&self, mut list: AlertList, findings: Vec<Alert>) -> Result<AlertList, ApiError> {
        let node = &self.admin.node;
        let access = Access::new(node, &self.caller.identity);
        for alert in findings
            .into_iter()
            .filter(|alert| self.wants_key(&alert.key))
        {
            match access.visibility(node, &alert)? {
                Visibility::Full => list.alerts.push(alert),
                Visibility::Redacted => list.alerts.push(alert.redacted()),
                Visibility::Hidden => {}
            }
        }
        list.sort_and_limit();
        let silences = Silences::read(node);
        for alert in &mut list.alerts {
            alert.details.silenced_until = silences.until(&alert.key);
            alert.details.may_silence = Some(access.may_silence(&alert.key)?);
        }
        for mut silence in silences.active.into_values() {
            if self.wants_key(&silence.key) && access.may_see_silence(&silence.key)? {
                silence.may_change = Some(access.may_silence(&silence.key)?);
                list.silences.push(silence);
            }
        }
        list.has_url = self.admin.alerts.route.has_receiver(node);
        Ok(list)
    }

    fn wants(&self, vhost: &[u8]) -> bool {
        self.vhost
            .as_ref()
            .is_none_or(|wanted| wanted.as_bytes() == vhost)
    }

    fn wants_key(&self, key: &Key) -> bool {
        match key.scope() {
            Scope::Vhost(name) => self.wants(name.as_bytes()),
            Scope::Node(_) | Scope::Cluster => true,
        }
    }
}

/// Silences the alerts that a key covers, so that they are not sent to `alert_url`.
///
/// A key that is cut at a colon covers all alerts below it. A queue, exchange or collection needs
/// read and configure permission, and any other key needs the `administrator` tag.
#[cfg_attr(test, utoipa::path(put, path = "/api/alerts/silences/{alert}", tag = "health", request_body = SilenceBody))]
pub(crate) async fn silence(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(alert): Path<String>,
    body: Result<Body<SilenceBody>, ApiError>,
) -> Reply {
    let key = authorize(&node, &caller, &alert).await?;
    let Body(SilenceBody { seconds, reason }) = body?;
    if !(1..=SILENCE_SECONDS_MAX).contains(&seconds) {
        return Err(ApiError::bad_request(
            "seconds: a silence lasts from 1 second to 366 days",
        ));
    }
    if reason.len() > REASON_BYTES_MAX {
        return Err(ApiError::bad_request(format_args!(
            "reason: it can have at most {REASON_BYTES_MAX} bytes"
        )));
    }
    let since = calendar_ms(&node);
    let silence = Silence {
        key,
        since,
        until: since + seconds * 1000,
        user: caller.name(),
        reason,
        may_change: None,
    };
    change_catalog(node, caller, move |draft| silence.store(draft)).await?;
    no_content()
}

/// Ends a silence. Its alerts that are still firing are sent to `alert_url`.
#[cfg_attr(
    test,
    utoipa::path(delete, path = "/api/alerts/silences/{alert}", tag = "health")
)]
pub(crate) async fn unsilence(
    State(node): State<Arc<Node>>,
    caller: Caller,
    Path(alert): Path<String>,
) -> Reply {
    let key = authorize(&node, &caller, &alert).await?;
    let now_ms = calendar_ms(&node);
    change_catalog(node, caller, move |draft| {
        Silence::end(&mut draft.catalog, &key, now_ms)
    })
    .await?;
    no_content()
}

/// Sends a test from this node to its `alert_url`. Responds with 502 unless the receiver accepts it.
#[cfg_attr(test, utoipa::path(post, path = "/api/alerts/test", tag = "health"))]
pub(crate) async fn send_test(State(admin): State<Admin>) -> Reply {
    if !admin.alerts.route.has_receiver(&admin.node) {
        return Err(ApiError::bad_request(
            "alert_url is not set: add it to the settings, and restart the server; a trial restore ignores it",
        ));
    }
    let text = format!("This is a test of the alerts of node {}.", node_name());
    let bad_gateway = |text: String| ApiError::new(StatusCode::BAD_GATEWAY, "bad_gateway", text);
    let route = &admin.alerts.route;
    route
        .post(&admin.node, &webhook::notice("test", &text))
        .await
        .map_err(|failure| bad_gateway(format!("cannot send to alert_url: {failure}")))?;
    admin.doctor.set_delivery_finding(None);
    if let Some(failure) = route.own_failure() {
        return Err(bad_gateway(format!(
            "another node has sent the test, because this node cannot reach alert_url: {failure}"
        )));
    }
    no_content()
}

/// Parses a key, and checks that the caller may silence it.
async fn authorize(node: &Node, caller: &Caller, key: &str) -> Result<Key, ApiError> {
    let key = Key::parse(key).ok_or_else(|| {
        ApiError::bad_request(
            "this is not the key of an alert: use one that `menzil alerts` lists, or its first \
             parts, such as vhost:/:queue:orders",
        )
    })?;
    let access = Access::new(node, &caller.identity);
    run_blocking(move || {
        access.check_silence(&key)?;
        Ok(key)
    })
    .await
}
