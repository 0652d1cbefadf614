//! What a link changes in a message: its route, its properties and its forwarding headers.

use std::time::Duration;

use menzil_core::Publish;
use menzil_core::federation::{RECEIVED_FROM, has_visited};
use menzil_core::import::ImportedMessage;
use menzil_model::table::check_table;
use menzil_model::{Name, Properties, Table, TableBuilder, Value};

use crate::headers::{Headers, find, table_field};
use crate::namesake::OTHER_BROKER_FIELD;
use crate::spec::Downstream;
use crate::uri::Uri;

const PERSISTENT_DELIVERY_MODE: u8 = 2;

/// The changes that a shovel or federation link makes to each message.
#[derive(Clone, PartialEq)]
pub(crate) struct Rewrite {
    /// The exchange and routing key that replace those of the message.
    pub(crate) exchange: Option<Name>,
    pub(crate) routing_key: Option<Name>,
    /// The encoded properties that replace those of the message. Empty if there are none.
    pub(crate) properties: Vec<u8>,
    /// The header entry that records the message's passage through this link.
    pub(crate) forwarding_header: Option<ForwardingHeader>,
    pub(crate) adds_timestamp: bool,
    /// Whether the forwarding header and the timestamp are also added under RabbitMQ's `x-opt-`
    /// annotation names.
    pub(crate) adds_annotations: bool,
    pub(crate) keeps_user_id: bool,
    pub(crate) import_into: Option<ImportTarget>,
}

/// The queue into which messages are imported, with their own exchange and routing key.
#[derive(Clone, PartialEq)]
pub(crate) struct ImportTarget {
    pub(crate) queue: Name,
    /// Whether messages may enter it even if it is not durable.
    pub(crate) allows_transient: bool,
    /// The shovel stays down after it has lost this many connections to its source.
    pub(crate) disconnects_max: Option<u32>,
    /// How long each connection waits for the other consumers of the source queue to end.
    pub(crate) consumer_wait: Option<Duration>,
}

/// The entry that a link adds to a message's headers.
#[derive(Clone, PartialEq)]
pub(crate) enum ForwardingHeader {
    /// A shovel's entry in `x-shovelled`.
    Shovel(Table),
    /// An exchange federation link's entry in `x-received-from`, with the upstream exchange's name.
    Exchange(Name, Downstream),
    /// A queue federation link's entry in `x-received-from`, with the upstream queue's name.
    Queue(Name),
}

/// The broker that messages come from.
pub(crate) struct Peer {
    pub(crate) uri: Uri,
    pub(crate) cluster: Option<Name>,
    /// Whether the peer is another broker with the same default cluster name as this one.
    pub(crate) has_same_cluster_name: bool,
}

/// What the source has said about a message.
#[derive(Clone, Copy)]
pub(crate) struct DeliveryFlags {
    pub(crate) is_redelivered: bool,
    /// Whether the source may have the message on disk. It is then forwarded as persistent.
    pub(crate) is_durable: bool,
}

impl Rewrite {
    /// Returns the message to publish, or the reason why federation drops it.
    pub(crate) fn apply(
        &self,
        mut message: Publish,
        flags: DeliveryFlags,
        peer: &Peer,
    ) -> Result<Publish, &'static str> {
        let mut properties = Properties::of_stored(&message.properties);
        if let Some(ForwardingHeader::Exchange(_, downstream)) = &self.forwarding_header {
            check_hops(&properties, downstream)?;
        }

        // On the default exchange, `CC` would send copies to the queues that it names.
        let has_cc = self.exchange.as_ref().is_some_and(Name::is_empty)
            && properties.header_fields().any(|(name, _)| name == b"CC");
        let makes_persistent =
            flags.is_durable && !properties.is_persistent() && self.import_into.is_none();
        if makes_persistent {
            properties.delivery_mode = Some(PERSISTENT_DELIVERY_MODE);
        }

        let is_edited =
            self.forwarding_header.is_some() || self.adds_timestamp || !self.properties.is_empty();
        if has_cc || makes_persistent || is_edited {
            let mut headers = Headers(properties.headers.unwrap_or_default().to_vec());
            if has_cc {
                headers.rename("CC", "x-original-cc");
            }
            self.add_headers(&mut headers, &message, flags, peer);
            // If the new entry makes the headers too deeply nested, the original headers are kept.
            // The check starts at depth 1, which leaves room for one enclosing table.
            if !headers.0.is_empty() && check_table(&headers.0, 1).is_ok() {
                properties.headers = Some(&headers.0);
            }

            let drops_user = !self.keeps_user_id && properties.user_id.is_some();
            if drops_user {
                properties.user_id = None;
            }
            let mut encoded = Vec::new();
            // `replacing` keeps the message's original AMQP 1.0 sections. They are dropped if a
            // property is overridden or removed, because they would still have the old value.
            if self.properties.is_empty() && !drops_user {
                encoded = properties.replacing(&message.properties);
            } else {
                merge_properties(&Properties::of_stored(&self.properties), &properties)
                    .write(&mut encoded);
            }
            message.properties = encoded.into();
        }

        if let Some(target) = &self.import_into {
            return Ok(wrap_for_import(message, target));
        }
        if let Some(exchange) = &self.exchange {
            message.exchange = exchange.clone();
        }
        if let Some(key) = &self.routing_key {
            message.routing_key = key.clone();
        }
        Ok(message)
    }

    fn add_headers(
        &self,
        headers: &mut Headers,
        message: &Publish,
        flags: DeliveryFlags,
        peer: &Peer,
    ) {
        if let Some(header) = &self.forwarding_header {
            header.add(headers, message, flags.is_redelivered, peer);
        }
        if self.adds_timestamp {
            let seconds = menzil_base::clock::system_seconds();
            headers.set("x-shovelled-timestamp", Value::I64(seconds.into()));
        }
        if self.adds_annotations {
            self.annotate(headers);
        }
    }

    fn annotate(&self, headers: &mut Headers) {
        if let Some(ForwardingHeader::Shovel(shovel)) = &self.forwarding_header {
            for name in ["shovelled-by", "shovel-type", "shovel-name"] {
                if let Some(value) = shovel.find(name.as_bytes()) {
                    headers.set(&format!("x-opt-{name}"), value);
                }
            }
        }
        if self.adds_timestamp {
            let ms = menzil_base::clock::system_ms().cast_signed();
            headers.set("x-opt-shovelled-timestamp", Value::I64(ms));
        }
    }
}

impl ForwardingHeader {
    /// Adds the link's entry to the front of its header. Earlier entries are kept, except that
    /// queue federation replaces its entry from an earlier visit and counts the visits.
    fn add(&self, headers: &mut Headers, message: &Publish, is_redelivered: bool, peer: &Peer) {
        fn text(name: &Name) -> Value<'_> {
            Value::LongString(name.as_bytes())
        }
        let uri = Value::LongString(peer.uri.redacted.as_bytes());
        let start_entry = |kind, name| {
            let entry = TableBuilder::new()
                .field("uri", uri)
                .field(kind, text(name));
            entry.field("redelivered", Value::Bool(is_redelivered))
        };

        match self {
            Self::Shovel(shovel) => {
                let start = TableBuilder::new().field("src-uri", uri).build();
                let entry = Table::copy_from(&[shovel.as_bytes(), start.as_bytes()].concat());
                headers.prepend("x-shovelled", &entry.unwrap_or_default());
            }
            Self::Exchange(name, _) => {
                let mut entry = start_entry("exchange", name);
                if let Some(cluster) = &peer.cluster {
                    entry = entry.field("cluster-name", text(cluster));
                }
                if peer.has_same_cluster_name {
                    entry = entry.field(OTHER_BROKER_FIELD, Value::Bool(true));
                }
                let entry = entry.field("vhost", text(&peer.uri.vhost)).build();
                headers.prepend(RECEIVED_FROM, &entry);
            }
            Self::Queue(name) => {
                if headers.get(RECEIVED_FROM).is_none() {
                    headers.set("x-original-exchange", text(&message.exchange));
                    headers.set("x-original-routing-key", text(&message.routing_key));
                }
                let is_same_upstream = |hop: &Value<'_>| {
                    has_text(hop, "uri", peer.uri.redacted.as_bytes())
                        && has_text(hop, "queue", name.as_bytes())
                };
                let earlier_visit = headers
                    .array_items(RECEIVED_FROM)
                    .into_iter()
                    .find(is_same_upstream);
                let visits = earlier_visit
                    .and_then(|hop| table_field(&hop, "visit-count")?.as_integer())
                    .and_then(|count| i64::try_from(count + 1).ok());
                let entry = start_entry("queue", name)
                    .field("visit-count", Value::I64(visits.unwrap_or(1)));
                headers.prepend_and_retain(RECEIVED_FROM, &entry.build(), |hop| {
                    !is_same_upstream(hop)
                });
            }
        }
    }
}

/// Wraps a message for a shovel with `dest-import`. The message is stored on disk whatever its
/// delivery mode, because the source deletes its copy.
fn wrap_for_import(message: Publish, target: &ImportTarget) -> Publish {
    let import = ImportedMessage {
        earlier_bytes: 0,
        exchange: message.exchange.as_bytes(),
        routing_key: message.routing_key.as_bytes(),
        properties: &message.properties,
        notes: &[],
        is_durable: true,
        allows_transient: target.allows_transient,
        id: None,
    };
    import.to_publish(target.queue.clone(), message.body)
}

/// Applies the hop limit and the loop detection of exchange federation.
fn check_hops(properties: &Properties<'_>, downstream: &Downstream) -> Result<(), &'static str> {
    let Some(Value::Array(hops)) = find(properties.header_fields(), RECEIVED_FROM) else {
        return Ok(());
    };
    if hops.count() as u64 >= u64::from(downstream.hops_max) {
        return Err("x-received-from already has max-hops entries");
    }
    // An entry of another broker that shares the default cluster name does not show a loop.
    let hops = hops.filter(|hop| {
        downstream.has_cluster_name || table_field(hop, OTHER_BROKER_FIELD).is_none()
    });
    if has_visited(
        hops,
        [downstream.cluster.as_bytes(), downstream.vhost.as_bytes()],
    ) {
        return Err(
            "x-received-from has this cluster name and virtual host; unless that is a loop, give \
             each broker its own name with `menzil ctl set_cluster_name NAME`",
        );
    }
    Ok(())
}

/// Whether an entry of `x-received-from` has this text under `key`.
fn has_text(hop: &Value<'_>, key: &str, text: &[u8]) -> bool {
    matches!(table_field(hop, key), Some(Value::LongString(found)) if found == text)
}

/// Returns `old` with each property that `new` sets replaced. The headers are never replaced.
fn merge_properties<'a>(new: &Properties<'a>, old: &Properties<'a>) -> Properties<'a> {
    Properties {
        content_type: new.content_type.or(old.content_type),
        content_encoding: new.content_encoding.or(old.content_encoding),
        headers: old.headers,
        delivery_mode: new.delivery_mode.or(old.delivery_mode),
        priority: new.priority.or(old.priority),
        correlation_id: new.correlation_id.or(old.correlation_id),
        reply_to: new.reply_to.or(old.reply_to),
        expiration: new.expiration.or(old.expiration),
        message_id: new.message_id.or(old.message_id),
        timestamp: new.timestamp.or(old.timestamp),
        kind: new.kind.or(old.kind),
        user_id: new.user_id.or(old.user_id),
        app_id: new.app_id.or(old.app_id),
        cluster_id: new.cluster_id.or(old.cluster_id),
    }
}
