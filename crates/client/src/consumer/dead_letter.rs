//! Publishes copies of failed messages to a dead-letter queue.
//!
//! It has a connection of its own, because a broker stops reading from a blocked publisher, and
//! acknowledgements must still reach it.

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    ConnectOptions, Error, Failure, FieldValue, Message, PublishError, Publisher, PublisherOptions,
    Queue, ShortString, Table,
};

pub(super) struct DeadLetters {
    broker: ConnectOptions,
    source: ShortString,
    destination: ShortString,
    publisher: Mutex<Option<Publisher>>,
}

impl DeadLetters {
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
        let result = self.publisher().connected().await;
        result.map_err(|error| error.context(context))
    }

    /// `Ok` means that the queue has a copy.
    pub(super) async fn publish(
        &self,
        original: &Message,
        reason: &str,
        attempts: u32,
    ) -> Result<(), PublishError> {
        let publisher = self.publisher();
        let bare = self.bare_copy(original);
        let mut copy = bare.clone();
        let headers = copy.properties.headers.get_or_insert_default();
        headers.insert("x-consumer-error", reason);
        headers.insert("x-consumer-attempts", attempts);
        self.add_origin(headers, original);
        let result = match publisher.publish(copy).await {
            Err(error) if error.failure == Failure::Refused => publisher.publish(bare).await,
            result => result,
        };
        if let Err(error) = &result
            && matches!(error.failure, Failure::Returned | Failure::Closed)
        {
            // The next publisher declares the queue again.
            *self.publisher.lock() = None;
        }
        result.map(drop)
    }

    /// Closes the connection in the background.
    pub(super) fn close(&self) {
        *self.publisher.lock() = None;
    }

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

    /// A copy without anything that could make it expire, be refused or reach another queue.
    fn bare_copy(&self, original: &Message) -> Message {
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

    fn add_origin(&self, headers: &mut Table, original: &Message) {
        let text = |one: &ShortString| FieldValue::String(Bytes::copy_from_slice(one.as_bytes()));
        let properties = &original.properties;
        let cc = properties.headers.as_ref().and_then(|all| all.get("CC"));
        let expiration = properties.expiration.as_ref().map(text);
        for (name, value) in [
            ("x-original-queue", Some(text(&self.source))),
            ("x-original-exchange", Some(text(&original.exchange))),
            ("x-original-routing-key", Some(text(&original.routing_key))),
            ("x-original-expiration", expiration),
            ("x-original-user-id", properties.user_id.as_ref().map(text)),
            ("x-original-cc", cc),
        ] {
            if let Some(value) = value {
                headers.insert(name, value);
            }
        }
    }
}
