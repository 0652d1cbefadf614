//! Reduces the memory of idle connections. An [`Inbound`], the half of a connection that decodes
//! input, is replaced by a small struct between packets, and rebuilt when it is needed.

use std::sync::Arc;

use bytes::Bytes;
use menzil_core::Options;
use menzil_model::{ConnectionId, Name};

use super::alias::TopicAliases;
use super::precheck::Precheck;
use super::resource_alarm::AlarmState;
use super::{Inbound, Phase, decoding_rules};
use crate::codec::Version;
use crate::session::config::MqttConfig;
use crate::session::keep_alive_timeout_ms;
use crate::session::traffic::Traffic;

/// An [`Inbound`], or the few values from which an idle one is rebuilt.
#[derive(Debug)]
pub struct CompactInbound(Form);

#[derive(Debug)]
enum Form {
    Expanded(Box<Inbound>),
    Idle(Idle),
}

/// A connected client with no partial packet, topic alias, authentication method or rate limit.
/// Fields without a comment come from [`Inbound`].
#[derive(Debug)]
struct Idle {
    config: Arc<MqttConfig>,
    connection: ConnectionId,
    client_id: Bytes,
    user: Name,
    /// The number of QoS 1 and 2 publishes received.
    publish_count: u64,
    last_received_ms: u64,
    /// The number of QoS 1 and 2 publishes that are not known to be fully acknowledged. The count
    /// can saturate only before MQTT 5.0, where the Receive Maximum is not enforced and the value
    /// is not used.
    unanswered: u32,
    peer_packet_bytes_max: u32,
    keep_alive_seconds: u16,
    version: Version,
    implied_options: Options,
    has_expiry: bool,
    precheck: Precheck,
    is_alarm_raised: bool,
}

impl CompactInbound {
    /// Wraps an inbound half.
    pub fn new(inbound: Inbound) -> Self {
        Self(Form::Expanded(Box::new(inbound)))
    }

    /// Returns the inbound half, rebuilding it if it is idle.
    #[inline]
    pub fn expand(&mut self) -> &mut Inbound {
        match self.0 {
            Form::Expanded(ref mut inbound) => inbound,
            Form::Idle(_) => self.rebuild(),
        }
    }

    fn rebuild(&mut self) -> &mut Inbound {
        if let Form::Idle(idle) = &mut self.0 {
            self.0 = Form::Expanded(Box::new(idle.take_inbound()));
        }
        // The form is now `Expanded`, so this call returns at once.
        self.expand()
    }

    /// Returns the inbound half, or `None` if it has been compacted. A compacted connection is only
    /// waiting for input.
    #[inline]
    pub fn as_expanded(&self) -> Option<&Inbound> {
        match &self.0 {
            Form::Expanded(inbound) => Some(inbound),
            Form::Idle(_) => None,
        }
    }

    /// Compacts the inbound half if it is idle. Call [`Inbound::take_traffic`] first, because a
    /// connection with uncollected traffic counters is not compacted.
    pub fn compact(&mut self) {
        if let Form::Expanded(inbound) = &mut self.0
            && let Some(idle) = Idle::take_from(inbound)
        {
            self.0 = Form::Idle(idle);
        }
    }

    /// See [`Inbound::client_id`].
    pub fn client_id(&self) -> &Bytes {
        match &self.0 {
            Form::Expanded(inbound) => inbound.client_id(),
            Form::Idle(idle) => &idle.client_id,
        }
    }

    /// See [`Inbound::deadline`].
    pub fn deadline(&self) -> Option<u64> {
        match &self.0 {
            Form::Expanded(inbound) => inbound.deadline(),
            Form::Idle(idle) if idle.keep_alive_seconds == 0 => None,
            Form::Idle(idle) => {
                Some(idle.last_received_ms + keep_alive_timeout_ms(idle.keep_alive_seconds))
            }
        }
    }

    /// See [`Inbound::wants_bytes`].
    pub fn wants_bytes(&self) -> bool {
        self.as_expanded().is_none_or(Inbound::wants_bytes)
    }

    /// See [`Inbound::is_blocked`].
    pub fn is_blocked(&self) -> bool {
        self.as_expanded().is_some_and(Inbound::is_blocked)
    }

    /// See [`Inbound::is_scanning_for_disconnect`].
    pub fn is_scanning_for_disconnect(&self) -> bool {
        self.as_expanded()
            .is_some_and(Inbound::is_scanning_for_disconnect)
    }

    /// See [`Inbound::throttled_until_ms`].
    pub fn throttled_until_ms(&self) -> Option<u64> {
        self.as_expanded()?.throttled_until_ms()
    }

    /// See [`Inbound::wants_to_resume`].
    pub fn wants_to_resume(&self) -> bool {
        self.as_expanded().is_some_and(Inbound::wants_to_resume)
    }

    /// See [`Inbound::assembling_bytes`].
    pub fn assembling_bytes(&self) -> u64 {
        self.as_expanded().map_or(0, Inbound::assembling_bytes)
    }
}

impl Idle {
    /// Takes the state of an idle connection. Returns `None`, and changes nothing, if it is busy.
    fn take_from(inbound: &mut Inbound) -> Option<Self> {
        let is_connected = inbound.phase == Phase::Running
            && inbound.is_registered
            && inbound.connect_deadline_ms.is_none();
        let has_partial_input = !inbound.buffered.is_empty() || inbound.partial_publish.is_some();
        if !is_connected || has_partial_input {
            return None;
        }

        let is_reading = !inbound.is_read_paused
            && inbound.precheck != Precheck::Waiting
            && matches!(
                inbound.alarm,
                AlarmState::Clear | AlarmState::CheckingRoutes | AlarmState::Raised
            );
        let has_other_state = inbound.authentication.is_some()
            || inbound.throttle.is_some()
            || inbound.aliases.len() > 0
            || inbound.traffic != Traffic::default();
        if !is_reading || has_other_state {
            return None;
        }

        let keep_alive_seconds = u16::try_from(inbound.keep_alive_seconds()).ok()?;
        let unanswered = inbound.publish_count.saturating_sub(inbound.answered);
        Some(Self {
            config: Arc::clone(&inbound.config),
            connection: inbound.connection,
            client_id: std::mem::take(&mut inbound.client_id),
            user: inbound.user.clone(),
            publish_count: inbound.publish_count,
            last_received_ms: inbound.last_received_ms,
            unanswered: u32::try_from(unanswered).unwrap_or(u32::MAX),
            peer_packet_bytes_max: inbound.peer_packet_bytes_max,
            keep_alive_seconds,
            version: inbound.version,
            implied_options: inbound.implied_options,
            has_expiry: inbound.has_expiry,
            precheck: inbound.precheck,
            is_alarm_raised: inbound.alarm == AlarmState::Raised,
        })
    }

    fn take_inbound(&mut self) -> Inbound {
        Inbound {
            config: Arc::clone(&self.config),
            connection: self.connection,
            phase: Phase::Running,
            buffered: Vec::new(),
            bytes_needed: 0,
            version: self.version,
            implied_options: self.implied_options,
            rules: decoding_rules(&self.config, self.config.packet_bytes_max),
            client_id: std::mem::take(&mut self.client_id),
            user: self.user.clone(),
            peer_packet_bytes_max: self.peer_packet_bytes_max,
            has_expiry: self.has_expiry,
            pending_connect: None,
            authentication: None,
            aliases: TopicAliases::default(),
            partial_publish: None,
            forwarded_properties: Vec::new(),
            publish_count: self.publish_count,
            answered: self.publish_count - u64::from(self.unanswered),
            keep_alive_timeout_ms: keep_alive_timeout_ms(self.keep_alive_seconds),
            now_ms: self.last_received_ms,
            last_received_ms: self.last_received_ms,
            is_read_paused: false,
            precheck: self.precheck,
            alarm: if self.is_alarm_raised {
                AlarmState::Raised
            } else {
                AlarmState::Clear
            },
            throttle: None,
            connect_deadline_ms: None,
            is_registered: true,
            traffic: Traffic::default(),
        }
    }
}
