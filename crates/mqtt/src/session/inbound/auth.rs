//! Enhanced authentication (§4.12), at CONNECT and on re-authentication.
//!
//! The *driver* is the task that owns the socket and performs the actions that the protocol code
//! requests.

use bytes::Bytes;

use super::{Inbound, Phase};
use crate::codec::{Auth, Packet, Property, PropertyId, PropertyList, ReasonCode, Version};
use crate::session::action::{Action, Admission, AuthStep, Outgoing, Sink};
use crate::session::fault::Fault;

/// A connection's authentication method and progress.
#[derive(Debug)]
pub(super) struct Authentication {
    pub(super) method: Bytes,
    /// The number of the next step.
    round: u32,
    /// Whether the server has sent a challenge that the client has not answered yet.
    pub(super) is_challenged: bool,
}

impl Authentication {
    pub(super) fn new(method: &[u8]) -> Self {
        Self {
            method: Bytes::copy_from_slice(method),
            round: 0,
            is_challenged: false,
        }
    }

    /// Returns the next step for the driver to check, with the client's `data`, and counts it.
    pub(super) fn next_step(&mut self, data: &[u8]) -> AuthStep {
        self.is_challenged = false;
        let round = self.round;
        self.round += 1;
        AuthStep {
            method: self.method.clone(),
            data: Bytes::copy_from_slice(data),
            round,
        }
    }

    /// Ends a successful exchange, and adds the properties for CONNACK or AUTH (MQTT-4.12.0-5).
    pub(super) fn complete(&mut self, properties: &mut PropertyList, data: Option<&[u8]>) {
        self.round = 0;
        self.is_challenged = false;
        self.push_properties(properties, data);
    }

    /// Adds the Authentication Method property, and Authentication Data if there is any.
    fn push_properties(&self, properties: &mut PropertyList, data: Option<&[u8]>) {
        properties.push(Property::Text(
            PropertyId::AuthenticationMethod,
            &self.method,
        ));
        if let Some(data) = data {
            properties.push(Property::Binary(PropertyId::AuthenticationData, data));
        }
    }
}

impl Inbound {
    /// Handles an AUTH packet.
    pub(super) fn handle_auth(&mut self, auth: &Auth<'_>, out: &mut dyn Sink) -> Result<(), Fault> {
        let Some(authentication) = &mut self.authentication else {
            let text = "AUTH: CONNECT had no authentication method [MQTT-4.12.0-6]";
            return Err(Fault::protocol(text));
        };
        let method = auth.properties.bytes(PropertyId::AuthenticationMethod);
        if method != Some(&*authentication.method) {
            let text = "AUTH: the authentication method differs from CONNECT's [MQTT-4.12.0-5]";
            return Err(Fault::protocol(text));
        }

        let is_challenged = authentication.is_challenged;
        let is_expected = if auth.reason == ReasonCode::ContinueAuthentication {
            is_challenged
        } else {
            // Re-authentication cannot start while another exchange is in progress.
            let can_start = self.phase == Phase::Running && !is_challenged;
            auth.reason == ReasonCode::Reauthenticate && can_start
        };
        if !is_expected {
            return Err(Fault::protocol(
                "AUTH: unexpected at this stage of authentication [§4.12]",
            ));
        }

        let data = auth.properties.bytes(PropertyId::AuthenticationData);
        self.request_authentication(data.unwrap_or_default(), out);
        Ok(())
    }

    /// Sends an AUTH packet with a challenge.
    pub(super) fn send_challenge(&mut self, data: &[u8], out: &mut dyn Sink) {
        if let Some(authentication) = &mut self.authentication {
            authentication.is_challenged = true;
            let mut properties = PropertyList::default();
            authentication.push_properties(&mut properties, Some(data));
            self.send_auth(ReasonCode::ContinueAuthentication, &properties, out);
        }
    }

    /// Handles the driver's decision on a re-authentication.
    pub(super) fn finish_reauthentication(&mut self, admission: Admission, out: &mut dyn Sink) {
        self.phase = Phase::Running;
        match admission {
            Admission::Granted { user, data } if user == self.user => {
                if let Some(authentication) = &mut self.authentication {
                    let mut properties = PropertyList::default();
                    authentication.complete(&mut properties, data.as_deref());
                    self.send_auth(ReasonCode::Success, &properties, out);
                }
            }
            Admission::Challenge { data } => self.send_challenge(&data, out),
            Admission::Granted { .. } | Admission::Refused { .. } => {
                // A failed re-authentication must close the connection (MQTT-4.12.1-2).
                let text = "AUTH: re-authentication failed, or named another user";
                self.close_with_error(Fault::new(ReasonCode::NotAuthorized, text), out);
            }
        }
    }

    fn send_auth(&self, reason: ReasonCode, properties: &PropertyList, out: &mut dyn Sink) {
        let auth = Packet::Auth(Auth {
            reason,
            properties: properties.as_properties(),
        });
        let mut packet = Vec::new();
        let packet_bytes_max = self.peer_packet_bytes_max;
        // A packet over the client's size limit is not sent, and the client times out.
        if auth
            .encode_within(Version::V5, packet_bytes_max, &mut packet)
            .is_ok()
        {
            out.action(Action::Send(Outgoing::Packet(packet)));
        }
    }
}
