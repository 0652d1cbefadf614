//! Maintenance mode (drain): the node runs and can be managed, but serves no clients.
//!
//! The mode is not stored, so a restart ends it.
//!
//! In a cluster, a drain can be *deferred*: the node keeps its connections open until other nodes
//! have taken over the leadership of its virtual hosts.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use menzil_base::config::Redirect;
use tokio::sync::Notify;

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

impl Stage {
    pub(crate) fn closes_connections(self) -> bool {
        self as u8 >= Self::Closing as u8
    }
}

/// A flag that is stored in the same byte as the stage. While it is set, connections stay open
/// until the leaderships have moved.
const DEFERRED: u8 = 0x80;

/// The node's current maintenance stage.
#[derive(Debug, Default)]
pub struct Maintenance {
    /// The [`Stage`], combined with the flag [`DEFERRED`].
    state: AtomicU8,
    is_stopping: AtomicBool,
    is_redirecting: AtomicBool,
    /// Notified when the closing of connections is deferred.
    pub(crate) close_deferred: Notify,
}

impl Maintenance {
    pub(crate) fn new(redirect: Redirect) -> Self {
        let maintenance = Self::default();
        maintenance.set_redirect(redirect);
        maintenance
    }

    /// Applies the setting `mqtt_redirect`. Only a temporary redirection is recorded, because only
    /// then are clients expected to return to their sessions.
    pub fn set_redirect(&self, redirect: Redirect) {
        self.is_redirecting
            .store(redirect == Redirect::Temporary, Ordering::Release);
    }

    #[inline]
    pub(crate) fn is_redirecting(&self) -> bool {
        self.is_redirecting.load(Ordering::Acquire)
    }

    pub(crate) fn set_stage(&self, stage: Stage, is_deferred: bool) {
        let flag = if is_deferred { DEFERRED } else { 0 };
        self.state.store(stage as u8 | flag, Ordering::Release);
        if is_deferred {
            self.close_deferred.notify_one();
        }
    }

    pub fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
    }

    /// Whether a stop or a drain keeps all clients from this node's virtual hosts. A deferred drain
    /// does not, because clients can still connect through other nodes.
    #[inline]
    pub(crate) fn refuses_all_clients(&self) -> bool {
        self.is_in_effect(Stage::Refusing) || self.is_stopping.load(Ordering::Acquire)
    }

    pub(crate) fn end_deferral(&self) {
        self.state.fetch_and(!DEFERRED, Ordering::AcqRel);
    }

    /// Whether the drain waits for the leaderships to move before it closes connections.
    pub fn is_close_deferred(&self) -> bool {
        self.state() & DEFERRED != 0
    }

    pub fn is_draining(&self) -> bool {
        self.state() != Stage::Serving as u8
    }

    /// Whether a new connection is refused. A connection that another node forwards is accepted
    /// until the drain closes connections.
    pub(crate) fn refuses_connection(&self, is_forwarded: bool) -> bool {
        self.closes_connections() || (!is_forwarded && self.is_draining())
    }

    pub fn closes_connections(&self) -> bool {
        self.is_in_effect(Stage::Closing)
    }

    pub fn is_stopped(&self) -> bool {
        self.state() & !DEFERRED == Stage::Stopped as u8
    }

    /// Whether the drain has reached this stage, and is not deferred.
    #[inline]
    fn is_in_effect(&self, stage: Stage) -> bool {
        let state = self.state();
        // `DEFERRED` is the highest bit, so any smaller value does not have it.
        state >= stage as u8 && state < DEFERRED
    }

    fn state(&self) -> u8 {
        self.state.load(Ordering::Acquire)
    }
}

/// What an AMQP client is told, in RabbitMQ's words.
pub const CLOSE_TEXT: &str = "Node was put into maintenance mode";
