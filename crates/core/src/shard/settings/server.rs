//! What the server's settings add to every virtual host: defaults, disabled features, and stamps
//! on messages.
//!
//! A *stamp* is a property or header, such as a timestamp, that the broker adds to a message.

use std::num::NonZeroU32;
use std::sync::Arc;

use menzil_model::fact::{ExchangeKind, PolicyDefinition};
use menzil_model::table::write_value;
use menzil_model::wire::Writer as _;
use menzil_model::{Fact, Name, Properties, Table, Value};

use crate::api::{Context, Object, QueueDeclare, Refusal};
use crate::mqtt::RetainedSourceCheck;
use crate::policy::Pattern;
use crate::queue::queue_type;
use crate::shard::{ObjectLimits, Shard, ShardSettings};

const QUEUE_TYPE: &str = "x-queue-type";
const MASTER_LOCATOR: &str = "x-queue-master-locator";

/// Defaults and restrictions from the server's settings.
#[derive(Clone, Debug, Default)]
pub struct ShardRules {
    /// The default acknowledgement timeout, for queues that set none. It does not apply to streams.
    pub consumer_timeout_ms: Option<u64>,
    /// Policies that a new virtual host gets if the pattern matches its name.
    pub default_policies: Vec<(Pattern, PolicyDefinition)>,
    /// The names of the features that the setting `disabled_features` turns off.
    pub disabled_features: Vec<String>,
    /// What is added to each published message, if anything.
    pub publish_interceptors: Option<Box<PublishInterceptors>>,
    /// Whether the I/O driver passes deliveries through [`ShardRules::with_sent_time`].
    pub adds_sent_time: bool,
    /// Whether the arrivals and departures of MQTT clients are recorded for the I/O driver.
    pub reports_presence: bool,
    /// Whether the byte limit of an MQTT session counts as mosquitto's does.
    #[doc(hidden)]
    pub sessions_count_payloads: bool,
    /// Whether the messages of MQTT clients are stored and delivered as if they had QoS 2.
    #[doc(hidden)]
    pub upgrades_qos: bool,
    /// An MQTT client gets no further QoS 1 or 2 message while this many bytes are in flight to it.
    #[doc(hidden)]
    pub in_flight_bytes_max: Option<NonZeroU32>,
    /// If set, the publishers of retained messages are recorded, and checked for each new subscription.
    #[doc(hidden)]
    pub retained_source_check: Option<Arc<dyn RetainedSourceCheck>>,
    /// The limits for all virtual hosts together, if there are any.
    pub object_limits: Option<Arc<ObjectLimits>>,
    /// The maximum number of messages in a transaction. It is limited because a commit cannot be
    /// interrupted to serve other clients.
    pub transaction_messages_max: Option<u64>,
    /// The maximum number of partitions of a super stream. `None` selects RabbitMQ's default.
    pub partitions_max: Option<usize>,
    /// The maximum decompressed size of a stream's sub-entry batch. It can only lower the built-in
    /// limit.
    pub batch_bytes_max: Option<u32>,
    /// The virtual host that has `amq.rabbitmq.log`.
    pub log_virtual_host: Option<Name>,
    /// A function that drops a large structure on another thread. With `None`, the shard frees such
    /// structures itself.
    pub disposer: Option<fn(Box<dyn Send>)>,
}

/// The stamps that are added to published messages. They correspond to RabbitMQ's interceptors for
/// incoming messages.
#[derive(Clone, Debug)]
pub struct PublishInterceptors {
    /// When to set the property `timestamp` and the header `timestamp_in_ms`.
    pub timestamp: InterceptorMode,
    /// When to set the header `x-routed-by`.
    pub routed_by: InterceptorMode,
    /// The value of the header `x-routed-by`.
    pub node_name: String,
    /// When to set the header `x-opt-mqtt-client-id`.
    pub mqtt_client_id: InterceptorMode,
}

/// When a stamp is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterceptorMode {
    /// The stamp is never set.
    Off,
    /// The stamp is set unless the publisher has supplied a value.
    IfMissing,
    /// The stamp is always set, and replaces the publisher's value.
    Overwrite,
}

impl InterceptorMode {
    fn applies(self, is_present: bool) -> bool {
        match self {
            Self::Off => false,
            Self::IfMissing => !is_present,
            Self::Overwrite => true,
        }
    }
}

impl ShardRules {
    /// Returns the properties of a delivery with the header `x-opt-rabbitmq-sent-time`.
    pub fn with_sent_time(stored: &[u8], wall_clock_ms: u64) -> Vec<u8> {
        let mut properties = Properties::of_stored(stored);
        let time = Value::I64(wall_clock_ms.cast_signed());
        let headers = headers_with(&properties, &[(b"x-opt-rabbitmq-sent-time", time)]);
        properties.headers = Some(&headers);
        properties.replacing(stored)
    }

    pub(crate) fn is_feature_disabled(&self, feature: &str) -> bool {
        self.disabled_features
            .iter()
            .any(|disabled| disabled == feature)
    }

    /// Refuses a client's new queue if it needs a disabled feature.
    pub(crate) fn check_queue(&self, declare: &QueueDeclare) -> Result<(), Refusal> {
        if self.disabled_features.is_empty() {
            return Ok(());
        }
        let type_feature = format!("{}_queues", queue_type(&declare.arguments));
        let has_locator = declare.arguments.find(MASTER_LOCATOR.as_bytes()).is_some();
        let is_transient = !declare.durable && !declare.exclusive;
        for (is_used, argument, feature) in [
            (true, QUEUE_TYPE, type_feature.as_str()),
            (is_transient, "durable", "transient_queues"),
            (has_locator, MASTER_LOCATOR, "queue_master_locator"),
        ] {
            if is_used && self.is_feature_disabled(feature) {
                let object = Object::Queue(declare.queue.clone());
                return Err(disabled_feature_refusal(object, argument, feature));
            }
        }
        Ok(())
    }

    /// Refuses a client's new exchange if it needs a disabled feature.
    pub(crate) fn check_exchange(&self, name: &Name, kind: &[u8]) -> Result<(), Refusal> {
        let feature = "local_random_exchanges";
        if kind == ExchangeKind::LocalRandom.name().as_bytes() && self.is_feature_disabled(feature)
        {
            return Err(disabled_feature_refusal(
                Object::Exchange(name.clone()),
                "type",
                feature,
            ));
        }
        Ok(())
    }

    /// Turns a classic redeclaration of a quorum queue into a quorum one, if the feature
    /// `queue_type_check` is disabled.
    pub(crate) fn relax_redeclaration(&self, current: &Table, declare: &mut QueueDeclare) {
        if !self.is_feature_disabled("queue_type_check")
            || queue_type(current) != "quorum"
            || queue_type(&declare.arguments) != "classic"
        {
            return;
        }

        let other_arguments = declare.arguments.without(QUEUE_TYPE.as_bytes());
        let mut content = other_arguments.as_bytes().to_vec();
        content.put_short_string(QUEUE_TYPE.as_bytes());
        write_value(&mut content, Value::LongString(b"quorum"));
        if let Ok(arguments) = Table::copy_from(&content) {
            declare.arguments = arguments;
            // A quorum queue is never auto-delete, so this flag would make the redeclaration fail.
            declare.auto_delete = false;
        }
    }
}

fn disabled_feature_refusal(object: Object, argument: &'static str, feature: &str) -> Refusal {
    Refusal::InvalidArgument {
        object,
        argument: Name::from(argument),
        reason: format!("the server's setting disabled_features lists {feature}"),
    }
}

impl Shard {
    /// Gives a virtual host that was just created its operator policies.
    pub(crate) fn add_default_policies(&mut self, cx: &mut Context<'_>, name: &Name) {
        for (pattern, policy) in self.settings.rules.default_policies.clone() {
            if pattern.is_match(name.as_bytes()) {
                self.journal_and_apply(cx, Fact::PolicySet(policy), true);
            }
        }
    }
}

impl ShardSettings {
    /// Returns the properties of a published message with its stamps, or `None` if none are
    /// configured.
    #[inline]
    pub(crate) fn apply_publish_interceptors(
        &self,
        now: u64,
        properties: &[u8],
        client_id: Option<&[u8]>,
    ) -> Option<Vec<u8>> {
        let interceptors = self.rules.publish_interceptors.as_ref()?;
        Some(interceptors.add_stamps(self.to_wall_clock(now), properties, client_id))
    }
}

impl PublishInterceptors {
    /// Returns the encoded properties `stored` with the stamps added. `client_id` is `None` unless
    /// an MQTT client published the message.
    #[cold]
    fn add_stamps(&self, wall_clock_ms: u64, stored: &[u8], client_id: Option<&[u8]>) -> Vec<u8> {
        let mut properties = Properties::of_stored(stored);
        let mut added = Vec::new();
        let time = Value::I64(wall_clock_ms.cast_signed());
        let node = Value::LongString(self.node_name.as_bytes());
        let candidates: [(InterceptorMode, &[u8], _); 3] = [
            (self.timestamp, b"timestamp_in_ms", Some(time)),
            (self.routed_by, b"x-routed-by", Some(node)),
            (
                self.mqtt_client_id,
                b"x-opt-mqtt-client-id",
                client_id.map(Value::LongString),
            ),
        ];
        for (mode, name, value) in candidates {
            let is_present = properties
                .header_fields()
                .any(|(existing, _)| existing == name);
            if let Some(value) = value
                && mode.applies(is_present)
            {
                added.push((name, value));
            }
        }

        let headers = headers_with(&properties, &added);
        if !headers.is_empty() {
            properties.headers = Some(&headers);
        }
        if self.timestamp.applies(properties.timestamp.is_some()) {
            properties.timestamp = Some(wall_clock_ms / 1000);
        }
        properties.replacing(stored)
    }
}

/// Encodes the message's headers and the added ones, which replace those of the same name.
fn headers_with(properties: &Properties<'_>, added: &[(&[u8], Value<'_>)]) -> Vec<u8> {
    let mut headers = Vec::new();
    for (name, encoded) in properties.header_fields().encoded() {
        if added.iter().all(|(new, _)| *new != name) {
            headers.put(encoded);
        }
    }

    for (name, value) in added {
        headers.put_short_string(name);
        write_value(&mut headers, *value);
    }
    headers
}
