//! Maintenance mode (drain): the node runs and can be managed, but serves no clients.
//!
//! The mode is not stored, so the restart that it usually prepares for ends it.

use std::sync::atomic::{AtomicU8, Ordering};

/// The stage of a drain.
#[derive(Clone, Copy, Debug)]
pub enum Stage {
    Serving,
    /// New clients are refused; existing ones stay connected.
    Refusing,
    /// Existing clients are disconnected too.
    Closing,
    /// As `Closing`, after `stop_app`. Only this stage permits a reset.
    Stopped,
}

/// The node's current maintenance stage.
#[derive(Debug, Default)]
pub struct Maintenance(AtomicU8);

impl Maintenance {
    pub(crate) fn set(&self, stage: Stage) {
        self.0.store(stage as u8, Ordering::Release);
    }

    pub fn is_draining(&self) -> bool {
        self.0.load(Ordering::Acquire) != Stage::Serving as u8
    }

    pub(crate) fn refuses(&self, is_forwarded: bool) -> bool {
        self.closes_connections() || !is_forwarded && self.is_draining()
    }

    pub fn closes_connections(&self) -> bool {
        self.0.load(Ordering::Acquire) >= Stage::Closing as u8
    }

    pub fn is_stopped(&self) -> bool {
        self.0.load(Ordering::Acquire) == Stage::Stopped as u8
    }
}

/// What an AMQP client is told, in RabbitMQ's words.
pub const CLOSE_TEXT: &str = "Node was put into maintenance mode";
