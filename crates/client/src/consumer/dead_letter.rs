//! Publishes copies of failed messages to a dead-letter queue.
//!
//! Dead letters use a separate connection, because a broker stops reading from a blocked publisher,
//! and acknowledgements must still reach the broker.

use std::time::SystemTime;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    ConnectOptions, Error, Failure, FieldValue, Message, PublishError, Publisher, PublisherOptions,
    Queue, ShortString, Table,
};

/// Publishes the failed messages of the queue `source` to the queue `destination`.
pub(super) struct DeadLetterPublisher {
    broker: ConnectOptions,
    source: ShortString,
    destination: ShortString,
    publisher: Mutex<Option<Publisher>>,
}

impl DeadLetterPublisher {
    pub(super) fn new(mut broker: ConnectOptions, source: ShortString, queue: &Queue) -> Self {
        broker.topology = vec![queue.clone().into()];
        broker.name = broker.name.map(|name| format!("{name} (dead letters)"));
        Self {
            broker,
            source,
            destination: queue.name.clone(),
            publisher: Mutex::new(None),
        }
    }

    /// Connects and declares the queue.
    pub(super) async fn connect(&self) -> Result<(), Error> {
        if self.source == self.destination {
            let text = "a queue cannot be its own dead-letter queue; choose another name";
            return Err(Error::invalid(text));
        }
        let context = format!("dead-letter queue {:?}", self.destination);
        self.publisher()
            .connected()
            .await
            .map_err(|error| error.context(context))
    }

    /// Publishes a copy of a failed message, and returns when the dead-letter queue has it.
    pub(super) async fn publish(
        &self,
        original: &Message,
        reason: &str,
        attempts: u32,
    ) -> Result<(), PublishError> {
        let publisher = self.publisher();
        let sanitized = self.sanitized_copy(original);
        let mut copy = sanitized.clone();
        let headers = copy.properties.headers.get_or_insert_default();
        headers.insert("x-consumer-error", reason);
        headers.insert("x-consumer-attempts", attempts);
        self.add_origin_headers(headers, original);

        // The added headers can cause a refusal, for example if they exceed the frame size. The
        // copy without them is then published instead.
        let result = match publisher.publish(copy).await {
            Err(error) if error.failure == Failure::Refused => publisher.publish(sanitized).await,
            result => result,
        };
        if let Err(error) = &result
            && matches!(error.failure, Failure::Returned | Failure::Closed)
        {
            // The queue was deleted, or the publisher has stopped. Drop the publisher, so that the
            // next attempt starts a new one and declares the queue again.
            *self.publisher.lock() = None;
        }
        result.map(drop)
    }

    /// Closes the connection in the background.
    pub(super) fn close(&self) {
        *self.publisher.lock() = None;
    }

    /// Returns the publisher, and starts one if necessary. The publisher leaves message IDs
    /// unchanged, and leaves retries to the consumer.
    fn publisher(&self) -> Publisher {
        let start = || {
            let options = PublisherOptions {
                assign_ids: false,
                retries: 0,
                ..PublisherOptions::default()
            };
            Publisher::start(self.broker.clone(), options)
        };
        self.publisher.lock().get_or_insert_with(start).clone()
    }

    /// Copies a message without anything that could make it expire, be refused or reach another
    /// queue.
    fn sanitized_copy(&self, original: &Message) -> Message {
        // The default exchange routes the copy by the queue's name.
        let mut copy = Message::new("", self.destination.clone(), original.body.clone());
        copy.properties = original.properties.clone();
        copy.properties.expiration = None;
        copy.properties.user_id = None;
        if let Some(headers) = &mut copy.properties.headers {
            headers.remove("CC");
            headers.remove("BCC");
        }
        copy
    }

    /// Adds headers that record where the message came from, and its original user ID and `CC`.
    fn add_origin_headers(&self, headers: &mut Table, original: &Message) {
        let properties = &original.properties;
        let earlier_deaths = match headers.get("x-death") {
            Some(FieldValue::Array(deaths)) => deaths,
            _ => Vec::new(),
        };
        headers.insert("x-death", self.build_death_header(original, earlier_deaths));
        if let Some(user_id) = &properties.user_id {
            headers.insert("x-original-user-id", string_field(user_id));
        }
        if let Some(original_headers) = &properties.headers
            && let Some(cc) = original_headers.get("CC")
        {
            headers.insert("x-original-cc", cc);
        }
    }

    /// Builds the `x-death` header as a broker does: newest first, with one entry for each queue
    /// and reason.
    fn build_death_header(
        &self,
        original: &Message,
        earlier_deaths: Vec<FieldValue>,
    ) -> Vec<FieldValue> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut death = Table::new()
            .with("queue", string_field(&self.source))
            .with("reason", "rejected")
            .with("time", FieldValue::Timestamp(now.as_secs()))
            .with("exchange", string_field(&original.exchange))
            .with("routing-keys", vec![string_field(&original.routing_key)]);
        if let Some(expiration) = &original.properties.expiration {
            death.insert("original-expiration", string_field(expiration));
        }
        let mut count = 1;
        let mut deaths = Vec::new();
        for entry in earlier_deaths {
            if let FieldValue::Table(previous) = &entry
                && previous.get("queue") == death.get("queue")
                && previous.get("reason") == death.get("reason")
                && let Some(FieldValue::I64(previous_count)) = previous.get("count")
            {
                count = previous_count.saturating_add(1);
            } else {
                deaths.push(entry);
            }
        }
        deaths.insert(0, death.with("count", count).into());
        deaths
    }
}

fn string_field(value: &ShortString) -> FieldValue {
    FieldValue::String(Bytes::copy_from_slice(value.as_bytes()))
}
