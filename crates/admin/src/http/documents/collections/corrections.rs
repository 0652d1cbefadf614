//! The routes that correct a collection: they delete documents or series, or rebuild series.
//!
//! Every request first counts what it selects, and then affects only the documents that existed at
//! that time. Because the count reveals contents, a request also needs read permission.

mod bounds;

use std::time::{Duration, Instant};

use menzil_core::Right;
use menzil_documents::series::Series;
use menzil_documents::series::correction::{Action, CorrectionId, Preview, Selection};
use menzil_ingest::CorrectionStatus;
use menzil_ingest::rules::Rules;
use menzil_model::CollectionName;
use menzil_node::metadata::ingest_rules;
use menzil_parse::time;
use parking_lot::Mutex;
use serde_json::value::RawValue;

use self::bounds::{check_filter_times, parse_bound};
use super::access::CollectionAccess;
use super::turn::QueryPermit;
use crate::http::prelude::*;
use crate::http::request::change::not_found_with_reason;

/// How long a request waits for its correction before it answers with 202.
const WAIT_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct CorrectionSelection {
    /// An MQTT topic filter.
    topic: Option<String>,
    /// Only for series: the name of a field.
    field: Option<String>,
    /// Only for documents: a MongoDB filter.
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    filter: Option<Box<RawValue>>,
    /// The earliest device time: ISO 8601, milliseconds since 1970, or such as `now-24h`.
    from: Option<Value>,
    /// The end of the device times, which is not included.
    to: Option<Value>,
    /// The `last_id` of a dry run. Documents with a higher `_id` are not affected.
    last_id: Option<u64>,
    /// The `basis` of a dry run. The request gets 409 if that dry run is outdated.
    basis: Option<CorrectionBasis>,
    /// Only counts what is selected.
    #[serde(default)]
    dry_run: bool,
}

/// What a dry run has found. A rebuild can give documents other times and devices.
#[derive(Clone, Deserialize, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct CorrectionBasis {
    /// The ID of the collection's last correction.
    correction: Option<String>,
    /// The number of selected documents.
    documents: u64,
    /// The number of selected series.
    series: u64,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct SeriesRebuild {
    /// Only counts the documents and series.
    #[serde(default)]
    dry_run: bool,
}

#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct CorrectionReport {
    /// `dry_run`, `running` or `done`.
    state: &'static str,
    /// Identifies the correction; null for a dry run, or if nothing is selected.
    id: Option<String>,
    /// The number of selected documents.
    documents: u64,
    /// The number of selected series.
    series: u64,
    /// The affected rollups that are unchanged, because their other readings cannot be counted again.
    kept_rollups: u64,
    /// The highest `_id` that a deletion affects.
    last_id: Option<u64>,
    /// Only for a dry run: the state on which its count depends.
    basis: Option<CorrectionBasis>,
    /// The start of the selection, as ISO 8601.
    from: Option<String>,
    /// The end of the selection, as ISO 8601.
    to: Option<String>,
}

/// A collection that the caller may correct.
#[derive(Clone)]
struct Target {
    collections: Arc<CollectionAccess>,
    name: CollectionName,
}

/// Deletes documents, and removes their readings from the series.
///
/// Needs configure and read permission on the collection's name. The status is 202 if the
/// correction is still running after 10 seconds.
#[cfg_attr(test, utoipa::path(post, path = "/api/collections/{vhost}/{name}/delete", tag = "documents",
    request_body = CorrectionSelection,
    responses((status = 200, body = CorrectionReport), (status = 202, body = CorrectionReport))))]
pub(crate) async fn delete_documents(
    collections: CollectionAccess,
    Path((_, name)): Path<(String, String)>,
    Body(body): Body<CorrectionSelection>,
) -> Reply {
    let target = Target::new(collections, &name).await?;
    let action = Action::DeleteDocuments(target.selection(&body)?);
    target.correct(action, body.dry_run, body.basis).await
}

/// Deletes series, or their rollups in a range of time. The documents are kept.
///
/// Needs configure and read permission on the collection's name. The status is 202 if the
/// correction is still running after 10 seconds.
#[cfg_attr(test, utoipa::path(post, path = "/api/series/{vhost}/{name}/delete", tag = "documents",
    request_body = CorrectionSelection,
    responses((status = 200, body = CorrectionReport), (status = 202, body = CorrectionReport))))]
pub(crate) async fn delete_series(
    collections: CollectionAccess,
    Path((_, name)): Path<(String, String)>,
    Body(body): Body<CorrectionSelection>,
) -> Reply {
    let target = Target::new(collections, &name).await?;
    let action = Action::DeleteSeries(target.selection(&body)?);
    target.correct(action, body.dry_run, body.basis).await
}

/// Computes the series again from the documents, under the current ingest rules.
///
/// Rollups with readings whose documents have expired are kept. Needs configure and read permission
/// on the collection's name. The status is 202 if the correction is still running after 10 seconds.
#[cfg_attr(test, utoipa::path(post, path = "/api/series/{vhost}/{name}/rebuild", tag = "documents",
    request_body = SeriesRebuild,
    responses((status = 200, body = CorrectionReport), (status = 202, body = CorrectionReport))))]
pub(crate) async fn rebuild_series(
    collections: CollectionAccess,
    Path((_, name)): Path<(String, String)>,
    Body(body): Body<SeriesRebuild>,
) -> Reply {
    let target = Target::new(collections, &name).await?;
    let settings = target.rules().series_settings().ok_or_else(|| {
        ApiError::bad_request(format_args!(
            "collection {name} has no series: set series = true in its ingest rule"
        ))
    })?;
    target
        .correct(Action::Rebuild(settings), body.dry_run, None)
        .await
}

/// Shows a collection's last correction. Needs read permission on the collection's name.
#[cfg_attr(test, utoipa::path(get, path = "/api/collections/{vhost}/{name}/correction", tag = "documents",
    responses((status = 200, body = CorrectionReport))))]
pub(crate) async fn show(
    collections: CollectionAccess,
    Path((_, name)): Path<(String, String)>,
) -> Reply {
    let name = collections.require_permission(&name, Right::Read).await?;
    run_blocking(move || {
        collections.sink_for_collection(&name)?;
        let status = collections
            .ingest
            .correction(&collections.request.shard, &name)?;
        let Some(CorrectionStatus { run, is_done }) = status else {
            return Err(not_found_with_reason(&format!(
                "collection {name} has had no correction"
            )));
        };
        ok(&CorrectionReport {
            state: if is_done { "done" } else { "running" },
            id: Some(run.correction.id.to_string()),
            documents: run.outcome.documents,
            series: run.outcome.series,
            kept_rollups: run.outcome.kept_rollups,
            ..CorrectionReport::new(&run.correction.action, Preview::default())
        })
    })
    .await
}

impl CorrectionReport {
    fn new(action: &Action, preview: Preview) -> Self {
        let mut report = Self {
            state: "done",
            documents: preview.documents,
            series: preview.series,
            ..Self::default()
        };
        if let Action::DeleteDocuments(selection) | Action::DeleteSeries(selection) = action {
            report.last_id = Some(selection.last_id);
            report.from = selection.from.map(time::format);
            report.to = selection.to.map(time::format);
        }
        report
    }
}

impl Target {
    async fn new(collections: CollectionAccess, name: &str) -> Result<Self, ApiError> {
        collections
            .require_permission(name, Right::Configure)
            .await?;
        let target = Self {
            name: collections.require_permission(name, Right::Read).await?,
            collections: Arc::new(collections),
        };
        let Self { collections, name } = target.clone();
        // A collection that cannot store its backlog, as on a full disk, can still be corrected.
        let _lag = collections
            .wait_for_ingest(std::slice::from_ref(&name))
            .await;
        run_blocking(move || collections.sink_for_collection(&name).map(drop)).await?;
        Ok(target)
    }

    fn rules(&self) -> Rules {
        let request = &self.collections.request;
        let node = &request.node;
        let rules = ingest_rules::all(&node.settings, &node.catalog.read(), &request.shard.name);
        Rules::new(&rules, self.name.as_str())
    }

    /// Converts a request's body. The route table has refused the option that does not apply.
    fn selection(&self, body: &CorrectionSelection) -> Result<Selection, ApiError> {
        let has_names = body.topic.is_some() || body.field.is_some();
        // An invalid filter is refused when it is used.
        let filter: Option<Value> = body
            .filter
            .as_ref()
            .and_then(|filter| serde_json::from_str(filter.get()).ok());
        let has_filter = body.filter.is_some() && !filter.as_ref().is_some_and(is_unconditional);
        if !has_names && !has_filter && body.from.is_none() && body.to.is_none() {
            return Err(ApiError::bad_request(
                "the request has no condition, such as topic, from or to; to delete everything, use the topic \"#\"",
            ));
        }
        let clock = &self.collections.request.node.clock;
        let now_ms = clock.to_calendar_ms(clock.now_ms()).cast_signed();
        let rules = self.rules();
        if let Some(filter) = &filter {
            check_filter_times(filter, None, &rules)?;
        }
        let time = |key: &str, value: Option<&Value>| {
            value
                .map(|value| parse_bound(key, value, &rules, now_ms))
                .transpose()
        };
        Ok(Selection {
            topic: body.topic.clone(),
            has_routing_keys: rules.iter().any(|rule| rule.exchange.is_some()),
            field: body.field.clone(),
            filter: body.filter.as_ref().map(ToString::to_string),
            from: time("from", body.from.as_ref())?,
            to: time("to", body.to.as_ref())?,
            first_id: 0,
            last_id: body.last_id.unwrap_or(u64::MAX),
        })
    }

    async fn correct(
        self,
        action: Action,
        is_dry_run: bool,
        expected: Option<CorrectionBasis>,
    ) -> Reply {
        let (action, preview, basis) = self.preview(action).await?;
        if let Some(expected) = &expected
            && (basis.correction != expected.correction || basis.documents > expected.documents)
        {
            return Err(ApiError::new(
                StatusCode::CONFLICT,
                "conflict",
                "nothing was deleted, because another correction or a change of the rules may have \
                 changed the selection since it was counted; count it again",
            ));
        }
        let mut report = CorrectionReport::new(&action, preview);
        // The series that have begun since the dry run are matched, but have no selected readings.
        if let Some(expected) = expected {
            report.series = report.series.min(expected.series);
        }
        if is_dry_run {
            report.state = "dry_run";
            report.basis = Some(basis);
        }
        if is_dry_run || preview == Preview::default() {
            return ok(&report);
        }

        // The count can take long, and the caller may have lost the permission meanwhile.
        let Self { collections, name } = self.clone();
        collections
            .require_permission(name.as_str(), Right::Configure)
            .await?;
        let id = run_blocking(move || {
            Ok(collections
                .ingest
                .begin_correction(&collections.request.shard, &name, action)?)
        })
        .await?;
        report.id = Some(id.to_string());
        if let Some(status) = self.wait_until_done(id).await {
            report.kept_rollups = status.run.outcome.kept_rollups;
            return ok(&report);
        }
        report.state = "running";
        let mut response = ok(&report)?;
        *response.status_mut() = StatusCode::ACCEPTED;
        Ok(response)
    }

    async fn preview(
        &self,
        mut action: Action,
    ) -> Result<(Action, Preview, CorrectionBasis), ApiError> {
        let permit = QueryPermit::acquire_for_export(&self.collections.request.caller).await?;
        let names = Arc::new(Mutex::new(vec![self.name.clone()]));
        let Self { collections, name } = self.clone();
        let count = move || {
            let sink = collections.sink_for_collection(&name)?;
            // During another correction, an empty selection would be reported as done too early.
            collections
                .ingest
                .check_correction(&collections.request.shard, &name, &action)?;
            let last = collections
                .ingest
                .last_correction_id(&collections.request.shard, &name)?;
            let preview = Series::new(sink.database()?, &name).preview(&mut action)?;
            let basis = CorrectionBasis {
                correction: last.map(|id| id.to_string()),
                documents: preview.documents,
                series: preview.series,
            };
            Ok((action, preview, basis))
        };
        permit
            .spawn_query(Arc::clone(&self.collections), names, count)
            .await
    }

    async fn wait_until_done(&self, id: CorrectionId) -> Option<CorrectionStatus> {
        let deadline = Instant::now() + WAIT_MAX;
        while Instant::now() < deadline {
            let node = &self.collections.request.node;
            node.until_stopped(tokio::time::sleep(POLL_INTERVAL))
                .await?;
            let Self { collections, name } = self.clone();
            let status = run_blocking(move || {
                Ok(collections
                    .ingest
                    .correction(&collections.request.shard, &name)?)
            })
            .await;
            if let Ok(Some(status)) = status
                && status.is_done
                && status.run.correction.id == id
            {
                return Some(status);
            }
        }
        None
    }
}

/// Whether a filter matches every document because it, or a part that decides it, is empty.
fn is_unconditional(filter: &Value) -> bool {
    let Value::Object(clauses) = filter else {
        return false;
    };
    clauses
        .iter()
        .all(|(key, operand)| match (key.as_str(), operand) {
            ("$and", Value::Array(parts)) => parts.iter().all(is_unconditional),
            ("$or", Value::Array(parts)) => parts.iter().any(is_unconditional),
            _ => false,
        })
}
