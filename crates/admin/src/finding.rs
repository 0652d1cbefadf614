//! A problem and its fix, as the API sends it.
//!
//! The doctor, which is the node's periodic self-check, produces these *findings*. A *link* is a
//! shovel, federation link or MQTT bridge, and a *collection* stores messages as queryable
//! documents.

use menzil_model::{Name, text_of};
use serde::{Deserialize, Serialize};

/// The kinds whose text names topics, devices or fields of the collection that is their object.
pub(crate) const KINDS_WITH_DEVICES: [Kind; 4] = [
    Kind::DeviceClock,
    Kind::SeriesLimit,
    Kind::SkippedValues,
    Kind::UnreadablePayloads,
];

/// A problem and how to fix it.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Finding {
    pub(crate) kind: Kind,
    pub(crate) severity: Severity,
    /// The virtual host, or null if the finding concerns the whole node.
    #[cfg_attr(test, schema(required))]
    pub(crate) vhost: Option<String>,
    /// The name of the exchange, queue, MQTT client or setting.
    pub(crate) object: String,
    pub(crate) object_type: ObjectType,
    /// What happens, how much, since when, and the likely cause.
    pub(crate) text: String,
    /// What to do. Commands and settings are in backticks.
    pub(crate) fix: String,
    /// The routing key of the lost messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) routing_key: Option<String>,
    /// The name of the connection that is involved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) connection: Option<String>,
    /// The `id` of the link in `/api/links`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) link: Option<String>,
    /// The MQTT client that the text names, if `object_type` does not identify it.
    #[serde(skip)]
    pub(crate) client_id: Option<String>,
    /// Whether it is about this node's file of a virtual host, which another node may lead.
    #[serde(skip)]
    pub(crate) is_of_local_file: bool,
    /// What `object` is, if that needs permissions and follows from neither its type nor the kind.
    #[serde(skip)]
    pub(crate) guarded_object: Option<GuardedObject>,
}

/// Findings of equal severity are listed in this order.
// Each kind needs a test that carries out its fix, marked with `@clears("KIND")` from
// tests/interop/cases/support/doctor_repairs.py.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, schema(as = FindingKind))]
pub(crate) enum Kind {
    NoQuorum,
    NoLeader,
    Alarm,
    PublishersBlocked,
    NodeDown,
    QuorumCritical,
    UnderReplicated,
    LaggingFollower,
    SilentLoss,
    MqttSessionDrops,
    MessagesDiscarded,
    TransientLoss,
    AlertDelivery,
    NotApplied,
    TrialRestore,
    StartedEmpty,
    BackupReplaced,
    BackupConflict,
    BackupVanished,
    BackupBehind,
    BackupDamaged,
    BackupMismatch,
    PartialRouting,
    QueueFull,
    CollectionDamage,
    CollectionBacklog,
    SeriesPaused,
    SeriesLimit,
    AlertFieldMissing,
    UnreadablePayloads,
    SkippedValues,
    DeviceClock,
    Suspended,
    LinkFailing,
    LinkPaused,
    QueuePaused,
    OnHold,
    DeadLetterBacklog,
    ConsumerThreshold,
    LengthThreshold,
    AgeThreshold,
    GrowingBacklog,
    WideBindingBacklog,
    SuspendedConsumer,
    StuckConsumer,
    RetryLoop,
    OldMessages,
    HotQueue,
    CapturedMessages,
    TopologyChurn,
    ConnectionChurn,
    RoutingCost,
    BusyVhost,
    CertificateExpiry,
    UnusableCa,
    BackupRetention,
    BackupOnDataDisk,
    BackupRemovable,
    LowLimit,
    ClockSkew,
    OneVoter,
    TwoVoters,
    ZoneMajority,
    MixedVersions,
    UnbalancedLeaders,
}

/// `serious` means that messages are lost or clients are refused, now or soon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, schema(as = FindingSeverity))]
pub(crate) enum Severity {
    Serious,
    Warning,
}

/// What `object` names. For `node`, it is a setting, a limit, a collection, a virtual host or a
/// certificate's subject. For `cluster`, it is a node or the word `cluster`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, schema(as = FindingObjectType))]
pub(crate) enum ObjectType {
    Exchange,
    Queue,
    MqttSession,
    Node,
    Cluster,
}

/// An object that has the type `node` in a finding, and its own type in an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum GuardedObject {
    Collection,
    MqttTopic,
}

impl Finding {
    /// A warning about the node.
    pub(crate) fn new(kind: Kind, object: &str, text: String, fix: String) -> Self {
        Self {
            kind,
            severity: Severity::Warning,
            vhost: None,
            object: object.to_owned(),
            object_type: ObjectType::Node,
            text,
            fix,
            routing_key: None,
            connection: None,
            link: None,
            client_id: None,
            is_of_local_file: false,
            guarded_object: None,
        }
    }

    /// A warning about a queue.
    pub(crate) fn for_queue(kind: Kind, queue: &Name, text: String, fix: String) -> Self {
        Self {
            object_type: ObjectType::Queue,
            ..Self::new(kind, &text_of(queue.as_bytes()), text, fix)
        }
    }

    /// A warning about an exchange.
    pub(crate) fn for_exchange(kind: Kind, exchange: &Name, text: String, fix: String) -> Self {
        let name = exchange_name(exchange);
        Self {
            object_type: ObjectType::Exchange,
            ..Self::new(kind, &name, text, fix)
        }
    }

    pub(crate) fn serious_if(mut self, is_serious: bool) -> Self {
        if is_serious {
            self.severity = Severity::Serious;
        }
        self
    }
}

/// Returns the text of the [`KINDS_WITH_DEVICES`] for a user who may not read the collection.
pub(crate) fn redacted_text(collection: &str) -> String {
    format!(
        "Collection '{collection}' has a problem with some of its readings. The details need read \
         permission on the collection."
    )
}

/// The API calls the default exchange `amq.default`.
pub(crate) fn exchange_name(name: &Name) -> String {
    if name.is_empty() {
        "amq.default".to_owned()
    } else {
        text_of(name.as_bytes())
    }
}
