//! MQTT clients: a publisher and subscribers with persistent sessions, and a reader of the retained
//! message.
//!
//! The clients exchange decoded requests and output with the leader, instead of packets.
//! `Received`, `Release` and `Complete` stand for PUBREC, PUBREL and PUBCOMP, and `Copy` is a
//! PUBLISH to a subscriber. `env.is_recovering` marks the last phase of a run, in which faults have
//! ended and clients only finish their work.

use std::collections::BTreeSet;

use bytes::Bytes;
use menzil_core::{
    Body, Command, Effect, Filter, Options, OwnedTopicDelivery, SessionOpen, SessionOutput,
    SessionRequest, TopicPublish, Verdict,
};
use menzil_model::Name;

use super::client::{ClientContext, Role};
use super::driver::Input;
use super::history::{Delivery, Target};
use super::{CheckResult, ensure};
use crate::body::MessageNumber;

const IN_FLIGHT_MAX: usize = 32;
const RETAINED_TOPIC: &[u8] = b"t/retained";
const SUBSCRIPTION_QOS: u8 = 2;

// Session expiry intervals.
const EXPIRES_AT_DISCONNECT: u32 = 0;
const NEVER_EXPIRES: u32 = u32::MAX;

/// The client-side state of a session.
#[derive(Default)]
struct Session {
    /// Whether the broker has ever opened the session. Every later CONNACK must then have the
    /// Session Present flag.
    exists: bool,
    is_open: bool,
}

#[derive(Default)]
struct Publisher {
    session: Session,
    in_flight: Vec<InFlightPublish>,
    last_id: u16,
}

/// A publish whose acknowledgement is not complete.
#[derive(Clone, Copy)]
struct InFlightPublish {
    id: u16,
    number: MessageNumber,
    qos: u8,
    retain: bool,
    /// Whether PUBREC has arrived. The client then sends PUBREL instead of PUBLISH.
    has_pubrec: bool,
}

struct Subscriber {
    session: Session,
    target: Target,
    /// The packet identifiers of the QoS 2 deliveries whose PUBREL has not arrived.
    unreleased: BTreeSet<u16>,
}

#[derive(Default)]
struct RetainedReader {
    /// The last retained message that was acknowledged before the reader connected.
    retained_min: Option<MessageNumber>,
    is_done: bool,
}

pub(super) fn roles() -> Vec<Box<dyn Role>> {
    let subscriber = |target| Subscriber {
        session: Session::default(),
        target,
        unreleased: BTreeSet::new(),
    };
    vec![
        Box::<Publisher>::default(),
        Box::<RetainedReader>::default(),
        Box::new(subscriber(Target::Subscriber)),
        Box::new(subscriber(Target::SlowSubscriber)),
    ]
}

fn send(context: &mut ClientContext<'_>, request: SessionRequest) {
    let connection = context.connection;
    context.send_operation(Input::Command(Command::Session {
        connection,
        request,
    }));
}

fn subscribe(context: &mut ClientContext<'_>, filter: &'static [u8]) {
    let filters = vec![Filter {
        filter: Bytes::from_static(filter),
        options: Options(SUBSCRIPTION_QOS),
        refused: None,
    }];
    send(
        context,
        SessionRequest::Subscribe {
            packet_id: 1,
            id: 0,
            filters,
        },
    );
}

fn open_session(context: &mut ClientContext<'_>, client_id: String, expiry: u32) {
    let request = SessionRequest::Open(Box::new(SessionOpen {
        repeats_refused: false,
        client_id: client_id.into(),
        user: Name::from("guest"),
        clean_start: expiry == EXPIRES_AT_DISCONNECT,
        expiry,
        receive_max: context.env.prng.pick(&[20, 100]),
        will: None,
        exchange: None,
        rights: None,
    }));
    let connection = context.connection;
    context.inputs.push(Input::Command(Command::Session {
        connection,
        request,
    }));
}

impl Session {
    fn connect(&mut self, context: &mut ClientContext<'_>, client_id: String) {
        self.is_open = false;
        open_session(context, client_id, NEVER_EXPIRES);
    }

    fn receive(
        &mut self,
        effect: Effect,
        context: &mut ClientContext<'_>,
    ) -> CheckResult<Option<SessionOutput>> {
        let Effect::Session { output, .. } = effect else {
            return Ok(None);
        };
        if let SessionOutput::Opened { session_present } = output {
            ensure(session_present || !self.exists, || {
                "a session is lost".into()
            })?;
            self.exists = true;
            self.is_open = true;
        }
        context.should_close |= matches!(output, SessionOutput::Ended(_));
        Ok(Some(output))
    }
}

impl InFlightPublish {
    fn send(self, context: &mut ClientContext<'_>) {
        if self.has_pubrec {
            return send(context, SessionRequest::Release { packet_id: self.id });
        }
        let publish = TopicPublish {
            packet_id: self.id,
            qos: self.qos,
            retain: self.retain,
            topic: if self.retain {
                RETAINED_TOPIC
            } else {
                b"t/plain"
            },
            properties: &[],
            expiry: None,
            // The driver replaces this placeholder with `body`.
            payload: Body::Whole(&[]),
        };
        let body = context.body(self.number);
        context.send_operation(Input::Topic(context.connection, publish, body));
    }
}

impl Publisher {
    /// Handles a PUBACK or PUBREC. [`Verdict::Full`] means that the broker refused the message.
    fn handle_acknowledgement(
        &mut self,
        id: u16,
        verdict: Verdict,
        context: &mut ClientContext<'_>,
    ) -> CheckResult {
        let index = self
            .in_flight
            .iter()
            .position(|packet| packet.id == id)
            .ok_or("an answer to no PUBLISH")?;
        let packet = self.in_flight[index];
        if verdict == Verdict::Full || packet.qos == 1 {
            self.in_flight.remove(index);
        } else {
            self.in_flight[index].has_pubrec = true;
            self.in_flight[index].send(context);
        }
        if verdict == Verdict::Full {
            return Ok(());
        }
        if packet.retain {
            context.env.history.group(context.group).retained = Some(packet.number);
        }
        context.record_confirm(packet.number)
    }
}

impl Role for Publisher {
    fn connect(&mut self, context: &mut ClientContext<'_>) {
        self.session.connect(context, "publisher".into());
    }

    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult {
        match self.session.receive(effect, context)? {
            Some(SessionOutput::Opened { .. }) => {
                for packet in &self.in_flight {
                    // A resent message is exempt from the check of publishing order.
                    context.env.history.message(packet.number).publisher = None;
                    packet.send(context);
                }
            }
            Some(SessionOutput::Published {
                packet_id, verdict, ..
            }) => self.handle_acknowledgement(packet_id, verdict, context)?,
            Some(SessionOutput::Completed { packet_id, .. }) => {
                self.in_flight.retain(|packet| packet.id != packet_id);
            }
            _ => {}
        }
        Ok(())
    }

    fn act(&mut self, context: &mut ClientContext<'_>) {
        let can_publish = self.session.is_open && self.in_flight.len() < IN_FLIGHT_MAX;
        if !can_publish || context.env.is_recovering {
            return;
        }
        let targets = context.env.history.group(context.group).subscribers.clone();
        for _ in 0..context.env.prng.below(context.env.scenario.batch_max / 2) {
            // The range of packet identifiers is small, so that each is soon reused.
            self.last_id = self.last_id % 500 + 1;
            let qos = context.env.prng.pick(&[1, 2]);
            let packet = InFlightPublish {
                id: self.last_id,
                number: context.new_message(&targets),
                qos,
                retain: qos == 1 && context.env.prng.one_in(8),
                has_pubrec: false,
            };
            context.env.history.message(packet.number).is_exactly_once = qos == 2;
            self.in_flight.push(packet);
            packet.send(context);
        }
    }

    fn is_done(&self) -> bool {
        self.in_flight.is_empty()
    }
}

impl Subscriber {
    fn receive_publish(
        &mut self,
        delivery: &OwnedTopicDelivery,
        context: &mut ClientContext<'_>,
    ) -> CheckResult {
        let packet_id = delivery.packet_id;
        // A QoS 2 packet whose identifier is not released yet is a retransmission, not a new
        // delivery.
        let is_new_delivery =
            !delivery.retain && (delivery.qos == 1 || self.unreleased.insert(packet_id));
        if is_new_delivery {
            let number = context.env.history.record_delivery(Delivery {
                message: &delivery.message,
                target: self.target,
                term: context.term,
                allows_duplicate: delivery.qos == 1,
            })?;
            context.env.history.record_ack(number, self.target);
        }
        let acknowledgement = match delivery.qos {
            1 => SessionRequest::Acknowledge { packet_id },
            _ => SessionRequest::Received {
                packet_id,
                is_refused: false,
            },
        };
        send(context, acknowledgement);
        Ok(())
    }
}

impl Role for Subscriber {
    fn connect(&mut self, context: &mut ClientContext<'_>) {
        self.session.connect(context, format!("{:?}", self.target));
        let group = context.env.history.group(context.group);
        if !group.subscribers.contains(&self.target) {
            subscribe(context, b"t/#");
        }
    }

    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult {
        match self.session.receive(effect, context)? {
            Some(SessionOutput::Subscribed { codes, .. }) if codes == [SUBSCRIPTION_QOS] => {
                context
                    .env
                    .history
                    .group(context.group)
                    .subscribers
                    .push(self.target);
            }
            Some(SessionOutput::Copy(delivery)) => self.receive_publish(&delivery, context)?,
            Some(SessionOutput::Release { packet_id, .. }) => {
                self.unreleased.remove(&packet_id);
                send(context, SessionRequest::Complete { packet_id });
            }
            _ => {}
        }
        Ok(())
    }

    fn act(&mut self, _: &mut ClientContext<'_>) {}

    fn is_done(&self) -> bool {
        self.session.is_open && self.unreleased.is_empty()
    }

    fn offline_steps_max(&self) -> u64 {
        if self.target == Target::SlowSubscriber {
            300
        } else {
            5
        }
    }
}

impl Role for RetainedReader {
    fn connect(&mut self, context: &mut ClientContext<'_>) {
        self.retained_min = context.env.history.group(context.group).retained;
        self.is_done = false;
        open_session(context, "reader".into(), EXPIRES_AT_DISCONNECT);
        subscribe(context, RETAINED_TOPIC);
    }

    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult {
        let Effect::Session { output, .. } = effect else {
            return Ok(());
        };
        context.should_close |= matches!(output, SessionOutput::Ended(_));
        if let SessionOutput::Copy(delivery) = output {
            let number = context.env.history.verify_body(&delivery.message)?;
            ensure(
                !delivery.retain || Some(number) >= self.retained_min,
                || {
                    format!(
                        "retained message {number} is older than {:?}",
                        self.retained_min
                    )
                },
            )?;
            self.is_done = true;
            context.should_close = !context.env.is_recovering;
            if delivery.retain {
                context.env.history.check_majority(number, "delivered")?;
            }
        }
        Ok(())
    }

    fn act(&mut self, _: &mut ClientContext<'_>) {}

    fn is_done(&self) -> bool {
        self.is_done || self.retained_min.is_none()
    }

    fn offline_steps_max(&self) -> u64 {
        100
    }
}
