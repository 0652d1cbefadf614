//! The audit records of a virtual host that have not been copied to the catalog yet (ADR 0040).
//!
//! The *catalog* stores the server-wide state, including the audit trail. A record is first written
//! to the virtual host's own log and waits in an outbox until the catalog has committed it. The
//! caller encodes the records; this module only gives them ascending numbers.
//!
//! Invariant: a record precedes the changes of its action in the log, so an action is never durable
//! without its record.

use std::collections::VecDeque;

use bytes::Bytes;
use menzil_model::fact::{Binding, Destination};
use menzil_model::{ConnectionId, Fact, Name, QueueId};

use crate::api::{ChannelKey, Context, Log};
use crate::shard::Shard;

/// The section of the metadata facts (`Fact::Catalogued`) that hold audit records.
const RECORD_SECTION: &str = "audit";
/// The section of the metadata facts that say up to which number the catalog has the records.
const STORED_SECTION: &str = "audit-stored";

/// The maximum number of records that wait for the catalog.
const RECORDS_MAX: usize = 2000;

/// The estimated checkpoint size of a record, without its content.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// The audit records that wait to be copied to the catalog.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditOutbox {
    /// Each record with its number, oldest first.
    records: VecDeque<(u64, Bytes)>,
    /// The highest number that the catalog is known to have.
    last_stored_number: u64,
}

impl AuditOutbox {
    /// Applies a [`Fact::Catalogued`]. Other sections are ignored.
    pub(crate) fn apply(&mut self, section: &Name, key: &[Name], value: Option<&[u8]>) {
        let Some(number) = key.first().and_then(|key| key.to_string().parse().ok()) else {
            return;
        };
        if section.as_bytes() == RECORD_SECTION.as_bytes() {
            let record = Bytes::copy_from_slice(value.unwrap_or_default());
            self.records.push_back((number, record));
        } else if section.as_bytes() == STORED_SECTION.as_bytes() {
            self.records
                .retain(|(record_number, _)| *record_number > number);
            self.records.shrink_to_fit();
            self.last_stored_number = self.last_stored_number.max(number);
        }
    }

    pub(crate) fn write_to_checkpoint(self, sink: &mut dyn FnMut(&Fact)) {
        if self.last_stored_number > 0 {
            sink(&stored_fact(self.last_stored_number));
        }
        for (number, record) in self.records {
            sink(&numbered_fact(RECORD_SECTION, number, record));
        }
    }

    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        let sizes = self
            .records
            .iter()
            .map(|(_, record)| RECORD_OVERHEAD_BYTES + record.len());
        sizes.sum::<usize>() as u64
    }
}

impl Shard {
    /// Appends an audit record without starting a commit. Returns false if the disk or the outbox
    /// is full. An audit record never uses the disk space that is reserved for acknowledgements and
    /// deletions.
    #[doc(hidden)]
    pub fn add_audit_record(&mut self, now: u64, record: &Bytes, log: &mut dyn Log) -> bool {
        let AuditOutbox {
            records,
            last_stored_number,
        } = &self.audit;
        if records.len() >= RECORDS_MAX || !log.has_room(record.len() as u64) {
            return false;
        }
        let last_number = records
            .back()
            .map_or(*last_stored_number, |(number, _)| *number);
        // Numbers follow the clock, so that they still ascend after a recovery has lost records.
        let now_micros = now.saturating_mul(1000);
        let number = (last_number + 1).max(now_micros);
        let fact = numbered_fact(RECORD_SECTION, number, record.clone());
        let index = log.append_lazy(&fact);
        self.apply(index, fact);
        true
    }

    /// The audit records that wait for the catalog, with their numbers.
    #[doc(hidden)]
    pub fn audit_records(&self) -> Vec<(u64, Bytes)> {
        self.audit.records.iter().cloned().collect()
    }

    /// Removes the audit records up to this number, which the catalog has committed.
    #[doc(hidden)]
    pub fn remove_audit_records(&mut self, number: u64, log: &mut dyn Log) {
        let fact = stored_fact(number);
        let index = log.append_lazy(&fact);
        self.apply(index, fact);
    }

    /// Records that a connection is about to delete a queue, and counts its messages in all states.
    pub(crate) fn audit_queue_deletion(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        id: QueueId,
    ) {
        if let Some(queue) = self.view_queue_by_id(id) {
            let messages = queue.ready + queue.unsettled;
            self.audit_queue_action(cx, connection, "queue.deleted", id, messages);
        }
    }

    /// Records that a connection is about to delete or purge a queue, unless it is exclusive.
    pub(crate) fn audit_queue_action(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        action: &'static str,
        id: QueueId,
        messages: u64,
    ) {
        let queue = self.queues.by_id.get(&id);
        if let Some(queue) = queue.filter(|queue| queue.owner.is_none()) {
            let name = &queue.definition.name;
            let record =
                cx.effects
                    .audit_record(connection, action, name.as_bytes(), Some(messages), &[]);
            self.add_or_defer_audit_record(cx, record);
        }
    }

    /// Records that a connection has begun to import into a queue.
    ///
    /// This is called for every imported message. The channel and the connection remember the
    /// queue, so that one import causes one record even if it opens several channels.
    pub(crate) fn audit_import(&mut self, cx: &mut Context<'_>, key: ChannelKey, queue: &[u8]) {
        let Some(id) = self.topology.queue(queue) else {
            return;
        };
        let Some(channel) = self.clients.channel(key) else {
            return;
        };
        if channel.import_queue == Some(id) {
            return;
        }
        channel.import_queue = Some(id);

        let Some(connection) = self.clients.connections.get_mut(&key.connection) else {
            return;
        };
        if let Some((_, audited_queue)) = connection.import_queue.as_deref()
            && *audited_queue == id
        {
            return;
        }
        connection.import_queue = Some(Box::new((Name::truncated_from(queue), id)));
        // The record has no message count and no further details.
        let record = cx
            .effects
            .audit_record(key.connection, "messages.imported", queue, None, &[]);
        self.add_or_defer_audit_record(cx, record);
    }

    /// Records that a connection is about to delete an exchange.
    pub(crate) fn audit_exchange_deletion(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        name: &[u8],
    ) {
        let record = cx
            .effects
            .audit_record(connection, "exchange.deleted", name, None, &[]);
        self.add_or_defer_audit_record(cx, record);
    }

    /// Records that a connection is about to remove a binding, unless its queue is exclusive.
    pub(crate) fn audit_unbinding(
        &mut self,
        cx: &mut Context<'_>,
        connection: ConnectionId,
        binding: &Binding,
    ) {
        let exchange_name = |id| {
            self.topology
                .exchange_by_id(id)
                .map(|exchange| &exchange.name)
        };
        // The kind is "e" for an exchange and "q" for a queue, as in the HTTP API's paths.
        let (kind, destination) = match binding.destination {
            Destination::Exchange(id) => ("e", exchange_name(id)),
            Destination::Queue(id) => {
                let queue = self
                    .queues
                    .by_id
                    .get(&id)
                    .filter(|queue| queue.owner.is_none());
                ("q", queue.map(|queue| &queue.definition.name))
            }
        };
        let (Some(source), Some(destination)) = (exchange_name(binding.source), destination) else {
            return;
        };

        let details = [
            ("kind", kind.as_bytes()),
            ("destination", destination.as_bytes()),
            ("routing_key", binding.key.as_bytes()),
        ];
        let record = cx.effects.audit_record(
            connection,
            "binding.deleted",
            source.as_bytes(),
            None,
            &details,
        );
        self.add_or_defer_audit_record(cx, record);
    }

    /// Adds a record to the outbox or, if there is no space, hands it back to the caller to store
    /// later. `record` is `None` if the action is not audited.
    fn add_or_defer_audit_record(&mut self, cx: &mut Context<'_>, record: Option<Bytes>) {
        if let Some(record) = record
            && !self.add_audit_record(cx.now, &record, cx.log)
        {
            cx.effects.defer_audit_record(&record);
        }
    }
}

/// Builds the fact which says that the catalog has all records up to `number`.
fn stored_fact(number: u64) -> Fact {
    numbered_fact(STORED_SECTION, number, Bytes::from_static(b"true"))
}

fn numbered_fact(section: &'static str, number: u64, value: Bytes) -> Fact {
    Fact::Catalogued {
        section: Name::from(section),
        key: vec![Name::truncated_from(number.to_string().as_bytes())],
        value: Some(value),
    }
}
