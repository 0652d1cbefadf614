//! `/api/exchanges/{vhost}/{name}/capture`: keeps an exchange's unroutable messages in a queue.
//!
//! A capture is three ordinary objects with one name: a fanout exchange, a queue bound to it, and a
//! policy that makes the fanout exchange the alternate exchange. The policy is layered: it inherits
//! the other keys of the policy that it outranks. The policy is set last and cleared first, so no
//! message is sent to a capture that is incomplete.
//!
//! A shard is the state of one virtual host.
//!
//! The creator of a capture is the user who started it. The type `Owner` represents a user with the
//! current permissions, which here is the caller.

use menzil_core::{CAPTURE_PREFIX, ExchangeDeclare, QueueBind, QueueDeclare, Request, Shard};
use menzil_model::{Name, Table, TableBuilder, Value as Field};
use menzil_node::auth::access::Owner;
pub(crate) use menzil_node::auth::owners::capture_name;
use menzil_node::auth::owners::check_capture;
use menzil_node::client::Client;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::catalog::link::CAPTURE;
use serde::Serialize;

use crate::definitions::PolicyParts;
use crate::http::objects::exchanges;
use crate::http::prelude::*;
use crate::http::request::catalog::{self, authorize_creator};
use crate::http::request::change::VhostRequest;
use crate::http::request::fields::Short;
use crate::http::request::read_request::text;
use crate::policies;

// The message TTL and the length limits of a capture's queue.
const TTL_MS: i64 = 24 * 3600 * 1000;
const MESSAGES_MAX: i64 = 100_000;
const BYTES_MAX: i64 = 1 << 30;
/// The lowest priority of a capture's policy. It is high enough that a policy which is added later
/// does not usually displace the capture.
const PRIORITY_MIN: i64 = 1_000_000;
const IS_OPERATOR_POLICY: bool = false;

/// The capture of an exchange's unroutable messages.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Capture {
    /// Whether unroutable messages go to the queue now.
    pub(crate) active: bool,
    /// The name that the capture's queue, exchange and policy have or would have.
    queue: String,
    /// Messages in the queue; null if it does not exist.
    pub(crate) messages: Option<u64>,
    /// Why a capture cannot be started, and what to do instead.
    obstacle: Option<String>,
}

impl Capture {
    /// Derives the state of an exchange's capture from the current topology.
    pub(crate) fn for_exchange(shard: &Shard, exchange: &Name) -> Self {
        let name = capture_name(exchange);
        let topology = shard.topology();
        let definition = topology.exchange(exchange.as_bytes());
        let alternate = definition.and_then(|definition| topology.alternate_of(definition.id));
        let queue = shard.view_queue(name.as_bytes());
        let obstacle = find_obstacle(shard, exchange, &name);

        // A trial routing through the capture's fanout exchange shows whether it is bound.
        let is_bound = topology
            .probe(&name, &Name::empty(), None)
            .is_some_and(|probe| probe.is_routed);
        Self {
            active: alternate == Some(&name) && is_bound,
            queue: text(&name),
            messages: queue.map(|queue| queue.ready + queue.unsettled),
            obstacle,
        }
    }
}

/// Returns the reason why the exchange cannot have the capture `name`, if there is one.
fn find_obstacle(shard: &Shard, exchange: &Name, name: &Name) -> Option<String> {
    let topology = shard.topology();
    let definition = topology.exchange(exchange.as_bytes());
    let alternate = definition.and_then(|definition| topology.alternate_of(definition.id));
    let has_alternate_argument = definition
        .is_some_and(|definition| definition.arguments.find(b"alternate-exchange").is_some());
    let alternate_exists =
        alternate.is_some_and(|alternate| topology.exchange(alternate.as_bytes()).is_some());
    let is_reserved = ["amq.rabbitmq.", CAPTURE_PREFIX]
        .iter()
        .any(|prefix| exchange.as_bytes().starts_with(prefix.as_bytes()));
    let other_alternate = alternate.filter(|other| *other != name);

    if exchange.is_empty() {
        Some(
            "the default exchange cannot have an alternate exchange; declare the missing \
             queue, or publish to a named exchange"
                .to_owned(),
        )
    } else if is_reserved {
        Some(format!("clients do not publish to exchange '{exchange}'"))
    } else if alternate_exists && let Some(other) = other_alternate {
        Some(format!(
            "exchange '{exchange}' already has the alternate exchange '{other}'; bind a queue \
             to that exchange, or capture its unroutable messages"
        ))
    } else if has_alternate_argument && let Some(other) = other_alternate {
        Some(format!(
            "exchange '{exchange}' has an alternate-exchange argument, which a policy cannot \
             override; declare the missing exchange '{other}' and bind a queue to it"
        ))
    } else {
        None
    }
}

/// Starts to capture the exchange's unroutable messages.
///
/// They go to the durable queue `menzil.unroutable.NAME`, which keeps them for 24 hours and drops
/// the oldest beyond 100,000 messages or 1 GiB. The exchange keeps the settings of its policy.
/// Mandatory messages are captured instead of returned. This needs the `policymaker` tag, the
/// permissions to bind to the exchange with `#`, and all permissions on the capture's name. The
/// capture stops when the caller loses any of these.
#[cfg_attr(test, utoipa::path(put, path = "/api/exchanges/{vhost}/{name}/capture", tag = "exchanges", responses(
    (status = 200, description = "The capture is active", body = Capture),
)))]
pub(crate) async fn start(request: VhostRequest, Path((_, name)): Path<(String, Short)>) -> Reply {
    let exchange = exchanges::find(&request.shard, &name)?.definition.name;
    let node = Arc::clone(&request.node);
    let shard = Arc::clone(&request.shard);
    let vhost = shard.name.clone();
    let checked_exchange = exchange.clone();
    let check = move |_: &Node, owner: &Owner| check_capture(owner, &vhost, &checked_exchange);
    let creator = authorize_creator(&node, &request.caller, check).await?;
    if let Some(obstacle) = shard
        .inspect(|shard| Capture::for_exchange(shard, &exchange))
        .obstacle
    {
        return Err(ApiError::bad_request(obstacle));
    }

    set_creator(&request, &exchange, creator).await?;
    execute_all(request, declarations(&capture_name(&exchange)).into()).await?;
    run_blocking(move || {
        let read_capture = || shard.inspect(|shard| Capture::for_exchange(shard, &exchange));
        if !read_capture().active {
            set_policy(&node, &shard, &exchange)?;
        }
        // The new policy has no effect if another one outranks it, so the state is read again.
        let capture = read_capture();
        if !capture.active {
            policies::clear(&node, &shard, &capture.queue, IS_OPERATOR_POLICY)?;
            return Err(ApiError::bad_request(format_args!(
                "another policy of exchange '{exchange}' has the highest possible priority; lower it"
            )));
        }
        ok(&capture)
    })
    .await
}

/// Stops capturing. The queue is deleted only if it is empty.
#[cfg_attr(test, utoipa::path(delete, path = "/api/exchanges/{vhost}/{name}/capture", tag = "exchanges", responses(
    (status = 200, description = "The capture is stopped", body = Capture),
)))]
pub(crate) async fn stop(request: VhostRequest, Path((_, name)): Path<(String, Short)>) -> Reply {
    // The exchange may have been deleted since the capture began.
    let exchange = name.exchange_name();
    let node = Arc::clone(&request.node);
    let shard = Arc::clone(&request.shard);
    let name = capture_name(&exchange);
    let owner = Owner::from_identity(&node.users, &request.caller.identity);
    let driver = Arc::clone(&shard);
    let policy = text(&name);
    let checked_exchange = exchange.clone();
    run_blocking(move || {
        check_capture(&owner, &driver.name, &checked_exchange)?;
        Ok(policies::clear(
            &node,
            &driver,
            &policy,
            IS_OPERATOR_POLICY,
        )?)
    })
    .await?;
    set_creator(&request, &exchange, None).await?;
    let read_capture = || shard.inspect(|shard| Capture::for_exchange(shard, &exchange));
    if read_capture().messages.unwrap_or(0) == 0 {
        let deletions = vec![
            Request::QueueDelete {
                queue: name.clone(),
                if_unused: false,
                if_empty: true,
                nowait: false,
            },
            Request::ExchangeDelete {
                exchange: name,
                if_unused: false,
                nowait: false,
            },
        ];
        execute_all(request, deletions).await?;
    }
    ok(&read_capture())
}

/// Records the user who started a capture, so that the capture stops when that user loses a
/// permission. `None` removes the record.
async fn set_creator(
    request: &VhostRequest,
    exchange: &Name,
    creator: Option<String>,
) -> Result<(), ApiError> {
    let key = [
        request.shard.name.clone(),
        Name::from(CAPTURE),
        exchange.clone(),
    ];
    catalog::change_catalog(
        Arc::clone(&request.node),
        request.caller.clone(),
        move |draft| {
            draft.set_creator(key, creator);
            Ok(())
        },
    )
    .await
}

async fn execute_all(request: VhostRequest, commands: Vec<Request>) -> Result<(), ApiError> {
    let work = |mut client: Client| async move {
        for command in commands {
            client.call(command).await?;
        }
        Ok(())
    };
    request.execute(work).await
}

/// Returns the requests that declare a capture's queue and exchange, and bind them.
fn declarations(name: &Name) -> [Request; 3] {
    // The queue is classic, because a quorum queue's delivery limit would drop the messages that
    // remain in it after several attempts to replay them.
    let limits = TableBuilder::new()
        .field("x-queue-type", Field::LongString(b"classic"))
        .field("x-overflow", Field::LongString(b"drop-head"))
        .field("x-message-ttl", Field::I64(TTL_MS))
        .field("x-max-length", Field::I64(MESSAGES_MAX))
        .field("x-max-length-bytes", Field::I64(BYTES_MAX));
    [
        Request::QueueDeclare(QueueDeclare {
            queue: name.clone(),
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            nowait: false,
            arguments: limits.build(),
            // Only a server-named queue needs randomness.
            entropy: 0,
        }),
        Request::ExchangeDeclare(ExchangeDeclare {
            exchange: name.clone(),
            kind: Name::from("fanout"),
            passive: false,
            durable: true,
            auto_delete: false,
            internal: true,
            nowait: false,
            arguments: Table::empty(),
        }),
        Request::QueueBind(QueueBind {
            queue: name.clone(),
            exchange: name.clone(),
            routing_key: Name::empty(),
            nowait: false,
            arguments: Table::empty(),
        }),
    ]
}

/// Sets a layered policy above the one that applies now, from which it inherits the other keys.
fn set_policy(node: &Node, shard: &ShardDriver, exchange: &Name) -> Result<(), ApiError> {
    let applied = shard
        .inspect(Shard::view_policies)
        .of_exchange(exchange)
        .policy;
    let current = shard
        .policies()
        .into_iter()
        .find(|policy| !policy.is_operator && Some(&policy.name) == applied.as_ref());
    let priority = current.map_or(0, |policy| policy.priority.saturating_add(1));
    let name = text(&capture_name(exchange));
    let parts = PolicyParts {
        pattern: Some(json!(exact_pattern(exchange))),
        apply_to: Some(json!("exchanges")),
        priority: Some(json!(priority.max(PRIORITY_MIN))),
        definition: Some(json!({"alternate-exchange": name, "layered": true})),
    };
    let result = policies::set(node, shard, &name, IS_OPERATOR_POLICY, &parts)?;
    // Only the conversion of validation errors is needed here, not the description.
    crate::http::objects::policies::describe_policy(shard, result).map(drop)
}

/// Returns a regular expression that matches only the name of this exchange.
fn exact_pattern(exchange: &Name) -> String {
    let mut pattern = String::from("^");
    for character in text(exchange).chars() {
        if r"\.+*?()|[]{}^$".contains(character) {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern + "$"
}
