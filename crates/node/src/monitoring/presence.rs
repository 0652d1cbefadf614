//! The arrivals and departures of one virtual host's MQTT clients that wait to be published. The
//! topics, fields and most reasons have EMQX's names.

use std::collections::VecDeque;
use std::net::IpAddr;

use menzil_base::host;
use menzil_core::{DepartureReason, PresenceEvent};
use menzil_model::text_of;
use serde::Serialize;

use super::system_topics::{BROKERS, build_topic};

const QUEUE_BYTES_MAX: usize = 32 << 20;

#[derive(Default)]
pub(crate) struct PresenceQueue {
    messages: VecDeque<PresenceMessage>,
    bytes: usize,
}

#[derive(Serialize)]
pub(crate) struct PresenceMessage {
    clientid: String,
    username: String,
    ipaddress: Option<IpAddr>,
    ts: u64,
    #[serde(flatten)]
    change: Change,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Change {
    Connected {
        connected_at: u64,
    },
    Disconnected {
        disconnected_at: u64,
        reason: &'static str,
    },
}

impl PresenceQueue {
    /// Returns false if the queue is full.
    pub(crate) fn push(&mut self, message: PresenceMessage) -> bool {
        let has_room = self.bytes < QUEUE_BYTES_MAX;
        if has_room {
            self.bytes += message.memory_bytes();
            self.messages.push_back(message);
        }
        has_room
    }

    pub(crate) fn pop(&mut self) -> Option<PresenceMessage> {
        let Some(message) = self.messages.pop_front() else {
            self.messages.shrink_to_fit();
            return None;
        };
        self.bytes -= message.memory_bytes();
        Some(message)
    }
}

impl PresenceMessage {
    pub(crate) fn new(event: &PresenceEvent, address: Option<IpAddr>, time_ms: u64) -> Self {
        Self {
            clientid: text_of(&event.client_id),
            username: text_of(event.user.as_bytes()),
            ipaddress: address,
            ts: time_ms,
            change: match event.departure {
                None => Change::Connected {
                    connected_at: time_ms,
                },
                Some(reason) => Change::Disconnected {
                    disconnected_at: time_ms,
                    reason: reason_name(reason),
                },
            },
        }
    }

    pub(crate) fn topic(&self) -> String {
        let change = match self.change {
            Change::Connected { .. } => "connected",
            Change::Disconnected { .. } => "disconnected",
        };
        build_topic(
            BROKERS,
            &[host::node_name(), "clients", &self.clientid, change],
        )
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.clientid.len() + self.username.len()
    }
}

fn reason_name(reason: DepartureReason) -> &'static str {
    match reason {
        DepartureReason::Normal => "normal",
        DepartureReason::SocketClosed => "tcp_closed",
        DepartureReason::KeepAliveTimeout => "keepalive_timeout",
        DepartureReason::TakenOver => "takenover",
        DepartureReason::Discarded => "discarded",
        DepartureReason::Administrative => "kicked",
        DepartureReason::NotAuthorized => "not_authorized",
        DepartureReason::ProtocolError => "protocol_error",
        DepartureReason::QuotaExceeded => "quota_exceeded",
        DepartureReason::ServerUnavailable => "server_unavailable",
    }
}
