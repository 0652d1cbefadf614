//! `/api/stream/super-streams`: creates and deletes super streams.

use std::collections::BTreeMap;

use menzil_core::{StreamAction, StreamError, StreamOutcome, Subject};
use menzil_model::{ConnectionId, text_of};
use menzil_node::auth::access::PermissionCache;

use super::run_and_commit;
use crate::http::prelude::*;
use crate::http::request::change::{VhostRequest, not_found_with_reason};
use crate::http::request::fields::{Rest, Short};

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct NewSuperStream {
    /// The number of partitions, whose binding keys are 0, 1 and so on.
    partitions: Option<u64>,
    /// One binding key for each partition, separated by commas. Give either this or `partitions`.
    #[serde(rename = "binding-keys")]
    binding_keys: Option<String>,
    /// The arguments of every partition: `max-age` and `max-length-bytes`, with or without `x-`.
    #[serde(default)]
    arguments: BTreeMap<String, Value>,
    #[serde(flatten)]
    _rest: Rest,
}

/// Creates a super stream: an exchange, and a stream `NAME-KEY` for each binding key.
#[cfg_attr(test, utoipa::path(put, path = "/api/stream/super-streams/{vhost}/{name}", tag = "streams", request_body = NewSuperStream))]
pub(crate) async fn create(
    vhost_request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
    Body(body): Body<NewSuperStream>,
) -> Reply {
    let keys = binding_keys(&vhost_request.node, &body)?;
    let partitions: Vec<_> = keys
        .iter()
        .map(|key| [name.as_bytes(), b"-", key.as_bytes()].concat())
        .collect();
    // The stream protocol passes arguments as text, and without the prefix `x-`.
    let argument_values: Vec<_> = body
        .arguments
        .values()
        .map(|value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        })
        .collect();
    let argument_names = body
        .arguments
        .keys()
        .map(|key| key.trim_start_matches("x-").as_bytes());
    let action = StreamAction::CreateSuper {
        name: name.as_bytes(),
        partitions: partitions.iter().map(Vec::as_slice).collect(),
        binding_keys: keys.iter().map(String::as_bytes).collect(),
        arguments: argument_names
            .zip(argument_values.iter().map(String::as_bytes))
            .collect(),
    };
    execute(&vhost_request, &action).await
}

/// Returns the binding key of each partition.
fn binding_keys(node: &Node, body: &NewSuperStream) -> Result<Vec<String>, ApiError> {
    // The count is capped to bound memory. The cap is one above the limit, so that the broker still
    // refuses an excessive count instead of creating fewer partitions.
    let count_max = u64::from(node.settings.stream_partitions_max) + 1;
    let keys: Vec<String> = match (body.partitions, &body.binding_keys) {
        (Some(count @ 1..), None) => (0..count.min(count_max))
            .map(|key| key.to_string())
            .collect(),
        (None, Some(keys)) => keys.split(',').map(|key| key.trim().to_owned()).collect(),
        _ => {
            return Err(ApiError::bad_request(
                "give either partitions, at least 1, or binding-keys",
            ));
        }
    };
    if keys.iter().any(String::is_empty) {
        return Err(ApiError::bad_request("binding-keys: a key is empty"));
    }

    Ok(keys)
}

/// Deletes a super stream with its partitions and their messages.
#[cfg_attr(
    test,
    utoipa::path(
        delete,
        path = "/api/stream/super-streams/{vhost}/{name}",
        tag = "streams"
    )
)]
pub(crate) async fn delete(
    vhost_request: VhostRequest,
    Path((_, name)): Path<(String, Short)>,
) -> Reply {
    execute(
        &vhost_request,
        &StreamAction::DeleteSuper {
            name: name.as_bytes(),
        },
    )
    .await
}

/// Executes a request of the stream protocol with the caller's permissions.
async fn execute(vhost_request: &VhostRequest, action: &StreamAction<'_>) -> Reply {
    let vhost = &vhost_request.shard.name;
    let now_ms = vhost_request.node.clock.now_ms();
    let mut permissions = PermissionCache::for_user(
        &vhost_request.node.users,
        &vhost_request.caller.identity,
        vhost,
        None,
        now_ms,
    );
    // An authorization backend cannot be queried while the virtual host is locked. If a permission
    // is not cached, the request is deferred, and is repeated after the lookup.
    loop {
        let outcome = run_and_commit(vhost_request, |batch, to_flush| {
            let is_permitted = &mut |subject: Subject<'_>| {
                permissions
                    .as_mut()
                    .map_or(Some(true), |cache| cache.check(subject))
            };
            // The connection and the correlation ID are 0, because no client awaits a protocol
            // reply.
            batch.stream_request(ConnectionId(0), 0, action, is_permitted, to_flush)
        });
        match (outcome.await?, &mut permissions) {
            (StreamOutcome::Deferred, Some(permissions)) => permissions.look_up().await?,
            (StreamOutcome::Failed(error), _) => return Err(api_error(error, vhost.as_bytes())),
            (StreamOutcome::Done | StreamOutcome::Deferred, _) => return no_content(),
        }
    }
}

fn api_error(error: StreamError, vhost: &[u8]) -> ApiError {
    match error {
        StreamError::AccessRefused => ApiError::not_authorised(
            "this needs configure and read permission on the exchange, and configure and write permission on every partition",
        ),
        StreamError::StreamExists => {
            ApiError::bad_request("an exchange or queue of one of these names exists already")
        }
        StreamError::NoRoom => ApiError::unavailable("the disk is full"),
        StreamError::Invalid(reason) => ApiError::bad_request(reason),
        StreamError::Refused(refusal) => ApiError::bad_request(text_of(
            &menzil_amqp::refusal::violation(&refusal, vhost).detail,
        )),
        StreamError::NoStream
        | StreamError::NoPublisher
        | StreamError::NoSubscription
        | StreamError::SubscriptionExists
        | StreamError::NoOffset => not_found_with_reason("there is no super stream of that name"),
    }
}
