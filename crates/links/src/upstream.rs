//! The definitions of federation upstreams and their sets, with RabbitMQ's keys.

use menzil_model::fact::{ExchangeDefinition, QueueDefinition};
use menzil_model::{Name, Table, TableBuilder, Value as Field};
use serde_json::{Map, Value};

use crate::keys::DefinitionReader;
use crate::rewrite::{ForwardingHeader, Rewrite};
use crate::spec::{
    self, Consumer, DeleteAfter, Destination, Downstream, Options, Queue, Source, Spec,
    UnroutableAction,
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
    cleans_up: bool,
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
    const FORM: &str = r#"value: it must be a list such as [{"upstream": "NAME"}]"#;
    let member = |member: &Value| {
        let mut keys = member.as_object().ok_or(FORM)?.clone();
        let Some(Value::String(name)) = keys.remove("upstream") else {
            return Err("upstream: every member needs the name of an upstream".to_owned());
        };
        if keys.contains_key("uri") {
            return Err("uri: a set cannot replace it: define another upstream".to_owned());
        }
        // Validate the overrides by parsing them as an upstream with a placeholder URI.
        let mut whole = keys.clone();
        whole.insert("uri".to_owned(), "amqp://".into());
        Upstream::parse(&whole.into(), "/")?;
        Ok((name, keys))
    };
    value.as_array().ok_or(FORM)?.iter().map(member).collect()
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
            options: Options::parse(&mut keys, "prefetch-count")?,
            hops_max: keys.take_number("max-hops", 1, HOPS_MAX)?.unwrap_or(1),
            queue_arguments: arguments.build(),
            trusts_user_id: keys.take_bool("trust-user-id")?,
            cleans_up: cleanup.unwrap_or(true),
        };
        keys.finish("a federation upstream")?;
        Ok(upstream)
    }

    pub(crate) fn uris(&self) -> &[Uri] {
        &self.uris
    }

    /// Describes the link that federates `exchange` from this upstream.
    pub(crate) fn exchange_link_spec(
        &self,
        site: &DownstreamContext<'_>,
        exchange: &ExchangeDefinition,
    ) -> Result<Spec, String> {
        // Loops are detected by cluster name, so without one a link is limited to one hop. That is
        // unnecessary within one broker, where the names of the virtual hosts are enough.
        let is_local = self.uris.iter().all(|uri| uri.protocol == Protocol::Local);
        let is_limited = self.hops_max > 1 && !site.has_cluster_name && !is_local;
        let name = self
            .exchange
            .clone()
            .unwrap_or_else(|| exchange.name.clone());
        let downstream = Downstream {
            cluster: Name::truncated_from(site.cluster.as_bytes()),
            has_cluster_name: site.has_cluster_name,
            vhost: site.vhost.clone(),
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
            downstream_label: if site.has_cluster_name {
                site.cluster.to_owned()
            } else {
                format!("{}-{:08x}", site.cluster, site.id)
            },
            deletes_queue_on_removal: self.cleans_up,
            is_limited_to_one_hop: is_limited,
        }));
        let mut spec = self.spec(site, source, ForwardingHeader::Exchange(name, downstream))?;
        spec.rewrite.exchange = Some(exchange.name.clone());
        Ok(spec)
    }

    /// Describes the link that federates `queue` from this upstream.
    pub(crate) fn queue_link_spec(
        &self,
        site: &DownstreamContext<'_>,
        queue: &QueueDefinition,
    ) -> Result<Spec, String> {
        let name = self.queue.clone().unwrap_or_else(|| queue.name.clone());
        let source = Source::Queue(Queue::from_template(name.clone(), queue));
        let mut spec = self.spec(site, source, ForwardingHeader::Queue(name))?;
        // The negative priority lets the upstream's own consumers get messages first.
        spec.consumer.arguments = TableBuilder::new()
            .field("x-priority", Field::I64(-1))
            .build();
        spec.consumer.name = consumer_name(site, &queue.name.to_string());
        spec.consumer.federated_queue = Some(queue.name.clone());
        spec.destination.unroutable = UnroutableAction::Retry;
        spec.rewrite.exchange = Some(Name::empty());
        spec.rewrite.routing_key = Some(queue.name.clone());
        Ok(spec)
    }

    /// Builds what exchange links and queue links have in common. `mark` is the header entry that
    /// the link adds to each message.
    fn spec(
        &self,
        site: &DownstreamContext<'_>,
        source: Source,
        mark: ForwardingHeader,
    ) -> Result<Spec, String> {
        let tag = || spec::shorten_name(format!("federation-link-{}", site.upstream).as_bytes());
        let vhost = menzil_model::text_of(site.vhost.as_bytes());
        Ok(Spec {
            source_uris: self.uris.clone(),
            source,
            consumer: Consumer {
                tag: self.consumer_tag.clone().unwrap_or_else(tag),
                name: consumer_name(site, site.upstream),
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
                forwarding_header: Some(mark),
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

fn consumer_name(site: &DownstreamContext<'_>, name: &str) -> Name {
    spec::shorten_name(format!("federation-{:08x}: {name}", site.id).as_bytes())
}
