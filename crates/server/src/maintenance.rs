//! A drain: the node runs and can be managed, and serves no client. It is not kept on disk: the
//! restart that it is mostly for ends it.

use std::sync::atomic::{AtomicU8, Ordering};

use crate::driver::Node;

/// How far a drain is.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stage {
    Serving,
    /// New clients are refused; the others go on.
    Refusing,
    /// Those are sent away too.
    Closing,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Maintenance(AtomicU8);

impl Maintenance {
    pub(crate) fn is_draining(&self) -> bool {
        self.0.load(Ordering::Acquire) != Stage::Serving as u8
    }

    pub(crate) fn closes_connections(&self) -> bool {
        self.0.load(Ordering::Acquire) == Stage::Closing as u8
    }
}

/// Each connection's own task does what the stage asks of it.
pub(crate) fn enter(node: &Node, stage: Stage) {
    node.maintenance.0.store(stage as u8, Ordering::Release);
    for link in node.links.lock().values() {
        link.wake.notify_one();
    }
}

/// Connections that were let in; a probe of the port is none.
pub(crate) fn clients(node: &Node) -> usize {
    node.links
        .lock()
        .values()
        .filter(|link| link.shard().is_some())
        .count()
}

/// What an AMQP client is told, in RabbitMQ's words.
pub(crate) const CLOSE_TEXT: &str = "Node was put into maintenance mode";
