//! The topology of an exchange federation link on its upstream, which is the same as RabbitMQ's:
//!
//! ```text
//! exchange ─(the downstream's bindings)─► "QUEUE A" or "QUEUE B" ─► QUEUE ─► the link
//! ```
//!
//! Each connection fills the internal exchange that was not in use, and then deletes the other. So
//! bindings that were removed meanwhile disappear, and no message falls between the two.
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
/// The type of the internal exchange: a fanout exchange that drops what has made its last hop.
const UPSTREAM_TYPE: &str = "x-federation-upstream";
pub(crate) const INTERNAL_EXCHANGE_SUFFIXES: [&str; 2] = [" A", " B"];

/// The keys and encoded arguments of a federated exchange's bindings.
pub(crate) type Bindings = Arc<BTreeSet<(Name, Vec<u8>)>>;

/// The bindings that a link has made on its upstream.
pub(crate) struct UpstreamBindings {
    /// The internal exchange that is in use. Its name ends with `suffix`.
    internal: Name,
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
        opener: &ConnectContext,
        upstream: &Upstream,
        peer: &Peer,
        queue: &Name,
        bindings: &Bindings,
    ) -> Result<Self, LinkError> {
        let declare = |passive| Request::ExchangeDeclare(upstream.declare_request(passive));
        if end.try_call(declare(true), NOT_FOUND).await?.is_none() {
            end.call(declare(false)).await?;
        }

        let [mut suffix, mut old] = INTERNAL_EXCHANGE_SUFFIXES;
        // A passive declaration shows whether the first internal exchange is in use.
        let check =
            declare_internal_exchange(upstream, internal_exchange_name(queue, suffix), true);
        if end.try_call(check, NOT_FOUND).await?.is_some() {
            std::mem::swap(&mut suffix, &mut old);
        }
        let internal = internal_exchange_name(queue, suffix);
        create_internal(end, opener, upstream, peer, &internal).await?;
        end.call(Request::QueueBind(queue_bind_request(
            queue,
            &internal,
            &Name::empty(),
        )))
        .await?;

        let mut bound = Self {
            internal,
            suffix,
            bindings: BTreeSet::new(),
        };
        end.call_all(bound.update(upstream, peer, bindings)).await?;
        end.call(delete_exchange(internal_exchange_name(queue, old)))
            .await?;
        Ok(bound)
    }

    /// Returns the requests that create the bindings again, because they are lost if somebody
    /// deletes the upstream's exchange. The first request is a passive declaration, which fails if
    /// the internal exchange is gone.
    pub(crate) fn rebind_requests(&self, upstream: &Upstream) -> Vec<Request> {
        let binds = self
            .bindings
            .iter()
            .filter_map(|binding| self.bind(upstream, binding));
        let check = declare_internal_exchange(upstream, self.internal.clone(), true);
        [check]
            .into_iter()
            .chain(binds.map(Request::ExchangeBind))
            .collect()
    }

    fn bind(
        &self,
        upstream: &Upstream,
        (key, arguments): &(Name, Vec<u8>),
    ) -> Option<ExchangeBind> {
        Some(ExchangeBind {
            destination: self.internal.clone(),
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
        let bind = |binding| self.bind(upstream, binding);
        let added = wanted
            .difference(&self.bindings)
            .filter_map(bind)
            .map(Request::ExchangeBind);
        let removed = self
            .bindings
            .difference(&wanted)
            .filter_map(bind)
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
        let mut hops = i128::from(downstream.hops_max);
        if let Some(last) = path.first() {
            // The loop check is skipped for a namesake. Its bindings travel only one hop, so an
            // entry with the shared name refers to this broker.
            if !peer.has_same_cluster_name
                && let Some(cluster) = &peer.cluster
                && has_visited(
                    path.iter().copied(),
                    [cluster.as_bytes(), peer.uri.vhost.as_bytes()],
                )
            {
                return None;
            }
            hops = hops.min(table_field(last, "hops")?.as_integer()? - 1);
        }
        let hops = i16::try_from(hops).ok().filter(|hops| *hops > 0)?;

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
        // The closure keeps all earlier entries of the list.
        arguments.prepend(BOUND_FROM, &entry.build(), |_| true);
        Some(arguments.0)
    }
}

/// Declares the internal exchange, and replaces an existing one that has other arguments. RabbitMQ
/// without its federation plugin lacks the exchange type, and gets a fanout exchange. The hop limit
/// is then applied only by the link.
async fn create_internal(
    end: &mut BrokerConnection,
    opener: &ConnectContext,
    upstream: &Upstream,
    peer: &Peer,
    exchange: &Name,
) -> Result<(), LinkError> {
    let mut declare = declare_internal_exchange(upstream, exchange.clone(), false);
    let Err(fault) = end.call(declare.clone()).await else {
        return Ok(());
    };
    let lacks_type = match fault.reply_code {
        Some(PRECONDITION_FAILED) => {
            end.reopen_channel().await?;
            fault
                .text
                .contains(&format!("exchange type '{UPSTREAM_TYPE}'"))
        }
        // Older versions close the connection instead.
        Some(COMMAND_INVALID) => {
            *end = BrokerConnection::open(&peer.uri, opener).await?;
            true
        }
        _ => return Err(fault),
    };
    if lacks_type && let Request::ExchangeDeclare(declare) = &mut declare {
        let purpose = Value::LongString(b"federation");
        declare.kind = "fanout".into();
        declare.arguments = TableBuilder::new()
            .field("x-internal-purpose", purpose)
            .build();
    }
    end.call(delete_exchange(exchange.clone())).await?;
    end.call(declare).await.map(drop)
}

pub(crate) fn declare_internal_exchange(
    upstream: &Upstream,
    exchange: Name,
    passive: bool,
) -> Request {
    let downstream = &upstream.downstream;
    // The exchange drops messages that have visited the named cluster, and would mistake a namesake
    // for this broker. In that case it gets no name, and the link detects loops itself.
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
    Request::ExchangeDeclare(ExchangeDeclare {
        exchange,
        kind: UPSTREAM_TYPE.into(),
        passive,
        durable: true,
        auto_delete: true,
        internal: true,
        nowait: false,
        arguments: arguments.build(),
    })
}
