//! Records the stories of the messages that traces select (ADR 0039). A *story* is the list of
//! steps that one message takes, such as its publish, its deliveries and its acknowledgement. A
//! *trace* is an operator's request to record the messages of an exchange, a queue or a topic. The
//! *driver* is the code outside this crate that performs the shard's I/O.
//!
//! A shard has a [`TraceRecorder`] only from the start of a trace until its stories are discarded.
//! At other times, tracing costs one branch wherever a step could be recorded. A selected message
//! takes the general publish path, and is then tracked through its queue entries.

mod enqueue;
mod entries;
mod envelope;
mod publish;
mod record;
mod selection;

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};

use menzil_model::{ConnectionId, Map, Message, Name};

use super::Shard;
use crate::api::ChannelKey;
use crate::api::story::{
    Bindings, Client, Envelope, ExportedSteps, PendingStepFields, RETENTION_MS, Story, Trace,
    TracingSummary,
};
use record::TraceStore;
use selection::TraceSelector;

pub(crate) use entries::DeliveryRecipient;
pub(crate) use envelope::TraceCandidate;
pub(crate) use publish::RECORDING_COST_STEPS;

/// The most connections whose descriptions are kept for reuse.
const CLIENTS_MAX: usize = 1024;
/// The estimated memory of a [`Client`] with its description.
const CLIENT_BYTES: usize = 512;

/// The traces of a shard and their stories.
#[derive(Debug, Default)]
pub(crate) struct TraceRecorder {
    selector: TraceSelector,
    store: TraceStore,
    /// The message that is being published.
    current_publish: Option<publish::TracedPublish>,
    /// For each open transaction, the position of each traced publish and the number of its story.
    uncommitted: Map<ChannelKey, Vec<(usize, u64)>>,
    /// Refused messages that wait to be dead-lettered, with their stories.
    refused: VecDeque<(Weak<Message>, u64)>,
    /// The bindings of the last traced route.
    last_bindings: Option<CachedBindings>,
    clients: Map<ConnectionId, Arc<Client>>,
    /// The details that only the driver can add to the recorded steps: the peers of connections,
    /// and the commit that confirms wait for.
    pending_step_fields: PendingStepFields,
    /// How far the shard's clock is ahead of the wall clock.
    clock_lead_ms: u64,
}

/// The bindings that a route matched in one generation of the topology.
#[derive(Debug)]
struct CachedBindings {
    route_number: u64,
    generation: u64,
    bindings: Arc<Bindings>,
}

impl TraceRecorder {
    /// Returns the description of a connection. A new description counts against the size of
    /// `story`.
    fn describe_client(
        &mut self,
        story: u64,
        connection: ConnectionId,
        user: &Name,
    ) -> Arc<Client> {
        if let Some(known) = self.clients.get(&connection) {
            return Arc::clone(known);
        }
        if self.clients.len() >= CLIENTS_MAX {
            self.clients.clear();
        }
        let client = Arc::new(Client {
            connection,
            user: user.clone(),
            peer: OnceLock::new(),
        });
        self.clients.insert(connection, Arc::clone(&client));
        self.pending_step_fields.clients.push(Arc::clone(&client));
        self.store.add_bytes(story, CLIENT_BYTES);
        client
    }
}

#[doc(hidden)]
impl Shard {
    /// Replaces the traces. A trace that continues keeps its counters. With `exports_steps`, the
    /// steps of messages that have a `traceparent` header are also collected for
    /// [`Shard::take_exported_steps`].
    pub fn set_traces(&mut self, traces: Vec<Trace>, exports_steps: bool) {
        if !traces.is_empty() || self.monitoring.has_recorder() {
            let recorder = self.monitoring.recorder.get_or_insert_default();
            recorder.selector.set_traces(traces);
            recorder.store.exports_steps = exports_steps;
            self.monitoring.update_flags();
        }
    }

    /// Sets the time of the steps that follow. The driver calls it before each batch of commands.
    #[inline]
    pub fn set_trace_time(&mut self, now: u64) {
        if self.monitoring.has_recorder() {
            self.advance_traces(now);
        }
    }

    #[cold]
    fn advance_traces(&mut self, now: u64) {
        if let Some(recorder) = self.monitoring.recorder_mut() {
            recorder.clock_lead_ms = self.settings.clock_lead_ms;
            recorder.store.now = self.settings.to_wall_clock(now);
            recorder.selector.advance_time(recorder.store.now);
        }
        self.monitoring.update_flags();
    }

    /// Whether the shard has traces or their stories.
    #[inline]
    pub fn has_stories(&self) -> bool {
        self.monitoring.has_recorder()
    }

    /// Takes the fields that the driver must fill in for the steps of this batch of commands: the
    /// peers of connections, and the commit that confirms wait for.
    pub fn take_unfinished_steps(&mut self) -> PendingStepFields {
        match self.monitoring.recorder_mut() {
            Some(recorder) => std::mem::take(&mut recorder.pending_step_fields),
            None => PendingStepFields::default(),
        }
    }

    /// Takes the steps to export since the last call.
    pub fn take_exported_steps(&mut self) -> ExportedSteps {
        match self.monitoring.recorder_mut() {
            Some(recorder) => std::mem::take(&mut recorder.store.exported_steps),
            None => ExportedSteps::default(),
        }
    }

    /// Sets the size limit of the stories, and removes a bounded number of stories that exceed the
    /// limit or whose retention has ended. Returns true if more must be removed.
    pub fn trim_stories(&mut self, now: u64, bytes_max: usize) -> bool {
        self.advance_traces(now);
        let Some(recorder) = self.monitoring.recorder_mut() else {
            return false;
        };
        let has_expired = recorder.selector.latest_end_time() + RETENTION_MS <= recorder.store.now;
        recorder.store.bytes_max = if has_expired { 0 } else { bytes_max };
        let has_more = recorder.store.evict_excess();
        if has_expired && !has_more {
            self.monitoring.recorder = None;
            self.monitoring.update_flags();
        }
        has_more
    }

    /// Returns the traces, and the number and size of their stories.
    pub fn story_summary(&self) -> TracingSummary {
        match &self.monitoring.recorder {
            Some(recorder) => recorder.store.summary(recorder.selector.traces()),
            None => TracingSummary::default(),
        }
    }

    /// Returns up to `count` traced messages whose numbers are below `before`, newest first.
    pub fn traced_messages(&self, before: u64, count: usize) -> Vec<Arc<Envelope>> {
        match &self.monitoring.recorder {
            Some(recorder) => recorder.store.envelopes(before, count),
            None => Vec::new(),
        }
    }

    /// Returns the story with this number.
    pub fn story(&self, id: u64) -> Option<Story> {
        self.monitoring.recorder.as_deref()?.store.story(id)
    }
}
