//! A policy: settings for every exchange and queue whose name matches.

use super::FactError;
use crate::wire::{Reader, Writer};
use crate::{Name, Table};

/// What a policy may apply to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ApplyTo {
    /// Exchanges and queues.
    All = 1,
    /// Exchanges.
    Exchanges = 2,
    /// Queues of every type.
    Queues = 3,
    /// Classic queues.
    ClassicQueues = 4,
    /// Quorum queues.
    QuorumQueues = 5,
    /// Streams.
    Streams = 6,
}

impl ApplyTo {
    const ALL: [Self; 6] = [
        Self::All,
        Self::Exchanges,
        Self::Queues,
        Self::ClassicQueues,
        Self::QuorumQueues,
        Self::Streams,
    ];

    /// Returns RabbitMQ's name for this value.
    pub fn name(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::Exchanges => "exchanges",
            Self::Queues => "queues",
            Self::ClassicQueues => "classic_queues",
            Self::QuorumQueues => "quorum_queues",
            Self::Streams => "streams",
        }
    }

    /// Parses RabbitMQ's name for a value.
    pub fn from_name(name: &[u8]) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|value| value.name().as_bytes() == name)
    }

    fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|value| *value as u8 == byte)
    }
}

/// A policy as a user set it. `menzil-core` validates a policy before it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyDefinition {
    /// The name, which is unique in the virtual host. Operator policies have a separate namespace.
    pub name: Name,
    /// Whether this is an operator policy, which constrains ordinary policies.
    pub is_operator: bool,
    /// The regular expression that selects queue and exchange names.
    pub pattern: Vec<u8>,
    /// The kinds of object that the policy can apply to.
    pub apply_to: ApplyTo,
    /// The priority. The matching policy with the highest one applies.
    pub priority: i64,
    /// The settings that the policy applies, such as `max-length`.
    pub definition: Table,
}

impl PolicyDefinition {
    /// Writes the name, flags, pattern, apply-to value, priority and definition, in that order.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_short_string(self.name.as_bytes());
        out.put_u8(u8::from(self.is_operator));
        out.put_long_string(&self.pattern);
        out.put_u8(self.apply_to as u8);
        out.put(&self.priority.to_be_bytes());
        out.put_long_string(self.definition.as_bytes());
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, FactError> {
        let name = Name::new(reader.short_string()?).ok_or(FactError::Invalid("name"))?;
        let flags = reader.u8()?;
        let pattern = reader.long_string()?.to_vec();
        let apply_to =
            ApplyTo::from_byte(reader.u8()?).ok_or(FactError::Invalid("policy apply-to"))?;
        let priority = reader.i64()?;
        Ok(Self {
            name,
            is_operator: flags & 1 != 0,
            pattern,
            apply_to,
            priority,
            definition: Table::copy_from(reader.long_string()?)?,
        })
    }
}
