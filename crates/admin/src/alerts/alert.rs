//! An alert, as the API, the messages and the requests to `alert_url` show it.

use menzil_base::host::node_name;
use menzil_base::log::format_timestamp;
use menzil_ingest::alerts::Excursion;
use menzil_model::{CollectionName, Name, text_of};
use menzil_node::driver::Node;
use serde::{Deserialize, Serialize};

use super::key::Key;
use crate::doctor::words::{format_count, format_duration, quoted};
use crate::finding::{Finding, Kind, ObjectType, Severity, redacted_text};

/// The kind of an alert on readings.
pub(super) const READING: &str = "reading";
/// The kinds of findings whose object is a collection.
const COLLECTION_KINDS: [Kind; 7] = [
    Kind::AlertFieldMissing,
    Kind::DeviceClock,
    Kind::SeriesPaused,
    Kind::SkippedValues,
    Kind::CollectionBacklog,
    Kind::SeriesLimit,
    Kind::UnreadablePayloads,
];
const TOPIC_CHARS_MAX: usize = 255;
/// A client identifier or a topic can have 64 KiB. A receiver could refuse an alert of that size.
const OBJECT_BYTES_MAX: usize = 1024;
const TEXT_BYTES_MAX: usize = 4096;
const SUMMARY_OBJECT: &str = "other-objects";
const SUMMARY_NAMES_MAX: usize = 10;

/// A problem that has begun or ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Alert {
    /// The name of the alert, which is the same at its start and end.
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) key: Key,
    pub(crate) status: Status,
    pub(crate) severity: Severity,
    /// The kind of the doctor's finding, or `reading`.
    pub(crate) kind: String,
    /// The virtual host, or null if the alert concerns a node or the cluster.
    #[cfg_attr(test, schema(required))]
    pub(crate) vhost: Option<String>,
    /// The type of a finding's object, or `collection`.
    pub(crate) object_type: String,
    pub(crate) object: String,
    /// The node that reports the alert.
    pub(crate) node: String,
    /// When the problem began, in milliseconds since 1970.
    pub(crate) since: u64,
    /// When the problem ended, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ended: Option<u64>,
    pub(crate) text: String,
    #[serde(flatten)]
    pub(crate) details: Details,
}

/// The fields that only some alerts have.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = AlertDetails))]
pub(crate) struct Details {
    /// What to do about a finding.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) routing_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    connection: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    link: Option<String>,
    /// The MQTT client that the text names, if `object_type` does not identify it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) client_id: Option<String>,
    /// The name of the alert in its ingest rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// The topic of the device.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) topic: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) field: Option<String>,
    /// The reading that was furthest beyond the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    peak: Option<f64>,
    /// Present if the times of the excursion are not exact.
    #[serde(skip_serializing_if = "Option::is_none")]
    approximate: Option<bool>,
    /// When the alert's silence ends, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) silenced_until: Option<u64>,
    /// Whether the caller may silence the alert.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) may_silence: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, schema(as = AlertStatus))]
pub(crate) enum Status {
    Firing,
    Resolved,
}

impl Alert {
    pub(super) fn from_finding(finding: &Finding, since: u64) -> Self {
        let object_type = if COLLECTION_KINDS.contains(&finding.kind) {
            "collection".to_owned()
        } else if let Some(object) = finding.guarded_object {
            json_name(object)
        } else {
            json_name(finding.object_type)
        };
        // A truncated command could name another object.
        let fix = if finding.fix.len() > TEXT_BYTES_MAX {
            "Run `menzil doctor` to see the fix."
        } else {
            &finding.fix
        };
        Self {
            key: key_of(finding, &object_type),
            status: Status::Firing,
            severity: finding.severity,
            kind: json_name(finding.kind),
            vhost: vhost_of(finding).cloned(),
            object_type,
            object: shorten_object(&finding.object),
            node: node_name().to_owned(),
            since,
            ended: None,
            text: shorten(&finding.text, TEXT_BYTES_MAX),
            details: Details {
                fix: Some(fix.to_owned()),
                routing_key: finding.routing_key.clone(),
                connection: finding.connection.clone(),
                link: finding.link.clone(),
                client_id: finding.client_id.as_deref().map(shorten_object),
                ..Details::default()
            },
        }
    }

    pub(crate) fn from_excursion(
        vhost: &Name,
        collection: &CollectionName,
        excursion: Excursion,
        status: Status,
    ) -> Self {
        let vhost = text_of(vhost.as_bytes());
        let collection = collection.as_str();
        Self {
            key: Key::new(&[
                "vhost",
                &vhost,
                "collection",
                collection,
                &excursion.alert,
                &excursion.topic,
            ]),
            status,
            severity: Severity::Serious,
            kind: READING.to_owned(),
            vhost: Some(vhost),
            object_type: "collection".to_owned(),
            object: collection.to_owned(),
            node: node_name().to_owned(),
            since: unsigned(excursion.start),
            ended: excursion.end.map(unsigned),
            text: describe(collection, &excursion),
            details: Details {
                name: Some(excursion.alert),
                topic: Some(excursion.topic),
                field: excursion.field,
                peak: excursion.peak,
                approximate: excursion.approximate.then_some(true),
                ..Details::default()
            },
        }
    }

    /// Describes an excursion that its collection no longer has.
    pub(super) fn from_lost_excursion(
        key: Key,
        since: u64,
        field: Option<String>,
        long_topic: Option<String>,
    ) -> Option<Self> {
        let [_, vhost, object_type, collection, name, topic] =
            <[String; 6]>::try_from(key.parts()).ok()?;
        let topic = long_topic.unwrap_or(topic);
        Some(Self {
            text: format!(
                "Alert {} of collection {} is withdrawn for {}, because its rule or collection was \
                 deleted, or its state was lost in a restore, repair or failover. The problem may \
                 persist.",
                quoted(&name),
                quoted(&collection),
                quoted(shorten(&topic, Name::BYTES_MAX))
            ),
            key,
            status: Status::Resolved,
            severity: Severity::Serious,
            kind: READING.to_owned(),
            vhost: Some(vhost),
            object_type,
            object: collection,
            node: node_name().to_owned(),
            since,
            ended: None,
            details: Details {
                name: Some(name),
                topic: Some(topic),
                field,
                ..Details::default()
            },
        })
    }

    /// Returns one alert for further objects with a finding of this kind, given the newest first.
    pub(super) fn summary_of_others(&self, objects: &[String]) -> Self {
        let object = SUMMARY_OBJECT;
        let names: Vec<_> = objects
            .iter()
            .take(SUMMARY_NAMES_MAX)
            .map(|name| quoted(shorten(name, Name::BYTES_MAX)))
            .collect();
        Self {
            key: match &self.vhost {
                Some(vhost) => Key::new(&["vhost", vhost, "other", object, &self.kind]),
                None => Key::new(&["node", node_name(), &self.kind, object]),
            },
            object_type: json_name(ObjectType::Node),
            object: object.to_owned(),
            text: format!(
                "The doctor has {} of the kind {}, most recently for {}.",
                format_count(objects.len() as u64, "more finding"),
                self.kind,
                names.join(", ")
            ),
            details: Details {
                fix: Some("Fix the listed findings of this kind to see the others.".to_owned()),
                ..Details::default()
            },
            ..self.clone()
        }
    }

    /// Returns this alert without the names of devices and fields, or of a summary's objects.
    pub(crate) fn redacted(&self) -> Self {
        let text = if self.is_summary() {
            format!("The doctor has more findings of the kind {}.", self.kind)
        } else {
            redacted_text(&self.object)
        };
        Self {
            text,
            ..self.clone()
        }
    }

    pub(super) fn is_summary(&self) -> bool {
        self.object == SUMMARY_OBJECT && self.object_type == "node"
    }

    pub(super) fn is_firing(&self) -> bool {
        self.status == Status::Firing
    }
}

/// The current time, as alerts and silences state it.
pub(crate) fn calendar_ms(node: &Node) -> u64 {
    node.clock.to_calendar_ms(node.clock.now_ms())
}

/// Returns the name that a variant has in JSON.
pub(super) fn json_name(variant: impl Serialize) -> String {
    let value = serde_json::to_value(variant).unwrap_or_default();
    value.as_str().unwrap_or_default().to_owned()
}

/// Returns a finding's key. It omits routing keys and connections, which change while the problem
/// stays the same.
fn key_of(finding: &Finding, object_type: &str) -> Key {
    let kind = json_name(finding.kind);
    let object = finding.link.as_ref().unwrap_or(&finding.object);
    if let Some(vhost) = vhost_of(finding) {
        let object_type = if object_type == "node" {
            "other"
        } else {
            object_type
        };
        return Key::new(&["vhost", vhost, object_type, object, &kind]);
    }
    let is_known_only_here = matches!(finding.kind, Kind::NoQuorum | Kind::LaggingFollower)
        || (finding.kind == Kind::NoLeader && object == node_name());
    if finding.object_type == ObjectType::Cluster && !is_known_only_here {
        Key::new(&["cluster", &kind, object])
    } else {
        Key::new(&["node", node_name(), &kind, object])
    }
}

/// A damaged file is an alert of its node, because the leader of its virtual host does not find it.
fn vhost_of(finding: &Finding) -> Option<&String> {
    if finding.is_of_local_file {
        return None;
    }
    finding.vhost.as_ref()
}

/// Returns a finding's `object` as its alert has it.
pub(super) fn shorten_object(object: &str) -> String {
    shorten(object, OBJECT_BYTES_MAX)
}

fn shorten(text: &str, bytes_max: usize) -> String {
    match text.get(..text.floor_char_boundary(bytes_max)) {
        Some(start) if start.len() < text.len() => format!("{start}…"),
        _ => text.to_owned(),
    }
}

fn describe(collection: &str, excursion: &Excursion) -> String {
    let topic: String = excursion.topic.chars().take(TOPIC_CHARS_MAX).collect();
    let subject = match &excursion.field {
        Some(field) => format!("{} of {}", quoted(field), quoted(topic)),
        None => quoted(topic),
    };
    let state = match (excursion.above, excursion.below) {
        (Some(limit), _) => format!("above {limit}"),
        (None, Some(limit)) => format!("below {limit}"),
        (None, None) => "silent".to_owned(),
    };
    let start = format_time(excursion.start);
    let peak = excursion
        .peak
        .map_or_else(String::new, |peak| format!(", and reached {peak}"));
    let problem = match excursion.end {
        _ if excursion.withdrawn => format!(
            "was {state} at {start}. The alert is withdrawn, because its rule or its readings have \
             changed, or it has no series"
        ),
        Some(end) => format!(
            "was {state} for {}, from {start} to {}{peak}",
            format_duration(end.abs_diff(excursion.start) / 1000),
            format_time(end)
        ),
        None => format!("has been {state} since {start}{peak}"),
    };
    let remark = if excursion.approximate && !excursion.withdrawn {
        " The times are approximate."
    } else {
        ""
    };
    format!(
        "Alert {} of collection {}: {subject} {problem}.{remark}",
        quoted(&excursion.alert),
        quoted(collection)
    )
}

/// Formats a time as in `2027-01-02 08:15:00 UTC`.
fn format_time(time_ms: i64) -> String {
    let timestamp = format_timestamp(unsigned(time_ms)).replace('T', " ");
    let seconds = timestamp.split('.').next().unwrap_or_default();
    format!("{seconds} UTC")
}

fn unsigned(time_ms: i64) -> u64 {
    u64::try_from(time_ms).unwrap_or(0)
}
