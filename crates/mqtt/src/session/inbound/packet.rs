//! Dispatches packets after CONNECT, and handles those other than PUBLISH.
//!
//! A *mount point* is a prefix that a listener adds to the topics of its clients, who do not see
//! it.

use menzil_core::{Filter, Options, SessionRequest};

use super::{Inbound, Phase, mount};
use crate::codec::{
    Ack, Decoded, Disconnect, Packet, PropertyId, ReasonCode, Subscribe, Subscription, Unsubscribe,
    decode,
};
use crate::session::action::{Action, Outgoing, Permission, Sink};
use crate::session::fault::Fault;

impl Inbound {
    /// Handles the first packet of the input. Returns its length, or 0 if it is incomplete.
    #[inline]
    pub(super) fn handle_packet(
        &mut self,
        input: &[u8],
        out: &mut dyn Sink,
    ) -> Result<usize, Fault> {
        match decode(input, self.version, &self.rules)? {
            Decoded::Packet(Packet::Publish(publish), length) if self.phase == Phase::Running => {
                self.handle_publish(&publish, out)?;
                Ok(length)
            }
            Decoded::Packet(packet, length) => {
                self.traffic.packets += 1;
                self.handle_non_publish(&packet, out)?;
                Ok(length)
            }
            Decoded::Incomplete(needed) => {
                self.bytes_needed = needed;
                // A large PUBLISH is assembled in chunks instead of being buffered whole.
                if needed > self.config.chunk_bytes && self.phase == Phase::Running {
                    return self.handle_publish_start(input);
                }
                Ok(0)
            }
        }
    }

    fn handle_non_publish(&mut self, packet: &Packet<'_>, out: &mut dyn Sink) -> Result<(), Fault> {
        if self.phase == Phase::Challenged
            && !matches!(packet, Packet::Auth(_) | Packet::Disconnect(_))
        {
            let text = "only AUTH or DISCONNECT may come before CONNACK [MQTT-3.1.2-30]";
            return Err(Fault::protocol(text));
        }
        match packet {
            Packet::PubAck(ack) => out.request(SessionRequest::Acknowledge {
                packet_id: ack.packet_id.number(),
            }),
            Packet::PubRec(ack) => out.request(pubrec_request(ack)),
            Packet::PubRel(ack) => out.request(SessionRequest::Release {
                packet_id: ack.packet_id.number(),
            }),
            Packet::PubComp(ack) => out.request(SessionRequest::Complete {
                packet_id: ack.packet_id.number(),
            }),
            Packet::Subscribe(subscribe) => self.handle_subscribe(subscribe, out),
            Packet::Unsubscribe(unsubscribe) => self.handle_unsubscribe(unsubscribe, out),
            Packet::PingReq => out.action(Action::Send(Outgoing::PingResp)),
            Packet::Disconnect(disconnect) => self.handle_disconnect(disconnect, out)?,
            Packet::Auth(auth) => self.handle_auth(auth, out)?,
            // The codec rejects server packets from a client, and a PUBLISH here came before
            // CONNACK.
            Packet::ConnAck(_)
            | Packet::Publish(_)
            | Packet::SubAck(_)
            | Packet::UnsubAck(_)
            | Packet::PingResp => return Err(Fault::protocol("unexpected packet")),
        }
        Ok(())
    }

    fn handle_subscribe(&self, subscribe: &Subscribe<'_>, out: &mut dyn Sink) {
        let id = subscribe
            .properties
            .number(PropertyId::SubscriptionIdentifier);
        let mut filters = Vec::with_capacity(subscribe.subscriptions.count());
        for subscription in subscribe.subscriptions.iter() {
            let prefixed_filter = mount::prefix_filter(&self.config, &subscription.filter);
            let refused = match &prefixed_filter {
                Some(prefixed_filter) => self.subscription_refusal_code(
                    &subscription,
                    prefixed_filter,
                    id.is_some(),
                    out,
                ),
                None => Some(ReasonCode::TopicFilterInvalid),
            };
            let qos = subscription.options.qos.min(self.config.qos_max);
            // Before MQTT 5.0, SUBSCRIBE carries only the QoS, and CONNECT implies the other
            // options. A shared subscription must not have No Local.
            let options = if self.version.is_5() {
                Options(subscription.options.to_byte())
            } else if subscription.filter.group().is_some() {
                self.implied_options.without_no_local() // MQTT-3.8.3-4
            } else {
                self.implied_options
            };
            filters.push(Filter {
                filter: prefixed_filter.unwrap_or_default(),
                options: options.with_qos(qos.number()),
                refused: refused.map(ReasonCode::number),
            });
        }
        out.request(SessionRequest::Subscribe {
            packet_id: subscribe.packet_id.number(),
            id: id.unwrap_or(0),
            filters,
        });
    }

    /// Returns the reason code if the subscription must be refused.
    fn subscription_refusal_code(
        &self,
        subscription: &Subscription<'_>,
        prefixed_filter: &[u8],
        has_subscription_id: bool,
        out: &mut dyn Sink,
    ) -> Option<ReasonCode> {
        let config = &self.config;
        let filter = &subscription.filter;
        if filter.group().is_some() && !config.shared_available {
            return Some(ReasonCode::SharedNotSupported);
        }
        if filter.has_wildcard() && !config.wildcard_available {
            return Some(ReasonCode::WildcardsNotSupported);
        }
        if has_subscription_id && !config.subscription_ids_available {
            return Some(ReasonCode::SubscriptionIdsNotSupported);
        }
        match out.may_subscribe(prefixed_filter) {
            Permission::Granted => None,
            Permission::Denied(reason) => Some(reason),
        }
    }

    /// Handles UNSUBSCRIBE. A denied filter is replaced by the empty filter, which no subscription
    /// has. The request then removes nothing for it, and UNSUBACK still has a code in its position.
    fn handle_unsubscribe(&self, unsubscribe: &Unsubscribe<'_>, out: &mut dyn Sink) {
        let mut filters: Vec<_> = unsubscribe
            .filters
            .iter()
            .map(|filter| mount::prefix_filter(&self.config, &filter))
            .map(Option::unwrap_or_default)
            .collect();
        let rights = out.rights();
        // Only permissions in the form of ordered rules can forbid an UNSUBSCRIBE.
        if let Some(rights) = &rights
            && let Some(rules) = &rights.ordered
        {
            let mut denied = Vec::new();
            for (position, filter) in filters.iter_mut().enumerate() {
                if !rules.may_unsubscribe(filter) {
                    filter.clear();
                    denied.push(position);
                }
            }
            out.action(Action::Send(Outgoing::UnsubscribeDenied(denied)));
        }
        out.request(SessionRequest::Unsubscribe {
            packet_id: unsubscribe.packet_id.number(),
            filters,
        });
    }

    fn handle_disconnect(
        &mut self,
        disconnect: &Disconnect<'_>,
        out: &mut dyn Sink,
    ) -> Result<(), Fault> {
        let expiry = disconnect
            .properties
            .number(PropertyId::SessionExpiryInterval);
        if expiry.is_some_and(|expiry| expiry > 0) && !self.has_expiry {
            let text =
                "DISCONNECT: cannot set a session expiry if it was 0 in CONNECT [§3.14.2.2.2]";
            return Err(Fault::protocol(text));
        }
        self.close_by_client(disconnect.reason, expiry, out);
        Ok(())
    }
}

fn pubrec_request(ack: &Ack<'_>) -> SessionRequest {
    SessionRequest::Received {
        packet_id: ack.packet_id.number(),
        is_refused: ack.reason.is_error(),
    }
}
