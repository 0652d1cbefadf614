//! MQTT clients: a publisher and subscribers with persistent sessions, and a reader of the retained
//! message.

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

/// The client-side state of a session.
#[derive(Default)]
struct Session {
    /// Whether the broker has ever opened the session. It must then report the session as present.
    exists: bool,
    is_open: bool,
}

#[derive(Default)]
struct Publisher {
    session: Session,
    in_flight: Vec<Packet>,
    last_id: u16,
}

/// A publish whose acknowledgement is not complete.
#[derive(Clone, Copy)]
struct Packet {
    id: u16,
    number: MessageNumber,
    qos: u8,
    retain: bool,
    /// Whether PUBREC has arrived. The client then sends PUBREL instead of PUBLISH.
    is_received: bool,
}

struct Subscriber {
    session: Session,
    target: Target,
    /// The packet identifiers of QoS 2 that the broker has not released.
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
        // Subscribe with QoS 2.
        options: Options(2),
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

/// Opens a session. `expiry` is the session expiry interval: 0 asks for a clean session, and
/// `u32::MAX` for one that never expires.
fn connect(context: &mut ClientContext<'_>, client_id: String, expiry: u32) {
    let request = SessionRequest::Open(Box::new(SessionOpen {
        repeats_refused: false,
        client_id: client_id.into(),
        user: Name::from("guest"),
        clean_start: expiry == 0,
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
        connect(context, client_id, u32::MAX);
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

impl Packet {
    fn send(self, context: &mut ClientContext<'_>) {
        if self.is_received {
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
            self.in_flight[index].is_received = true;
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
        if !self.session.is_open
            || context.env.is_recovering
            || self.in_flight.len() >= IN_FLIGHT_MAX
        {
            return;
        }
        let targets = context.env.history.group(context.group).subscribers.clone();
        for _ in 0..context.env.prng.below(context.env.scenario.batch_max / 2) {
            // The range of packet identifiers is small, so that each is soon reused.
            self.last_id = self.last_id % 500 + 1;
            let qos = context.env.prng.pick(&[1, 2]);
            let packet = Packet {
                id: self.last_id,
                number: context.new_message(&targets),
                qos,
                retain: qos == 1 && context.env.prng.one_in(8),
                is_received: false,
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
        copy: &OwnedTopicDelivery,
        context: &mut ClientContext<'_>,
    ) -> CheckResult {
        let packet_id = copy.packet_id;
        // A QoS 2 packet whose identifier is not released yet is a retransmission, not a new
        // delivery.
        if !copy.retain && (copy.qos == 1 || self.unreleased.insert(packet_id)) {
            let number = context.env.history.record_delivery(Delivery {
                message: &copy.message,
                target: self.target,
                term: context.term,
                allows_duplicate: copy.qos == 1,
            })?;
            context.env.history.record_ack(number, self.target);
        }
        let acknowledgement = match copy.qos {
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
        if !context
            .env
            .history
            .group(context.group)
            .subscribers
            .contains(&self.target)
        {
            subscribe(context, b"t/#");
        }
    }

    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult {
        match self.session.receive(effect, context)? {
            Some(SessionOutput::Subscribed { codes, .. }) if codes == [2] => {
                context
                    .env
                    .history
                    .group(context.group)
                    .subscribers
                    .push(self.target);
            }
            Some(SessionOutput::Copy(copy)) => self.receive_publish(&copy, context)?,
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
        connect(context, "reader".into(), 0);
        subscribe(context, RETAINED_TOPIC);
    }

    fn receive(&mut self, effect: Effect, context: &mut ClientContext<'_>) -> CheckResult {
        let Effect::Session { output, .. } = effect else {
            return Ok(());
        };
        context.should_close |= matches!(output, SessionOutput::Ended(_));
        if let SessionOutput::Copy(copy) = output {
            let number = context.env.history.verify_body(&copy.message)?;
            ensure(!copy.retain || Some(number) >= self.retained_min, || {
                format!(
                    "retained message {number} is older than {:?}",
                    self.retained_min
                )
            })?;
            self.is_done = true;
            context.should_close = !context.env.is_recovering;
            if copy.retain {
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
