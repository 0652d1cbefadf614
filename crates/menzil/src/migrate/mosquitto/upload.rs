//! Sends the content of mosquitto's persistence file to Menzil, in requests of a bounded size.

use base64ct::{Base64, Encoding as _};
use menzil_core::mqtt_import::DeliveryStage;
use menzil_ctl::{Client as Api, Error};
use menzil_mqtt::mosquitto_db::{Database, Entry, Message, Session};
use serde_json::{Value, json};

use super::super::source::{array_field, number_field, text_field};
use super::findings::{SkippedItem, SkippedItems};
use super::owners::Owners;
use super::{Arguments, Counts};

/// A request is sent once its estimated size reaches this.
const REQUEST_BYTES: usize = 2 << 20;
/// The estimated size of an item in JSON, apart from its names and payload.
const ITEM_BYTES: usize = 512;
/// The maximum size of a message. A larger one would not fit into a request.
const MESSAGE_BYTES_MAX: usize = 128 << 20;

pub(super) struct Upload<'a> {
    target: &'a Api,
    vhost: &'a str,
    database: &'a Database<'a>,
    owners: Owners<'a>,
    /// The retained messages for the next request.
    retained: Vec<Value>,
    /// The sessions for the next request.
    sessions: Vec<Value>,
    /// The estimated size of the next request.
    bytes: usize,
    counts: Counts,
    left_out: SkippedItems,
}

impl<'a> Upload<'a> {
    pub(super) fn new(
        target: &'a Api,
        vhost: &'a str,
        database: &'a Database<'a>,
        arguments: &'a Arguments,
    ) -> Self {
        Self {
            target,
            vhost,
            database,
            owners: Owners::new(database, arguments),
            retained: Vec::new(),
            sessions: Vec::new(),
            bytes: 0,
            counts: Counts::default(),
            left_out: SkippedItems::new(),
        }
    }

    /// Sends the items for whose position `is_wanted` returns true. Positions count the sessions
    /// first, and then the retained messages. Returns what was imported and what was left out, once
    /// the server has committed it.
    pub(super) fn run(
        mut self,
        is_wanted: impl Fn(usize) -> bool,
    ) -> Result<(Counts, SkippedItems), Error> {
        let database = self.database;
        for (position, index) in (database.sessions.len()..).zip(database.retained.values()) {
            if let Some(message) = database.messages.get(*index)
                && is_wanted(position)
            {
                self.add_retained(message);
                self.send_if_full()?;
            }
        }
        for (position, session) in database.sessions.values().enumerate() {
            if is_wanted(position) {
                self.add_session(session)?;
                self.send_if_full()?;
            }
        }
        self.send()?;
        Ok((self.counts, self.left_out))
    }

    fn add_retained(&mut self, message: &Message<'_>) {
        // Version 3 of the file format does not store the publisher's user.
        let has_publisher = self.database.format > 3 && !message.publisher.id.is_empty();
        let publisher = if has_publisher {
            self.owners.client_owner(&message.publisher)
        } else {
            None
        };
        let extra_fields = json!({ "qos": message.qos, "publisher": publisher });
        match self.encode_message(message, extra_fields) {
            Ok(item) => self.retained.push(item),
            Err(reason) => self.leave_out(reason, "retained", message.topic, b""),
        }
    }

    /// Adds a session to the next request. A session with many messages is split over several
    /// requests: each part but the last sets `more`, and the next part passes the number from the
    /// server's response as `continues`.
    fn add_session(&mut self, session: &Session<'_>) -> Result<(), Error> {
        let id = session.client.id;
        let client = match self.owners.session_owner(session) {
            Ok(client) => client,
            Err(reason) => {
                self.leave_out(reason, "session", id, b"");
                return Ok(());
            }
        };

        let mut subscriptions = Vec::new();
        for subscription in &session.subscriptions {
            self.bytes += ITEM_BYTES + subscription.filter.len();
            match str::from_utf8(subscription.filter) {
                Ok(filter) => subscriptions.push(json!({
                    "filter": filter,
                    "options": subscription.options.0,
                    "id": subscription.id,
                })),
                Err(_) => self.leave_out("invalid", "subscription", id, subscription.filter),
            }
        }

        let mut queue = session.queue.iter();
        let mut continues = None;
        loop {
            let messages = self.next_messages(id, &mut queue);
            let more = queue.len() > 0;
            self.bytes += ITEM_BYTES + id.len();
            self.sessions.push(json!({
                "client": client,
                "expiry_seconds": session.expiry,
                "expires_at": session.expires_at.map(seconds_to_ms),
                "subscriptions": subscriptions,
                "received": session.awaiting_pubrel,
                "messages": messages,
                "more": more,
                "continues": continues,
            }));
            if !more {
                return Ok(());
            }
            continues = self.send()?;
            // The server expects no further part if it has left the session out.
            if continues.is_none() {
                return Ok(());
            }
        }
    }

    /// Encodes the next messages in the `queue` of the session `id`, until the request is full.
    fn next_messages(&mut self, id: &[u8], queue: &mut std::slice::Iter<'_, Entry>) -> Vec<Value> {
        let database = self.database;
        let mut messages = Vec::new();
        while self.bytes < REQUEST_BYTES
            && let Some(entry) = queue.next()
            && let Some(message) = database.messages.get(entry.message)
        {
            let extra_fields = json!({
                "qos": entry.qos,
                "retain": entry.retain,
                "packet_id": if entry.stage == DeliveryStage::Queued { 0 } else { entry.packet_id },
                "released": entry.stage == DeliveryStage::Released,
            });
            match self.encode_message(message, extra_fields) {
                Ok(item) => messages.push(item),
                Err(reason) => self.leave_out(reason, "message", id, b""),
            }
        }
        messages
    }

    /// Adds the content of a message to the object `item`. An error is the ID of the reason to
    /// leave the message out.
    fn encode_message(
        &mut self,
        message: &Message<'_>,
        mut item: Value,
    ) -> Result<Value, &'static str> {
        let topic = str::from_utf8(message.topic).map_err(|_| "invalid")?;
        let bytes = topic.len() + message.payload.len() + message.properties.len();
        if bytes > MESSAGE_BYTES_MAX {
            return Err("limit");
        }
        self.bytes += ITEM_BYTES + bytes;
        let content: [(&str, Value); 4] = [
            ("topic", topic.into()),
            ("payload", Base64::encode_string(message.payload).into()),
            (
                "properties",
                Base64::encode_string(message.properties).into(),
            ),
            ("expires_at", message.expires_at.map(seconds_to_ms).into()),
        ];
        if let Some(fields) = item.as_object_mut() {
            fields.extend(content.map(|(key, value)| (key.to_owned(), value)));
        }
        Ok(item)
    }

    /// Counts an item that is not imported. `filter` is empty unless the item is a subscription.
    fn leave_out(&mut self, reason: &str, kind: &str, name: &[u8], filter: &[u8]) {
        let key = SkippedItem {
            reason: reason.to_owned(),
            kind: kind.to_owned(),
            name: String::from_utf8_lossy(name).into_owned(),
            filter: String::from_utf8_lossy(filter).into_owned(),
        };
        *self.left_out.entry(key).or_default() += 1;
    }

    fn send_if_full(&mut self) -> Result<(), Error> {
        if self.bytes >= REQUEST_BYTES {
            self.send()?;
        }
        Ok(())
    }

    /// Sends the collected items. If the last session is unfinished, returns the number with which
    /// the next request continues it.
    fn send(&mut self) -> Result<Option<u64>, Error> {
        let body = json!({
            "retained": std::mem::take(&mut self.retained),
            "sessions": std::mem::take(&mut self.sessions),
        });
        self.bytes = 0;
        let outcome = self.target.post(&["mqtt", "import", self.vhost], &body)?;
        let count = |field| number_field(&outcome, field).unwrap_or(0);
        self.counts.retained += count("retained");
        self.counts.sessions += count("sessions");
        self.counts.subscriptions += count("subscriptions");
        self.counts.messages += count("messages");
        for item in array_field(&outcome, "left_out") {
            let key = SkippedItem {
                reason: text_field(item, "reason").to_owned(),
                kind: text_field(item, "kind").to_owned(),
                name: text_field(item, "name").to_owned(),
                filter: text_field(item, "filter").to_owned(),
            };
            *self.left_out.entry(key).or_default() += number_field(item, "count").unwrap_or(1);
        }
        Ok(number_field(&outcome, "unfinished"))
    }
}

fn seconds_to_ms(seconds: u64) -> u64 {
    seconds.saturating_mul(1000)
}
