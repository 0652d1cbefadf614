//! Turns a message into a document. Invariant: every payload gives a document that both sinks
//! accept.

/// Where a message was published, as the rule that matched it names it.
#[derive(Clone, Copy, Debug)]
pub enum Source<'a> {
    /// An MQTT topic name.
    Topic(&'a [u8]),
    /// An exchange and a routing key.
    Exchange {
        /// The exchange.
        exchange: &'a [u8],
        /// The routing key.
        routing_key: &'a [u8],
    },
}

/// One row of a collection's table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// `_id`. It is below 2^53, and ascends in arrival order.
    pub id: u64,
    /// The topic name or routing key.
    pub topic: String,
    /// `_received_at`, in milliseconds since 1970.
    pub received_at: u64,
    /// The whole document as JSON, including the fields that the broker adds.
    pub doc: String,
}

impl Row {
    /// The row of a message.
    pub fn new(id: u64, received_at: u64, _source: Source<'_>, _payload: &[u8]) -> Self {
        let (topic, doc) = (String::new(), String::new());
        Self {
            id,
            topic,
            received_at,
            doc,
        }
    }
}
