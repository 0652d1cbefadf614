//! The definitions of federation upstreams and their sets, with RabbitMQ's keys.

use menzil_model::fact::{ExchangeDefinition, QueueDefinition};
use menzil_model::{Name, Table, TableBuilder, Value as Field};
use serde_json::{Map, Value};

use crate::keys::{DefinitionReader, levels};
use crate::rewrite::{ForwardingHeader, Rewrite};
use crate::spec::{
    self, Consumer, DEFAULT_PREFETCH, DeleteAfter, Destination, Downstream, Options, Queue, Source,
    Spec, UnroutableAction,
};
use crate::uri::{Protocol, Uri};

/// Ten years, the most that a queue accepts as a TTL.
const TTL_MS_MAX: u64 = 315_360_000_000;
/// A binding carries its hops as a signed 16-bit number.
const HOPS_MAX: u32 = 0x7FFF;

/// The parsed definition of an upstream, which is a broker that federation takes messages from.
pub(crate) struct Upstream {
    uris: Vec<Uri>,
    /// The names on the upstream. By default, they are those of the federated exchange or queue.
    exchange: Option<Name>,
    queue: Option<Name>,
    consumer_tag: Option<Name>,
    options: Options,
    hops_max: u32,
    queue_arguments: Table,
    trusts_user_id: bool,
    /// Whether a link's queue on the upstream is deleted when the link is removed.
    deletes_queue_on_removal: bool,
}

/// The downstream side of a federation link, which is this broker.
pub(crate) struct DownstreamContext<'a> {
    /// The cluster name.
    pub(crate) cluster: &'a str,
    /// Whether a cluster name has been set. Other brokers may share the default name.
    pub(crate) has_cluster_name: bool,
    pub(crate) vhost: &'a Name,
    /// The name under which the upstream is defined.
    pub(crate) upstream: &'a str,
    /// The upstream's random identifier, which keeps generated names distinct between brokers.
    pub(crate) id: u32,
}

/// A member of an upstream set: the name of an upstream, and the keys that the set overrides.
type Member = (String, Map<String, Value>);

pub(crate) fn parse_upstream_set(value: &Value) -> Result<Vec<Member>, String> {
    const FORMAT_ERROR: &str = r#"value: it must be a list such as [{"upstream": "NAME"}]"#;
    let parse_member = |member: &Value| {
        let mut keys = member.as_object().ok_or(FORMAT_ERROR)?.clone();
        let Some(Value::String(name)) = keys.remove("upstream") else {
            return Err("upstream: every member needs the name of an upstream".to_owned());
        };
        if keys.contains_key("uri") {
            return Err("uri: a set cannot replace it: define another upstream".to_owned());
        }
        // Validate the overrides by parsing them as an upstream with a placeholder URI.
        let mut definition = keys.clone();
        definition.insert("uri".to_owned(), "amqp://".into());
        Upstream::parse(&definition.into(), "/")?;
        Ok((name, keys))
    };
    value
        .as_array()
        .ok_or(FORMAT_ERROR)?
        .iter()
        .map(parse_member)
        .collect()
}

/// Returns the first URI of an upstream without its user and password, or `None` if the definition
/// is not valid.
pub fn upstream_uri(value: &Value) -> Option<String> {
    let upstream = Upstream::parse(value, "/").ok()?;
    upstream.uris.first().map(|uri| uri.redacted.clone())
}

impl Upstream {
    pub(crate) fn parse(value: &Value, vhost: &str) -> Result<Self, String> {
        let mut keys = DefinitionReader::from_json(value)?;
        let uris = keys.take_uris("uri", Protocol::Amqp091, vhost)?;
        let queue_arguments = take_queue_arguments(&mut keys)?;

        // This key configured mirrored queues, which RabbitMQ 4 has removed.
        keys.ignore("ha-policy");
        // These two keys are validated but have no effect. A link has one channel, and never waits
        // for one binding before it sends the next.
        keys.take_bool("bind-nowait")?;
        keys.take_choice("channel-use-mode", &[("multiple", ()), ("single", ())])?;
        let cleanup = keys.take_choice(
            "resource-cleanup-mode",
            &[("default", true), ("never", false)],
        )?;
        let upstream = Self {
            uris,
            exchange: keys.take_nonempty_name("exchange")?,
            queue: keys.take_nonempty_name("queue")?,
            consumer_tag: keys.take_nonempty_name("consumer-tag")?,
            options: Options::parse(&mut keys, "prefetch-count", DEFAULT_PREFETCH)?,
            hops_max: keys.take_number("max-hops", 1, HOPS_MAX)?.unwrap_or(1),
            queue_arguments,
            trusts_user_id: keys.take_bool("trust-user-id")?,
            deletes_queue_on_removal: cleanup.unwrap_or(true),
        };
        keys.finish("a federation upstream")?;
        levels::check_declared(value)?;
        Ok(upstream)
    }

    pub(crate) fn uris(&self) -> &[Uri] {
        &self.uris
    }

    /// Describes the link that federates `exchange` from this upstream.
    pub(crate) fn exchange_link_spec(
        &self,
        context: &DownstreamContext<'_>,
        exchange: &ExchangeDefinition,
    ) -> Result<Spec, String> {
        // Loops are detected by cluster name, so without one a link is limited to one hop. That is
        // unnecessary within one broker, where the names of the virtual hosts are enough.
        let is_local = self.uris.iter().all(|uri| uri.protocol == Protocol::Local);
        let is_limited = self.hops_max > 1 && !context.has_cluster_name && !is_local;
        let name = self
            .exchange
            .clone()
            .unwrap_or_else(|| exchange.name.clone());
        let downstream = Downstream {
            cluster: Name::truncated_from(context.cluster.as_bytes()),
            has_cluster_name: context.has_cluster_name,
            vhost: context.vhost.clone(),
            exchange: exchange.name.clone(),
            hops_max: if is_limited { 1 } else { self.hops_max },
        };
        let source = Source::Upstream(Box::new(spec::Upstream {
            exchange: ExchangeDefinition {
                name: name.clone(),
                ..exchange.clone()
            },
            queue_arguments: self.queue_arguments.clone(),
            downstream: downstream.clone(),
            downstream_label: if context.has_cluster_name {
                context.cluster.to_owned()
            } else {
                format!("{}-{:08x}", context.cluster, context.id)
            },
            deletes_queue_on_removal: self.deletes_queue_on_removal,
            is_limited_to_one_hop: is_limited,
        }));
        let mut spec = self.base_spec(
            context,
            source,
            ForwardingHeader::Exchange(name, downstream),
        )?;
        spec.rewrite.exchange = Some(exchange.name.clone());
        Ok(spec)
    }

    /// Describes the link that federates `queue` from this upstream.
    pub(crate) fn queue_link_spec(
        &self,
        context: &DownstreamContext<'_>,
        queue: &QueueDefinition,
    ) -> Result<Spec, String> {
        let name = self.queue.clone().unwrap_or_else(|| queue.name.clone());
        let source = Source::Queue(Queue::from_template(name.clone(), queue));
        let mut spec = self.base_spec(context, source, ForwardingHeader::Queue(name))?;
        // The negative priority lets the upstream's own consumers get messages first.
        spec.consumer.arguments = TableBuilder::new()
            .field("x-priority", Field::I64(-1))
            .build();
        spec.consumer.name = consumer_name(context, &queue.name.to_string());
        spec.consumer.federated_queue = Some(queue.name.clone());
        spec.destination.unroutable = UnroutableAction::Retry;
        spec.rewrite.exchange = Some(Name::empty());
        spec.rewrite.routing_key = Some(queue.name.clone());
        Ok(spec)
    }

    /// Builds what exchange links and queue links have in common.
    fn base_spec(
        &self,
        context: &DownstreamContext<'_>,
        source: Source,
        forwarding_header: ForwardingHeader,
    ) -> Result<Spec, String> {
        let tag = || spec::shorten_name(format!("federation-link-{}", context.upstream).as_bytes());
        let vhost = menzil_model::text_of(context.vhost.as_bytes());
        Ok(Spec {
            source_uris: self.uris.clone(),
            source,
            consumer: Consumer {
                tag: self.consumer_tag.clone().unwrap_or_else(tag),
                name: consumer_name(context, context.upstream),
                arguments: Table::empty(),
                federated_queue: None,
            },
            destination_uris: vec![Uri::parse("amqp://", Protocol::Local, &vhost)?],
            destination: Destination {
                queue: None,
                unroutable: UnroutableAction::Ignore,
            },
            rewrite: Rewrite {
                exchange: None,
                routing_key: None,
                properties: Vec::new(),
                forwarding_header: Some(forwarding_header),
                adds_timestamp: false,
                adds_annotations: false,
                keeps_user_id: self.trusts_user_id,
                import_into: None,
            },
            options: self.options,
            lifetime: DeleteAfter::default(),
            ignored_keys: Vec::new(),
        })
    }
}

/// Reads the keys that become arguments of an exchange link's queue on the upstream.
fn take_queue_arguments(keys: &mut DefinitionReader) -> Result<Table, String> {
    let mut arguments = TableBuilder::new();
    for (key, min) in [("expires", 1), ("message-ttl", 0)] {
        if let Some(ms) = keys.take_u64(key, min, TTL_MS_MAX)? {
            arguments = arguments.field(&format!("x-{key}"), Field::I64(ms.cast_signed()));
        }
    }
    let kind = keys.take_choice(
        "queue-type",
        &[("classic", "classic"), ("quorum", "quorum")],
    )?;
    let arguments = arguments
        .field("x-internal-purpose", Field::LongString(b"federation"))
        .field(
            "x-queue-type",
            Field::LongString(kind.unwrap_or("classic").as_bytes()),
        );
    Ok(arguments.build())
}

fn consumer_name(context: &DownstreamContext<'_>, name: &str) -> Name {
    spec::shorten_name(format!("federation-{:08x}: {name}", context.id).as_bytes())
}
