//! The history of a collection's alerts on readings.

use menzil_documents::series::alerts::{AlertState, Definition, Selection};

use super::{Format, SeriesRequest, restore_plus_wildcards};
use crate::http::prelude::*;

const LIMIT_DEFAULT: usize = 1000;
const LIMIT_MAX: usize = 10_000;

/// Returns the alerts of a collection, and the times in which devices were out of range or silent.
///
/// The excursion with the latest start is first. Needs read permission on the collection's name.
#[cfg_attr(test, utoipa::path(get, path = "/api/series/{vhost}/{name}/excursions", tag = "documents",
    params(
        ("field" = Option<String>, Query, description = "Only this field, and the silences of whole devices."),
        ("topic" = Option<String>, Query, description = "An MQTT topic filter."),
        ("from" = Option<String>, Query, description = "Only those that had not ended before this time, such as `now-24h`."),
        ("to" = Option<String>, Query, description = "Only those that started before this time."),
        ("limit" = Option<u64>, Query, description = "Default 1,000, and at most 10,000."),
    ),
    responses((status = 200, body = schemas::SeriesExcursions))))]
pub(crate) async fn excursions(request: SeriesRequest) -> Reply {
    let range = request.range()?;
    let limit: Option<u64> = request.query.number("limit")?;
    let limit = limit.map_or(LIMIT_DEFAULT, |limit| {
        usize::try_from(limit).map_or(LIMIT_MAX, |limit| limit.min(LIMIT_MAX))
    });
    let field = request.query.text("field").map(str::to_owned);
    let filter = request.query.text("topic").map(restore_plus_wildcards);
    request
        .respond(Format::Object, move |selected, writer, _| {
            let rules = selected.rules;
            let mut excursions = selected.series.excursions(&Selection {
                field: field.as_deref(),
                has_topic: &|topic| {
                    filter
                        .as_ref()
                        .is_none_or(|filter| rules.filter_matches_series(filter, topic))
                },
                from: range.from,
                to: range.to,
                limit: limit + 1,
            })?;
            let is_truncated = excursions.len() > limit;
            excursions.truncate(limit);
            let definitions = selected
                .state
                .alerts()
                .into_iter()
                .flat_map(AlertState::definitions);
            let alerts: Vec<_> = definitions.map(definition_to_json).collect();
            let body =
                json!({"alerts": alerts, "excursions": excursions, "truncated": is_truncated});
            let _stopped = writer.push(&body.to_string());
            Ok(())
        })
        .await
}

fn definition_to_json(alert: &Definition) -> Value {
    let mut json = json!(alert.condition);
    if let Some(fields) = json.as_object_mut() {
        fields.insert("name".to_owned(), json!(alert.name));
        fields.insert("field".to_owned(), json!(alert.field));
        fields.insert("topic".to_owned(), json!(alert.filter));
        if alert.condition.silence_ms().is_none() {
            fields.insert("for_seconds".to_owned(), json!(alert.for_seconds));
        }
        fields.retain(|_, value| !value.is_null());
    }
    json
}
