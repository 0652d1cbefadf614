//! The topology of an exchange federation link on its upstream, which is the same as RabbitMQ's:
//!
//! ```text
//! exchange ─(the downstream's bindings)─► "QUEUE A" or "QUEUE B" ─► QUEUE ─► the link
//! ```
//!
//! "QUEUE A" and "QUEUE B" are *internal exchanges*. On each connection, the link creates the
//! unused one with the current bindings, and then deletes the other. This removes outdated
//! bindings, and no message is missed, because one of the exchanges is always bound.
//!
//! The *upstream* is the broker that messages come from, and the *downstream* is this one. A *hop*
//! is one passage over a link. A *namesake* is another broker with the same default cluster name as
//! this one.

use std::collections::BTreeSet;
use std::sync::Arc;

use menzil_core::federation::has_visited;
use menzil_core::{ExchangeBind, ExchangeDeclare, QueueBind, Request};
use menzil_model::{Name, Table, TableBuilder, Value};

use crate::end::{BrokerConnection, ConnectContext, LinkError, NOT_FOUND};
use crate::headers::{Headers, table_field};
use crate::rewrite::Peer;
use crate::spec::Upstream;

/// The binding argument that lists the brokers through which a binding has passed, the latest
/// first.
const BOUND_FROM: &str = "x-bound-from";
const PRECONDITION_FAILED: u16 = 406;
const COMMAND_INVALID: u16 = 503;
/// The type of the internal exchange: a fanout exchange that drops messages at their hop limit.
const UPSTREAM_TYPE: &str = "x-federation-upstream";
pub(crate) const INTERNAL_EXCHANGE_SUFFIXES: [&str; 2] = [" A", " B"];

/// The keys and encoded arguments of a federated exchange's bindings.
pub(crate) type Bindings = Arc<BTreeSet<(Name, Vec<u8>)>>;

/// The bindings that a link has made on its upstream.
pub(crate) struct UpstreamBindings {
    /// The internal exchange that is in use. Its name ends with `suffix`.
    internal_exchange: Name,
    suffix: &'static str,
    bindings: BTreeSet<(Name, Vec<u8>)>,
}

pub(crate) fn internal_exchange_name(queue: &Name, suffix: &str) -> Name {
    Name::truncated_from(&[queue.as_bytes(), suffix.as_bytes()].concat())
}

pub(crate) fn delete_exchange(exchange: Name) -> Request {
    Request::ExchangeDelete {
        exchange,
        if_unused: false,
        nowait: false,
    }
}

pub(crate) fn queue_bind_request(queue: &Name, exchange: &Name, key: &Name) -> QueueBind {
    QueueBind {
        queue: queue.clone(),
        exchange: exchange.clone(),
        routing_key: key.clone(),
        nowait: false,
        arguments: Table::empty(),
    }
}

impl UpstreamBindings {
    /// Creates the unused internal exchange with its bindings, and deletes the other. The queue
    /// must exist.
    pub(crate) async fn set_up(
        end: &mut BrokerConnection,
        context: &ConnectContext,
        upstream: &Upstream,
        peer: &Peer,
        queue: &Name,
        bindings: &Bindings,
    ) -> Result<Self, LinkError> {
        let declare = |passive| Request::ExchangeDeclare(upstream.declare_request(passive));
        if end.try_call(declare(true), NOT_FOUND).await?.is_none() {
            end.call(declare(false)).await?;
        }

        let [mut suffix, mut old_suffix] = INTERNAL_EXCHANGE_SUFFIXES;
        let check = passive_declare_request(upstream, internal_exchange_name(queue, suffix));
        let is_in_use = end.try_call(check, NOT_FOUND).await?.is_some();
        if is_in_use {
            std::mem::swap(&mut suffix, &mut old_suffix);
        }
        let internal_exchange = internal_exchange_name(queue, suffix);
        create_internal_exchange(end, context, upstream, peer, &internal_exchange).await?;
        end.call(Request::QueueBind(queue_bind_request(
            queue,
            &internal_exchange,
            &Name::empty(),
        )))
        .await?;

        let mut upstream_bindings = Self {
            internal_exchange,
            suffix,
            bindings: BTreeSet::new(),
        };
        end.call_all(upstream_bindings.update(upstream, peer, bindings))
            .await?;
        end.call(delete_exchange(internal_exchange_name(queue, old_suffix)))
            .await?;
        Ok(upstream_bindings)
    }

    /// Returns the requests that create the bindings again, because they are lost if somebody
    /// deletes the upstream's exchange. The first request is a passive declaration, which fails if
    /// the internal exchange is gone.
    pub(crate) fn rebind_requests(&self, upstream: &Upstream) -> Vec<Request> {
        let binds = self
            .bindings
            .iter()
            .filter_map(|binding| self.bind_request(upstream, binding));
        let check = passive_declare_request(upstream, self.internal_exchange.clone());
        [check]
            .into_iter()
            .chain(binds.map(Request::ExchangeBind))
            .collect()
    }

    fn bind_request(
        &self,
        upstream: &Upstream,
        (key, arguments): &(Name, Vec<u8>),
    ) -> Option<ExchangeBind> {
        Some(ExchangeBind {
            destination: self.internal_exchange.clone(),
            source: upstream.exchange.name.clone(),
            routing_key: key.clone(),
            nowait: false,
            arguments: Table::copy_from(arguments).ok()?,
        })
    }

    /// Records the new set of bindings, and returns the requests that apply it on the upstream.
    /// Additions precede removals, so that no message is missed in between.
    pub(crate) fn update(
        &mut self,
        upstream: &Upstream,
        peer: &Peer,
        bindings: &Bindings,
    ) -> Vec<Request> {
        let wanted: BTreeSet<_> = bindings
            .iter()
            .filter_map(|(key, arguments)| {
                Some((
                    key.clone(),
                    self.forwarded_arguments(upstream, peer, arguments)?,
                ))
            })
            .collect();
        let bind_request = |binding| self.bind_request(upstream, binding);
        let added = wanted
            .difference(&self.bindings)
            .filter_map(bind_request)
            .map(Request::ExchangeBind);
        let removed = self
            .bindings
            .difference(&wanted)
            .filter_map(bind_request)
            .map(Request::ExchangeUnbind);
        let requests = added.chain(removed).collect();
        self.bindings = wanted;
        requests
    }

    /// Returns a binding's arguments for the upstream, with this broker added to `x-bound-from`.
    /// Returns `None` if the binding has no hops left, or has already passed through the upstream.
    fn forwarded_arguments(
        &self,
        upstream: &Upstream,
        peer: &Peer,
        arguments: &[u8],
    ) -> Option<Vec<u8>> {
        let downstream = &upstream.downstream;
        let mut arguments = Headers(arguments.to_vec());
        let path = arguments.array_items(BOUND_FROM);
        let hops = remaining_hops(&path, downstream.hops_max, peer)?;

        let exchange = [
            downstream.vhost.as_bytes(),
            b":",
            downstream.exchange.as_bytes(),
            self.suffix.as_bytes(),
        ]
        .concat();
        let entry = TableBuilder::new()
            .field(
                "cluster-name",
                Value::LongString(downstream.cluster.as_bytes()),
            )
            .field("vhost", Value::LongString(downstream.vhost.as_bytes()))
            .field("exchange", Value::LongString(&exchange))
            .field("hops", Value::I16(hops));
        arguments.prepend(BOUND_FROM, &entry.build());
        Some(arguments.0)
    }
}

/// Returns how many more hops a binding may make, given the entries of its `x-bound-from`.
/// Returns `None` if it must not be forwarded to `peer`.
fn remaining_hops(path: &[Value<'_>], hops_max: u32, peer: &Peer) -> Option<i16> {
    let mut hops = i128::from(hops_max);
    if let Some(latest_hop) = path.first() {
        // The loop check is skipped for a namesake. A broker without its own cluster name lets its
        // bindings travel only one hop. An entry with the shared name on a binding that travels
        // further therefore refers to this broker.
        if !peer.has_same_cluster_name
            && let Some(cluster) = &peer.cluster
            && has_visited(
                path.iter().copied(),
                [cluster.as_bytes(), peer.uri.vhost.as_bytes()],
            )
        {
            return None;
        }
        hops = hops.min(table_field(latest_hop, "hops")?.as_integer()? - 1);
    }
    i16::try_from(hops).ok().filter(|hops| *hops > 0)
}

/// Declares the internal exchange, and replaces an existing one that has other arguments. RabbitMQ
/// without its federation plugin lacks the exchange type, and gets a fanout exchange. The hop limit
/// is then applied only by the link.
async fn create_internal_exchange(
    end: &mut BrokerConnection,
    context: &ConnectContext,
    upstream: &Upstream,
    peer: &Peer,
    exchange: &Name,
) -> Result<(), LinkError> {
    let mut declare = internal_exchange_declaration(upstream, exchange.clone());
    let Err(error) = end.call(Request::ExchangeDeclare(declare.clone())).await else {
        return Ok(());
    };
    let lacks_type = match error.reply_code {
        Some(PRECONDITION_FAILED) => {
            end.reopen_channel().await?;
            error
                .text
                .contains(&format!("exchange type '{UPSTREAM_TYPE}'"))
        }
        // Older versions of RabbitMQ close the connection instead.
        Some(COMMAND_INVALID) => {
            *end = BrokerConnection::open(&peer.uri, context).await?;
            true
        }
        _ => return Err(error),
    };
    if lacks_type {
        let purpose = Value::LongString(b"federation");
        declare.kind = "fanout".into();
        declare.arguments = TableBuilder::new()
            .field("x-internal-purpose", purpose)
            .build();
    }
    end.call(delete_exchange(exchange.clone())).await?;
    end.call(Request::ExchangeDeclare(declare)).await.map(drop)
}

/// Returns the request that checks whether an internal exchange exists.
pub(crate) fn passive_declare_request(upstream: &Upstream, exchange: Name) -> Request {
    Request::ExchangeDeclare(ExchangeDeclare {
        passive: true,
        ..internal_exchange_declaration(upstream, exchange)
    })
}

fn internal_exchange_declaration(upstream: &Upstream, exchange: Name) -> ExchangeDeclare {
    let downstream = &upstream.downstream;
    // The exchange drops messages that have visited the named cluster, and would mistake a namesake
    // for this broker. If no cluster name is set and several hops are allowed, the exchange
    // therefore gets an empty name, and the link detects loops itself.
    let name = if downstream.has_cluster_name || downstream.hops_max == 1 {
        downstream.cluster.as_bytes()
    } else {
        b""
    };
    let arguments = TableBuilder::new()
        .field("x-max-hops", Value::I64(downstream.hops_max.into()))
        .field("x-downstream-name", Value::LongString(name))
        .field(
            "x-downstream-vhost",
            Value::LongString(downstream.vhost.as_bytes()),
        )
        .field("x-internal-purpose", Value::LongString(b"federation"));
    ExchangeDeclare {
        exchange,
        kind: UPSTREAM_TYPE.into(),
        passive: false,
        durable: true,
        auto_delete: true,
        internal: true,
        nowait: false,
        arguments: arguments.build(),
    }
}
