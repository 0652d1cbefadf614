//! Lists, shows and edits *links*, the common term for shovels, federation links and MQTT bridges.

use serde_json::{Value, json};

use crate::client::encode_path;
use crate::error::{Error, Exit};
use crate::output::{array_items, field, value_text};
use crate::verbs::Context;
use crate::verbs::streams::print_table;

pub(super) fn list(context: &Context) -> Result<(), Error> {
    context.output.print_banner("Listing links");
    let route: Vec<_> = ["links"]
        .into_iter()
        .chain(context.vhost.as_deref())
        .collect();
    let mut links = array_items(&context.client.get(&route)?).to_vec();
    if !context.output.is_json() {
        links.iter_mut().for_each(mark_unknown_lag);
    }
    print_table(context, "vhost id kind name state rate lag error", &links)
}

/// Prints the non-empty fields of a link, one on each line, followed by a table of its history.
pub(super) fn show(context: &Context, name: &str) -> Result<(), Error> {
    let id = resolve_link_id(context, name)?;
    let mut link = context.client.get(&["links", context.vhost(), &id])?;
    if context.output.is_json() {
        context.output.print_result(&link, &[]);
        return Ok(());
    }
    mark_unknown_lag(&mut link);
    let text_fields = |names: &'static str| {
        names
            .split(' ')
            .map(|name| (name, value_text(field(&link, name))))
    };
    let endpoints =
        ["source", "destination"].map(|side| (side, describe_endpoint(field(&link, side))));
    let rates = array_items(field(&link, "samples"))
        .iter()
        .map(|sample| format!("{:.0}", field(sample, "rate").as_f64().unwrap_or(0.0)));
    let fields = text_fields("id kind name upstream state since error")
        .chain(endpoints)
        .chain(text_fields("lag forwarded dropped rate"))
        .chain([("rates_last_minute", rates.collect::<Vec<_>>().join(" "))])
        .chain(text_fields(
            "last_error last_error_at created_by definition",
        ));
    let mut lines: Vec<_> = fields
        .filter(|(_, value)| !value.is_empty())
        .map(|(name, value)| format!("{name}: {value}"))
        .collect();
    lines.push(String::new());
    context.output.print_result(&link, &lines);
    print_table(
        context,
        "at name state count error",
        array_items(field(&link, "history")),
    )
}

pub(super) fn edit(context: &Context, name: &str, keys: &Value) -> Result<(), Error> {
    let id = resolve_link_id(context, name)?;
    context.output.print_banner(&format!("Changing {id}"));
    let client = &context.client;
    let request = client.request("PATCH", &encode_path(&["links", context.vhost(), &id]));
    let body = json!({ "value": keys }).to_string();
    client.send(request, body.as_bytes()).map(drop)
}

/// Resolves a link's ID or name to its ID. It fails if no link matches, or if several do.
fn resolve_link_id(context: &Context, name: &str) -> Result<String, Error> {
    let links = context.client.get(&["links", context.vhost()])?;
    let ids_matching_by = |key: &str| -> Vec<String> {
        array_items(&links)
            .iter()
            .filter(|link| field(link, key) == name)
            .map(|link| value_text(field(link, "id")))
            .collect()
    };
    let mut matching = ids_matching_by("id");
    if matching.is_empty() {
        matching = ids_matching_by("name");
    }
    match matching.as_slice() {
        [id] => Ok(id.clone()),
        [] => Err(Exit::Unavailable.with_message(format!(
            "there is no link {name:?} in vhost {:?}: see `menzil ctl list_links`",
            context.vhost()
        ))),
        several => Err(Exit::Usage.with_message(format!(
            "several links have the name {name:?}: give one of the ids {several:?}"
        ))),
    }
}

fn mark_unknown_lag(link: &mut Value) {
    if let Some(lag) = link.get_mut("lag").filter(|lag| lag.is_null()) {
        *lag = "unknown".into();
    }
}

/// Describes the source or destination of a link, as in `amqp://west, queue orders`.
fn describe_endpoint(endpoint: &Value) -> String {
    let mut parts = Vec::new();
    let uri = value_text(field(endpoint, "uri"));
    if !uri.is_empty() {
        parts.push(uri);
    }
    for name in ["exchange", "key", "queue"] {
        if let Some(value) = field(endpoint, name).as_str() {
            parts.push(format!("{name} {value}"));
        }
    }
    for filter in array_items(field(endpoint, "topics")) {
        parts.push(format!("topic {}", value_text(filter)));
    }
    parts.join(", ")
}
