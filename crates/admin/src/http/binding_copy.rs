//! Copies the bindings of one key to another, for a routing key that was renamed.

use menzil_core::{BindingView, Bindings, Request};
use menzil_model::Table;
use menzil_node::client::Client;
use menzil_node::views;

use super::bindings::{end_of, request};
use super::change::Change;
use super::exchanges;
use super::fields::Short;
use super::prelude::*;
use super::read_request::text;

pub(super) fn routes() -> Routes {
    Routes::default().routes(routes!(copy))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BindingKeys {
    /// The key of the existing bindings.
    from: Short,
    /// The key of the new bindings.
    to: Short,
}

#[derive(Serialize, ToSchema)]
struct CopiedBindings {
    /// The names of the queues and exchanges that the new key is bound to.
    destinations: Vec<String>,
}

/// Binds a key to every destination that another key is bound to.
///
/// No message is routed between two of the new bindings, so none reaches only some destinations.
/// They have the arguments of the old ones, unless those request a replay.
#[utoipa::path(post, path = "/api/bindings/{vhost}/e/{source}/copy", tag = "bindings", request_body = BindingKeys,
    params(("dry_run" = Option<bool>, Query, description = "Only list the destinations")),
    responses((status = 200, body = CopiedBindings)))]
async fn copy(
    change: Change,
    Path((_, source)): Path<(String, Short)>,
    query: Query,
    Body(keys): Body<BindingKeys>,
) -> Reply {
    let is_dry_run = query.condition("dry_run")?;
    exchanges::find(&change.shard, &source)?;
    let shard = Arc::clone(&change.shard);
    let bindings = blocking(move || {
        let (which, from) = (Bindings::From(source.exchange()), keys.from.name());
        let old = views::bindings(&shard, &which).filter(|binding| binding.key == from);
        let new = old.take(BINDINGS_MAX + 1).map(|binding| BindingView {
            key: keys.to.name(),
            arguments: match binding.arguments.find(b"x-replay-from") {
                Some(_) => Table::empty(),
                None => binding.arguments.clone(),
            },
            ..binding
        });
        Ok(new.collect::<Vec<_>>())
    })
    .await?;
    if !(1..=BINDINGS_MAX).contains(&bindings.len()) {
        return Err(ApiError::bad_request(format_args!(
            "from: the exchange must have 1 to {BINDINGS_MAX} bindings with this key"
        )));
    }
    let mut destinations: Vec<_> = bindings.iter().map(|one| text(end_of(one).0)).collect();
    destinations.sort();
    if !is_dry_run {
        let bind = |binding| request(binding, Request::QueueBind, Request::ExchangeBind);
        let requests = bindings.into_iter().map(bind).collect();
        let work = |mut client: Client| async move { client.ask_together(requests).await };
        change.carry_out(work).await?;
    }
    ok(&CopiedBindings { destinations })
}

/// They are added in one hold of the shard.
const BINDINGS_MAX: usize = 1000;
