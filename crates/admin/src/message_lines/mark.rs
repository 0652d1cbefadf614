//! The *mark* of an exported message: the JSON field `menzil`, which holds the data that the
//! message's AMQP 0-9-1 form cannot express.

use base64ct::{Base64, Encoding as _};
use menzil_model::{Message, Properties};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// How a line of an export begins.
pub const EXPORT_LINE_PREFIX: &[u8] = br#"{"menzil":"#;

/// The export metadata of one message. Unknown fields, which a later release may write, are refused
/// so that an import does not silently lose them.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Mark {
    /// Whether the message was on disk, whatever its delivery mode.
    pub durable: bool,
    /// The extension of the stored properties, with the sections of AMQP 1.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(serialize_with = "write_base64", deserialize_with = "read_base64")]
    pub(super) amqp1: Vec<u8>,
    /// The MQTT topic name and properties, the `BCC` keys, and whether the broker wrote `x-death`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(serialize_with = "write_base64", deserialize_with = "read_base64")]
    pub(super) notes: Vec<u8>,
}

impl Mark {
    /// The mark that is assumed for a line without one, as release 0.3.0 wrote them. Such a message
    /// may have been durable, so it is imported as durable.
    pub(super) const UNKNOWN: Self = Self {
        durable: true,
        amqp1: Vec::new(),
        notes: Vec::new(),
    };

    pub(crate) fn from_message(message: &Message, is_durable: bool) -> Self {
        let (extension, _) = Properties::split(message.properties());
        Self {
            durable: is_durable,
            amqp1: extension.to_vec(),
            notes: message.notes().to_vec(),
        }
    }
}

fn write_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&Base64::encode_string(bytes))
}

fn read_base64<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    Base64::decode_vec(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}
