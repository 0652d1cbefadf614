//! A session on a real shard. The fuzz target `session` includes this file.

use std::sync::Arc;

use menzil_core::{
    ChannelKey, Command, Effect, Log, PublishRef, Request, SendBuffer, Shard, ShardSettings,
};
use menzil_model::{ChannelId, ConnectionId, DeliveryTag, Fact, Name, Table};
use menzil_stomp::{Broker, Config, Fault, Framing, Outbound, Session, StopReason};

const KEY: ChannelKey = ChannelKey {
    connection: ConnectionId(1),
    channel: ChannelId(std::num::NonZeroU16::MIN),
};

/// Counts records and keeps none.
#[derive(Default)]
struct Counter(u64);

impl Log for Counter {
    fn append(&mut self, fact: &Fact, _: u32) -> u64 {
        self.append_lazy(fact)
    }

    fn append_lazy(&mut self, _: &Fact) -> u64 {
        self.0 += 1;
        self.0
    }

    fn has_room(&self, _: u64) -> bool {
        true
    }

    fn release(&mut self, _: u64, _: u32) {}

    fn retain_run(&mut self, _: u64, _: u64) {}
}

struct Host {
    shard: Shard,
    log: Counter,
    outbound: Outbound,
    effects: Vec<Effect>,
    entropy: u128,
    /// The permissions that a backend has answered, if each must first be waited for.
    answered: Option<Vec<String>>,
}

impl Host {
    fn execute(&mut self, command: Command) -> Result<(), StopReason> {
        self.shard
            .execute(0, command, &mut self.log, &mut self.effects);
        self.handle_effects()
    }

    fn handle_effects(&mut self) -> Result<(), StopReason> {
        for effect in self.effects.drain(..) {
            self.outbound.handle(effect);
        }
        match self.outbound.take_refusal() {
            Some(refusal) => Err(Fault::fatal("refused", format!("{refusal:?}")).into()),
            None => Ok(()),
        }
    }

    fn check_permissions(&mut self, subjects: Vec<String>) -> Result<(), StopReason> {
        let Some(answered) = &mut self.answered else {
            return Ok(());
        };
        let Some(unknown) = subjects
            .into_iter()
            .find(|subject| !answered.contains(subject))
        else {
            return Ok(());
        };
        answered.push(unknown);
        Err(StopReason::Permissions)
    }
}

impl Broker for Host {
    fn check_capacity(&mut self) -> Result<(), StopReason> {
        Ok(())
    }

    fn authorize(&mut self, request: &Request) -> Result<(), StopReason> {
        let mut subjects = Vec::new();
        let _ = self.shard.permit(KEY, request, &mut |subject| {
            subjects.push(format!("{subject:?}"));
            true
        });
        self.check_permissions(subjects)
    }

    fn authorize_publish(&mut self, publish: &PublishRef<'_>) -> Result<(), StopReason> {
        self.authorize(&Request::Publish(publish.to_owned()))
    }

    fn is_forbidden(&mut self, _: &Request) -> bool {
        false
    }

    fn request(&mut self, request: Request) -> Result<(), StopReason> {
        self.execute(Command::Request {
            channel: KEY,
            request,
        })
    }

    fn publish(&mut self, publish: &PublishRef<'_>) -> Result<bool, StopReason> {
        let refused = self.shard.counters().refused;
        self.shard
            .publish_in_place(0, KEY, publish, &mut self.log, &mut self.effects);
        self.handle_effects()?;
        Ok(self.shard.counters().refused == refused)
    }

    fn acknowledge(&mut self, tags: &[DeliveryTag]) -> Result<(), StopReason> {
        self.shard
            .acknowledge_each(0, KEY, tags, &mut self.log, &mut self.effects);
        self.handle_effects()
    }

    fn set_confirm(&mut self, number: Option<u32>) {
        self.shard.expect_transfer(KEY, number);
    }

    fn set_prefetch(&mut self, prefetch: u64) {
        self.shard.set_next_prefetch(KEY, prefetch);
    }

    fn has_queue(&mut self, name: &[u8]) -> bool {
        self.shard.topology().queue(name).is_some()
    }

    fn has_explicit_delivery_limit(&mut self, name: &[u8]) -> bool {
        self.shard.has_explicit_delivery_limit(name)
    }

    fn queue_arguments(&mut self, name: &[u8]) -> Option<Table> {
        Some(self.shard.view_queue(name)?.definition.arguments)
    }

    fn with_outbound<T>(&mut self, work: impl FnOnce(&mut Outbound) -> T) -> Option<T> {
        Some(work(&mut self.outbound))
    }

    fn entropy(&mut self) -> u128 {
        self.entropy += 1;
        self.entropy
    }
}

pub(crate) struct Rig {
    session: Session,
    host: Host,
    input: Vec<u8>,
    is_closed: bool,
}

impl Rig {
    /// A STOMP 1.2 client, whose session is named `session-` and 22 times `A`. With `is_slow`, each
    /// new permission has to be waited for.
    pub(crate) fn new(is_slow: bool) -> Self {
        let mut session = Session::new(Arc::new(Config {
            topic_exchange: Name::from("amq.topic"),
            connects_implicitly: false,
            nack_requeues: true,
            initial_frame_bytes_max: 100,
            frame_bytes_max: 9000,
            message_bytes_max: 8000,
            transaction_bytes_max: 9000,
            transaction_frames_max: 50,
            chunk_bytes: ShardSettings::default().chunk_bytes,
        }));
        let mut host = Host {
            shard: Shard::new(ShardSettings::default()),
            log: Counter::default(),
            outbound: Outbound::new(Framing::Plain),
            effects: Vec::new(),
            entropy: 0,
            answered: is_slow.then(Vec::new),
        };
        let connect = session.connect(&mut &b"STOMP\naccept-version:1.2\n\n\0"[..]);
        host.outbound.open(&connect.unwrap().unwrap(), None, 0, 0);
        host.shard.start(0, &Name::from("/"), &mut host.log);
        let opened = Command::ConnectionOpened {
            connection: KEY.connection,
            user: Name::from("guest"),
            cancel_notify: true,
        };
        host.execute(opened).unwrap();
        host.execute(Command::ChannelOpened(KEY)).unwrap();
        let mut rig = Self {
            session,
            host,
            input: Vec::new(),
            is_closed: false,
        };
        rig.output(rig.records());
        rig
    }

    /// The index of the journal's last record.
    pub(crate) fn records(&self) -> u64 {
        self.host.log.0
    }

    pub(crate) fn receive(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
        let mut rest = self.input.as_slice();
        while !self.is_closed {
            match self.session.execute(&mut rest, &mut self.host) {
                Ok(()) => break,
                Err(StopReason::Permissions | StopReason::Blocked) => continue,
                Err(StopReason::Disconnect(_)) => {}
                Err(StopReason::Fault(fault)) => self.host.outbound.send_error(&fault),
            }
            self.is_closed = true;
        }
        self.input = rest.to_vec();
        self.host.shard.finish(&mut self.host.log);
        self.host.shard.check_invariants();
    }

    /// The frames that are sent once the journal has committed that index, each as its command,
    /// its `receipt-id` or `message` header, and its body.
    pub(crate) fn output(&mut self, committed: u64) -> Vec<String> {
        self.host.outbound.committed(committed);
        let mut sending = SendBuffer::default();
        let mut bytes = Vec::new();
        self.host.outbound.hand_over(&mut sending);
        while sending.pending_bytes() > 0 {
            let mut slices = Vec::new();
            sending.transmit(&mut slices);
            let part = slices[0].to_vec();
            sending.advance(part.len());
            bytes.extend(part);
        }
        let mut rest = bytes.as_slice();
        let mut frames = Vec::new();
        while !rest.is_empty() {
            let start = rest.windows(2).position(|two| two == b"\n\n").unwrap() + 2;
            let head = String::from_utf8_lossy(&rest[..start]);
            assert!(!head.contains(['\0', '\r']), "{head}");
            let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name));
            let end = start + header("content-length:").map_or(0, |text| text.parse().unwrap());
            assert_eq!(rest[end..end + 2], *b"\0\n");
            let name = header("message:")
                .or_else(|| header("receipt-id:"))
                .unwrap_or_default();
            let command = head.lines().next().unwrap();
            let body = String::from_utf8_lossy(&rest[start..end]);
            frames.push(format!("{command}|{name}|{body}"));
            rest = &rest[end + 2..];
        }
        frames
    }
}
