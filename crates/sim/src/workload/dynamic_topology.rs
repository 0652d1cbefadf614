//! Random requests on the *dynamic* queues and exchanges, which clients declare and delete
//! throughout a run.

use bytes::Bytes;
use menzil_core::{ExchangeDeclare, Publish, QueueBind, QueueDeclare, Request};
use menzil_model::table::TableBuilder;
use menzil_model::{Name, Table, Value};

use super::{DYNAMIC_EXCHANGES, DYNAMIC_QUEUES, Workload};
use crate::channel::{Channel, RequestKind};

/// A channel stops changing the topology while more than this many requests await a reply.
const PENDING_TOPOLOGY_CHANGES_MAX: usize = 6;

impl Workload<'_> {
    pub(super) fn change_topology(&mut self, channel: &mut Channel) {
        if channel.pending.len() > PENDING_TOPOLOGY_CHANGES_MAX {
            return;
        }
        let queue = Name::from(DYNAMIC_QUEUES[self.prng.index(DYNAMIC_QUEUES.len())]);
        let exchange = Name::from(DYNAMIC_EXCHANGES[self.prng.index(DYNAMIC_EXCHANGES.len())]);
        let bind = QueueBind {
            queue: queue.clone(),
            exchange: exchange.clone(),
            routing_key: Name::from(self.prng.pick(&["k", "l"])),
            nowait: false,
            arguments: Table::empty(),
        };
        match self.prng.below(12) {
            0..=3 => self.declare_dynamic_queue(channel, queue),
            4..=5 => self.declare_dynamic_exchange(channel, exchange),
            6..=7 => self.call(channel, RequestKind::QueueBind, Request::QueueBind(bind)),
            8 => self.call(
                channel,
                RequestKind::QueueUnbind,
                Request::QueueUnbind(bind),
            ),
            9 => {
                let delete = Request::QueueDelete {
                    queue,
                    if_unused: false,
                    if_empty: false,
                    nowait: false,
                };
                self.call(channel, RequestKind::QueueDelete, delete);
            }
            10 => {
                let delete = Request::ExchangeDelete {
                    exchange,
                    if_unused: false,
                    nowait: false,
                };
                self.call(channel, RequestKind::ExchangeDelete, delete);
            }
            _ => self.publish_to_dynamic_queue(channel, queue),
        }
    }

    fn declare_dynamic_exchange(&mut self, channel: &mut Channel, exchange: Name) {
        let declare = ExchangeDeclare {
            exchange,
            kind: Name::from("direct"),
            passive: false,
            durable: true,
            auto_delete: self.prng.one_in(4),
            internal: false,
            nowait: false,
            arguments: Table::empty(),
        };
        self.call(
            channel,
            RequestKind::ExchangeDeclare,
            Request::ExchangeDeclare(declare),
        );
    }

    fn publish_to_dynamic_queue(&mut self, channel: &Channel, queue: Name) {
        let publish = Publish {
            exchange: Name::empty(),
            routing_key: queue,
            mandatory: false,
            // The only property is delivery mode 2 (persistent).
            properties: Bytes::from_static(&[0x10, 0, 2]),
            body: vec![Bytes::from_static(b"chaos")],
        };
        self.send_without_reply(channel, Request::Publish(publish));
    }

    fn declare_dynamic_queue(&mut self, channel: &mut Channel, queue: Name) {
        let mut arguments = TableBuilder::new();
        if self.prng.one_in(5) {
            arguments = arguments.field("x-expires", Value::I64(300));
        }
        let declare = QueueDeclare {
            queue,
            passive: self.prng.one_in(6),
            durable: !self.prng.one_in(4),
            exclusive: self.prng.one_in(8),
            auto_delete: self.prng.one_in(8),
            nowait: false,
            arguments: arguments.build(),
            entropy: u128::from(self.prng.next()),
        };
        self.call(
            channel,
            RequestKind::QueueDeclare,
            Request::QueueDeclare(declare),
        );
    }
}
