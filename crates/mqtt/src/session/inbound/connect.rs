//! Handles CONNECT (§3.1), up to accepting or refusing the client.
//!
//! The *driver* is the task that owns the socket and performs the actions that the protocol code
//! requests. The *core* holds the sessions, subscriptions and messages of a virtual host. A *mount
//! point* is a prefix that a listener adds to the topics of its clients, who do not see it.

use std::sync::Arc;

use bytes::Bytes;

use menzil_core::{Body, Options, SessionOpen, SessionRequest, TopicPublish};
use menzil_model::Name;
use menzil_model::fact;

use super::auth::Authentication;
use super::publish::may_publish;
use super::{Inbound, Phase, mount};
use crate::codec::{
    Connect, Decoded, Property, PropertyId, PropertyList, Qos, REMAINING_BYTES_MAX, ReasonCode,
    Rule, Version, Will, decode_connect,
};
use crate::session::action::{Accepted, Action, Admission, Login, Outgoing, Secret, Sink};
use crate::session::fault::Fault;
use crate::session::keep_alive_timeout_ms;

/// The parameters of CONNECT, stored until authentication completes.
#[derive(Debug)]
pub(super) struct PendingConnect {
    /// The request that opens the session in the core once the client is accepted.
    pub(super) open_request: SessionOpen,
    /// The identifier that the user name has replaced.
    replaced_client_id: Option<Bytes>,
    /// CONNACK's properties so far.
    properties: PropertyList,
    pub(super) topic_alias_max: u16,
    /// Whether negative acknowledgements include a reason string.
    pub(super) sends_reason_strings: bool,
    pub(super) keep_alive_s: u16,
    /// The user name, repeated in each authentication step.
    user: Option<Bytes>,
    password: Option<Secret>,
}

impl Inbound {
    /// Handles the first packet. Returns its length, or 0 if it is incomplete.
    pub(super) fn handle_first_packet(
        &mut self,
        input: &[u8],
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) -> Result<usize, Fault> {
        match decode_connect(input, &self.rules) {
            Ok(Decoded::Packet(connect, length)) => {
                self.traffic.packets += 1;
                self.traffic.connects += 1;
                self.handle_connect(&connect, entropy, out);
                Ok(length)
            }
            Ok(Decoded::Incomplete(needed)) => {
                self.bytes_needed = needed;
                Ok(0)
            }
            Err(violation) => {
                if let Rule::ProtocolLevel(_) = violation.rule {
                    // For an unknown version, reply in the oldest CONNACK format, which has no
                    // reason string.
                    self.refuse_without_text(ReasonCode::UnsupportedVersion, out);
                    return Ok(input.len());
                }
                Err(violation.into())
            }
        }
    }

    fn handle_connect(
        &mut self,
        connect: &Connect<'_>,
        entropy: &mut dyn FnMut() -> u128,
        out: &mut dyn Sink,
    ) {
        self.version = connect.version;
        if connect.is_bridge {
            // A bridge's subscriptions get No Local and Retain As Published, which SUBSCRIBE cannot
            // request before MQTT 5.0.
            self.implied_options = Options::BRIDGE;
        }
        self.peer_packet_bytes_max = connect
            .properties
            .number(PropertyId::MaximumPacketSize)
            .unwrap_or(u32::MAX);

        if !self.config.versions.contains(&connect.version) {
            self.refuse_without_text(ReasonCode::UnsupportedVersion, out);
            return;
        }
        let Some(client_id) = self.choose_client_id(connect, entropy) else {
            let text = "CONNECT: a client identifier is needed [MQTT-3.1.3-8]";
            self.refuse(ReasonCode::ClientIdNotValid, text, out);
            return;
        };
        self.client_id = client_id;
        let mut replaced_client_id = None;
        if self.config.uses_user_as_client_id {
            let is_text = |user: &&[u8]| !user.is_empty() && str::from_utf8(user).is_ok();
            let user = self
                .config
                .certificate_user
                .as_deref()
                .or(connect.user_name);
            let Some(user) = user.filter(is_text) else {
                self.refuse(
                    ReasonCode::NotAuthorized,
                    "CONNECT: a user name is needed",
                    out,
                );
                return;
            };
            replaced_client_id = Some(std::mem::replace(
                &mut self.client_id,
                Bytes::copy_from_slice(user),
            ));
        }
        if let Some(will) = &connect.will
            && let Err(fault) = self.check_will(will)
        {
            self.refuse(fault.reason, &fault.text, out);
            return;
        }

        self.pending_connect = Some(Box::new(
            self.build_pending_connect(connect, replaced_client_id),
        ));
        let method = connect.properties.bytes(PropertyId::AuthenticationMethod);
        self.rules.has_auth = method.is_some();
        let data = connect.properties.bytes(PropertyId::AuthenticationData);
        self.authentication = method.map(|method| Box::new(Authentication::new(method)));
        self.request_authentication(data.unwrap_or_default(), out);
    }

    /// Asks the driver to check the login or its next authentication step.
    pub(super) fn request_authentication(&mut self, data: &[u8], out: &mut dyn Sink) {
        let step = self
            .authentication
            .as_deref_mut()
            .map(|authentication| authentication.next_step(data));
        let pending_connect = self.pending_connect.as_deref();
        let is_renewal = pending_connect.is_none();
        self.phase = match pending_connect {
            Some(_) => Phase::Authenticating,
            None => Phase::Reauthenticating,
        };
        out.action(Action::Authenticate(Box::new(Login {
            version: self.version,
            client_id: self.client_id.clone(),
            replaced_client_id: pending_connect
                .and_then(|pending| pending.replaced_client_id.clone()),
            user: pending_connect.and_then(|pending_connect| pending_connect.user.clone()),
            password: pending_connect.and_then(|pending_connect| pending_connect.password.clone()),
            step,
            is_renewal,
        })));
    }

    /// Returns the client's identifier or generates one. Returns `None` if the client had to supply
    /// one (§3.1.3.1; MQTT-3.1.3-7 of 3.1.1; 3.1 §3.1).
    fn choose_client_id(
        &self,
        connect: &Connect<'_>,
        entropy: &mut dyn FnMut() -> u128,
    ) -> Option<Bytes> {
        if !connect.client_id.is_empty() {
            return Some(Bytes::copy_from_slice(connect.client_id));
        }
        let may_be_empty = match connect.version {
            Version::V3_1 => false,
            Version::V3_1_1 => connect.clean_start,
            Version::V5 => true,
        };
        let is_assigned = may_be_empty && self.config.assigns_client_ids;
        let prefix = &self.config.assigned_id_prefix;
        is_assigned.then(|| Bytes::from(format!("{prefix}{:032x}", entropy())))
    }

    fn check_will(&self, will: &Will<'_>) -> Result<(), Fault> {
        super::publish::check_properties(&will.properties)?;
        // This only checks that the topic is still valid with the mount point before it.
        mount::prefix_topic(&self.config, will.topic.as_bytes())?;
        if will.qos > self.config.qos_max {
            let text = "CONNECT: Will QoS exceeds the maximum QoS [MQTT-3.2.2-12]";
            return Err(Fault::new(ReasonCode::QosNotSupported, text));
        }
        if will.payload.len() as u64 > self.config.payload_bytes_max {
            let text = "CONNECT: the Will Payload is larger than allowed";
            return Err(Fault::new(ReasonCode::PacketTooLarge, text));
        }
        if will.retain && !self.config.retain_available {
            let text =
                "CONNECT: Will Retain is set, but retained messages are disabled [MQTT-3.2.2-13]";
            return Err(Fault::new(ReasonCode::RetainNotSupported, text));
        }
        Ok(())
    }

    fn build_pending_connect(
        &self,
        connect: &Connect<'_>,
        replaced_client_id: Option<Bytes>,
    ) -> PendingConnect {
        let config = &self.config;
        let expiry = requested_expiry(connect).min(config.session_expiry_max_s);
        let keep_alive_s = self.effective_keep_alive(connect);
        let wants_reason_strings = connect
            .properties
            .number(PropertyId::RequestProblemInformation)
            != Some(0);
        let receive_max = u16_property(connect, PropertyId::ReceiveMaximum).unwrap_or(u16::MAX);
        let topic_alias_max = u16_property(connect, PropertyId::TopicAliasMaximum).unwrap_or(0);
        PendingConnect {
            replaced_client_id,
            // `accept_client` fills in the user and the permissions after authentication.
            open_request: SessionOpen {
                repeats_refused: connect.repeats_refused(),
                client_id: self.client_id.clone(),
                user: Name::empty(),
                clean_start: connect.clean_start,
                expiry,
                receive_max: receive_max.min(config.in_flight_max.max(1)),
                will: connect
                    .will
                    .as_ref()
                    .map(|will| Box::new(self.build_will(will))),
                exchange: config.exchange.clone(),
                rights: None,
            },
            properties: self.conn_ack_properties(connect, expiry, keep_alive_s),
            topic_alias_max: topic_alias_max.min(config.topic_alias_out_max),
            sends_reason_strings: wants_reason_strings && config.reason_strings,
            keep_alive_s,
            user: connect.user_name.map(Bytes::copy_from_slice),
            password: connect.password.map(Secret::new),
        }
    }

    /// Returns the properties of CONNACK, given the effective session expiry and keep alive.
    fn conn_ack_properties(
        &self,
        connect: &Connect<'_>,
        expiry: u32,
        keep_alive_s: u16,
    ) -> PropertyList {
        let mut properties = PropertyList::default();
        if !connect.version.is_5() {
            return properties;
        }
        if expiry != requested_expiry(connect) {
            properties.push(Property::Long(PropertyId::SessionExpiryInterval, expiry));
        }
        if connect.client_id.is_empty() {
            properties.push(Property::Text(
                PropertyId::AssignedClientIdentifier,
                &self.client_id,
            ));
        }
        if keep_alive_s != connect.keep_alive_s {
            properties.push(Property::Short(PropertyId::ServerKeepAlive, keep_alive_s));
        }
        let wants_response_information = connect
            .properties
            .number(PropertyId::RequestResponseInformation)
            == Some(1);
        if wants_response_information && let Some(text) = &self.config.response_information {
            properties.push(Property::Text(
                PropertyId::ResponseInformation,
                text.as_bytes(),
            ));
        }
        self.push_limits(&mut properties);
        self.push_unavailable_features(&mut properties);
        properties
    }

    /// Adds CONNACK properties for the server limits that differ from the defaults (§3.2.2.3).
    fn push_limits(&self, properties: &mut PropertyList) {
        let config = &self.config;
        if config.receive_max != u16::MAX {
            properties.push(Property::Short(
                PropertyId::ReceiveMaximum,
                config.receive_max.max(1),
            ));
        }
        if config.qos_max != Qos::ExactlyOnce {
            let allows_qos_1 = config.qos_max == Qos::AtLeastOnce;
            properties.push(Property::Flag(PropertyId::MaximumQos, allows_qos_1));
        }
        if config.packet_bytes_max <= REMAINING_BYTES_MAX {
            properties.push(Property::Long(
                PropertyId::MaximumPacketSize,
                config.packet_bytes_max,
            ));
        }
        if config.topic_alias_max > 0 {
            properties.push(Property::Short(
                PropertyId::TopicAliasMaximum,
                config.topic_alias_max,
            ));
        }
    }

    fn push_unavailable_features(&self, properties: &mut PropertyList) {
        let config = &self.config;
        let features = [
            (PropertyId::RetainAvailable, config.retain_available),
            (
                PropertyId::WildcardSubscriptionAvailable,
                config.wildcard_available,
            ),
            (
                PropertyId::SubscriptionIdentifierAvailable,
                config.subscription_ids_available,
            ),
            (
                PropertyId::SharedSubscriptionAvailable,
                config.shared_available,
            ),
        ];
        for (id, is_available) in features {
            if !is_available {
                properties.push(Property::Flag(id, false));
            }
        }
    }

    /// Returns the effective keep alive in seconds. The server can override it only in 5.0.
    fn effective_keep_alive(&self, connect: &Connect<'_>) -> u16 {
        let requested = connect.keep_alive_s;
        let max = self.config.keep_alive_max_s;
        let exceeds_max = max > 0 && (requested == 0 || requested > max);
        if exceeds_max && connect.version.is_5() {
            max
        } else {
            requested
        }
    }

    fn build_will(&self, will: &Will<'_>) -> fact::Will {
        let mut properties = Vec::new();
        will.properties.write_forwarded(&mut properties);
        let topic = [&self.config.mount_point, will.topic.as_bytes()].concat();
        let publish = TopicPublish {
            packet_id: 0,
            qos: will.qos.number(),
            retain: will.retain,
            topic: &topic,
            properties: &properties,
            expiry: will.properties.number(PropertyId::MessageExpiryInterval),
            payload: Body::Whole(will.payload),
        };
        fact::Will {
            message: Arc::new(publish.message(self.config.chunk_bytes)),
            qos: publish.qos,
            retain: publish.retain,
            delay: will
                .properties
                .number(PropertyId::WillDelayInterval)
                .unwrap_or(0),
            expiry: publish.expiry,
        }
    }

    /// Delivers the result of [`Action::Authenticate`]. Call [`Inbound::receive`] next.
    pub fn authenticated(&mut self, now_ms: u64, admission: Admission, out: &mut dyn Sink) {
        self.now_ms = now_ms;
        match (self.phase, admission) {
            (Phase::Authenticating, Admission::Granted { user, data }) => {
                self.accept_client(user, data.as_deref(), out);
            }
            (Phase::Authenticating, Admission::Challenge { data }) => {
                self.phase = Phase::Challenged;
                self.send_challenge(&data, out);
            }
            (Phase::Authenticating, Admission::Refused { reason }) => {
                self.refuse_without_text(reason, out);
            }
            (Phase::Reauthenticating, admission) => self.finish_reauthentication(admission, out),
            (Phase::Connect | Phase::Challenged | Phase::Running | Phase::Ended, _) => {}
        }
    }

    /// Restarts the connect timeout of a client that is waiting for [`Self::authenticated`].
    pub fn restart_connect_timer(&mut self, now_ms: u64) {
        if self.phase == Phase::Authenticating {
            self.connect_deadline_ms = Some(now_ms + self.config.connect_ms);
        }
    }

    /// Returns the will topic of a client that is being authenticated.
    pub fn will_topic(&self) -> Option<&[u8]> {
        let will = self.pending_connect.as_ref()?.open_request.will.as_ref()?;
        // The topic is stored in the message's notes, which hold protocol-specific metadata.
        Some(menzil_core::TopicNotes::read(will.message.notes())?.topic)
    }

    /// Whether the client that is being authenticated asks to resume its session.
    pub fn wants_to_resume(&self) -> bool {
        self.pending_connect
            .as_ref()
            .is_some_and(|pending_connect| !pending_connect.open_request.clean_start)
    }

    /// Applies changed topic permissions, which are read from [`Sink::rights`].
    pub fn permissions_changed(&self, out: &mut dyn Sink) {
        if self.is_registered {
            let rights = out.rights();
            // Tell the core first, so that no shared subscription assigns this client a message
            // that the client may no longer read. Such a message would be dropped instead of sent.
            if let Some(rights) = &rights {
                out.request(SessionRequest::Restrict(Arc::clone(rights)));
            }
            out.action(Action::Send(Outgoing::Rights(rights)));
        }
    }

    #[deprecated(note = "use `permissions_changed`")]
    #[doc(hidden)]
    pub fn rights_changed(&self, out: &mut dyn Sink) {
        self.permissions_changed(out);
    }

    /// Checks that the client may publish its will.
    fn authorize_will(&self, request: &mut SessionOpen, out: &mut dyn Sink) -> Result<(), Fault> {
        let Some(will) = &request.will else {
            return Ok(());
        };
        // The topic is stored in the message's notes, which hold protocol-specific metadata.
        let Some(notes) = menzil_core::TopicNotes::read(will.message.notes()) else {
            return Ok(());
        };
        if may_publish(self.config.dollar_topics, notes.topic, out) {
            return Ok(());
        }
        if !mount::is_bridge_state_topic(&self.config, notes.topic) {
            let text = "CONNECT: the client may not publish to the will's topic";
            return Err(Fault::new(ReasonCode::NotAuthorized, text));
        }

        // By default, a mosquitto bridge sets a will on its state topic, and mosquitto accepts the
        // bridge without an ACL rule for that topic. Accept the client, but drop the will.
        out.action(Action::Denied {
            topic: Bytes::copy_from_slice(notes.topic),
            qos: will.qos,
        });
        request.will = None;
        Ok(())
    }

    /// Replaces the timeout and the size limit of the handshake with those of a connected client.
    fn enter_running_phase(&mut self, keep_alive_s: u16) {
        self.phase = Phase::Running;
        self.connect_deadline_ms = None;
        self.keep_alive_timeout_ms = keep_alive_timeout_ms(keep_alive_s);
        self.last_received_ms = self.now_ms;
        self.rules.packet_bytes_max = self.config.packet_bytes_max;
    }

    fn accept_client(&mut self, user: Name, data: Option<&[u8]>, out: &mut dyn Sink) {
        let Some(pending_connect) = self.pending_connect.take() else {
            return;
        };
        let PendingConnect {
            mut open_request,
            mut properties,
            topic_alias_max,
            sends_reason_strings,
            keep_alive_s,
            ..
        } = *pending_connect;
        if let Err(fault) = self.authorize_will(&mut open_request, out) {
            self.refuse(fault.reason, &fault.text, out);
            return;
        }
        if let Some(authentication) = &mut self.authentication {
            authentication.complete(&mut properties, data);
        }

        self.enter_running_phase(keep_alive_s);
        self.has_expiry = open_request.expiry > 0;
        self.user = user.clone();
        self.is_registered = true;

        open_request.user = user;
        open_request.rights = out.rights();
        if open_request.rights.is_some() {
            out.action(Action::Send(Outgoing::Rights(open_request.rights.clone())));
        }
        out.action(Action::Send(Outgoing::Accepted(Box::new(Accepted {
            version: self.version,
            properties,
            packet_bytes_max: self.peer_packet_bytes_max,
            topic_alias_max,
            refused_before_5: self.config.refused_before_5,
            explains: sends_reason_strings,
            optional_codes: self.config.optional_codes,
            mount_point: self.config.mount_point.clone(),
        }))));
        out.request(SessionRequest::Open(Box::new(open_request)));
    }
}

/// Returns the session expiry interval that the client requests, in seconds.
fn requested_expiry(connect: &Connect<'_>) -> u32 {
    match connect.version {
        Version::V5 => connect
            .properties
            .number(PropertyId::SessionExpiryInterval)
            .unwrap_or(0),
        Version::V3_1 | Version::V3_1_1 if connect.clean_start => 0,
        Version::V3_1 | Version::V3_1_1 => u32::MAX,
    }
}

/// Returns the value of a two-byte integer property of CONNECT.
fn u16_property(connect: &Connect<'_>, id: PropertyId) -> Option<u16> {
    match connect.properties.find(id) {
        Some(Property::Short(_, value)) => Some(value),
        _ => None,
    }
}
