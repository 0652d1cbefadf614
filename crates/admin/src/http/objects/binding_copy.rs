//! Copies the bindings of one key to another, for a routing key that was renamed.

use menzil_core::{BindingView, Bindings, Request, RoutingKeys, Shard};
use menzil_model::{Name, Properties, Table};
use menzil_node::client::Client;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::monitoring::views;

use super::bindings::{build_request, destination_of};
use super::exchanges;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::Short;
use crate::http::request::read_request::text;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct BindingKeys {
    /// The old routing key, or the key of existing bindings.
    from: Short,
    /// The key of the new bindings.
    to: Short,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct CopiedBindings {
    /// The names of the queues and exchanges that the new key is bound to.
    destinations: Vec<String>,
    /// The collections that store the old key and do not store the new one yet. Absent if none does.
    #[serde(skip_serializing_if = "Option::is_none")]
    collections: Option<Vec<String>>,
}

/// Binds a key to every destination that another key reaches.
///
/// The destinations include those of binding patterns that match the old key, and those of the
/// direct and topic exchanges that the key is routed through. All new bindings take effect
/// together, so no message reaches only some destinations. They have the arguments of the old
/// bindings, unless those request a replay.
#[cfg_attr(test, utoipa::path(post, path = "/api/bindings/{vhost}/e/{source}/copy", tag = "bindings", request_body = BindingKeys,
    params(("dry_run" = Option<bool>, Query, description = "Only list the destinations")),
    responses((status = 200, body = CopiedBindings))))]
pub(crate) async fn copy(
    vhost_request: VhostRequest,
    Path((_, source)): Path<(String, Short)>,
    query: Query,
    Body(keys): Body<BindingKeys>,
) -> Reply {
    let is_dry_run = query.strict_flag("dry_run")?;
    exchanges::find(&vhost_request.shard, &source)?;
    let shard = Arc::clone(&vhost_request.shard);
    let source = source.exchange_name();
    let from = keys.from.name();
    let to = keys.to.name();
    let collections = shard.inspect(|shard| missed_collections(shard, &source, &from, &to));

    let bindings = run_blocking(move || new_bindings(&shard, &source, &from, &to)).await?;

    let mut destinations = Vec::new();
    for binding in &bindings {
        let (name, _) = destination_of(binding);
        destinations.push(text(name));
    }
    destinations.sort();
    destinations.dedup();
    if !is_dry_run {
        let bind = |binding| build_request(binding, Request::QueueBind, Request::ExchangeBind);
        let requests = bindings.into_iter().map(bind).collect();
        let work = |mut client: Client| async move { client.call_atomically(requests).await };
        vhost_request.execute(work).await?;
    }
    ok(&CopiedBindings {
        destinations,
        collections: Some(collections).filter(|names| !names.is_empty()),
    })
}

/// Returns a copy with the key `to` of each binding that has or matches the key `from`.
fn new_bindings(
    shard: &ShardDriver,
    source: &Name,
    from: &Name,
    to: &Name,
) -> Result<Vec<BindingView>, ApiError> {
    let mut bindings = old_bindings(shard, source, from);
    let source_has_binding = bindings.iter().any(|binding| binding.source == *source);
    if bindings.len() > BINDINGS_MAX || !source_has_binding {
        return Err(ApiError::bad_request(format_args!(
            "from: the exchange must have 1 to {BINDINGS_MAX} bindings that match this key"
        )));
    }
    for binding in &mut bindings {
        binding.key = to.clone();
        // A copy of this argument would replay the exchange's retained messages again.
        if binding.arguments.find(b"x-replay-from").is_some() {
            binding.arguments = Table::empty();
        }
    }
    Ok(bindings)
}

/// Returns the bindings that have the key or match it. The search stops once it exceeds
/// [`BINDINGS_MAX`].
fn old_bindings(shard: &ShardDriver, source: &Name, key: &Name) -> Vec<BindingView> {
    let selection = Bindings::From(source.clone());
    let exact_matches = views::bindings(shard, &selection).filter(|binding| binding.key == *key);
    let mut bindings: Vec<_> = exact_matches.take(BINDINGS_MAX + 1).collect();
    // A key with `#` is a pattern, and is only compared literally. Routing would treat the `#` as
    // one word, and so match bindings with the narrower `*`.
    let mut words = key.as_bytes().split(|byte| *byte == b'.');
    let is_pattern = words.any(|word| word == b"#");
    if !is_pattern {
        let matching = shard.inspect(|shard| {
            shard
                .topology()
                .matching_bindings(source, key, BINDINGS_MAX + 1)
        });
        let is_new = |binding: &BindingView| binding.source != *source || binding.key != *key;
        bindings.extend(matching.into_iter().filter(is_new));
    }
    bindings
}

/// Returns the document collections that store messages with the key `from` but not with `to`.
/// Their ingest rules are not bindings, so they are not copied.
fn missed_collections(shard: &Shard, source: &Name, from: &Name, to: &Name) -> Vec<String> {
    let [mut old, new] = [from, to].map(|key| {
        let keys = RoutingKeys::one(key.as_bytes());
        shard.matching_collections(source, &keys, &Properties::default())
    });
    old.retain(|name| !new.contains(name));
    old
}

/// Limits a copy, because all of its bindings are added while the shard stays locked.
const BINDINGS_MAX: usize = 1000;
