//! Requests to reload the settings, which the server's main task answers, and the reloaded settings of
//! virtual hosts.

use std::num::NonZeroU32;
use std::time::Duration;

use menzil_base::config::Settings;
use menzil_core::SessionQueueLimits;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::Node;

/// The result of a reload, or why it has failed.
pub type ReloadOutcome = Result<Reloaded, String>;

/// The state after a reload.
#[derive(Clone)]
pub struct Reloaded {
    /// The names of the listeners that are open.
    pub listeners: Vec<String>,
    /// The changed settings that apply only after a restart.
    pub after_restart: Vec<String>,
}

/// The requests that wait for a reload. One reload answers all of them.
#[derive(Default)]
pub struct Reloads {
    requested: Notify,
    waiting: Mutex<Vec<oneshot::Sender<ReloadOutcome>>>,
}

impl Reloads {
    /// Asks for a reload, as SIGHUP does.
    pub fn request(&self) -> oneshot::Receiver<ReloadOutcome> {
        let (sender, outcome) = oneshot::channel();
        self.waiting.lock().push(sender);
        self.requested.notify_one();
        outcome
    }

    /// Waits for requests, and returns where to send the outcome. Cancelling it loses none.
    pub async fn next(&self) -> Vec<oneshot::Sender<ReloadOutcome>> {
        loop {
            self.requested.notified().await;
            let waiting = std::mem::take(&mut *self.waiting.lock());
            if !waiting.is_empty() {
                return waiting;
            }
        }
    }
}

/// The reloadable settings that virtual hosts apply.
#[derive(Clone, Copy)]
pub(crate) struct VhostSettings {
    pub(crate) session_limits: SessionQueueLimits,
    pub(crate) sys_interval: Duration,
}

impl VhostSettings {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            session_limits: SessionQueueLimits {
                messages_max: settings.mqtt_session_messages_max,
                bytes_max: settings.mqtt_session_bytes_max.0,
                queue_qos0: settings.mqtt_queue_qos0,
                expiry_max: settings.mqtt_session_expiry_max,
                upgrades_qos: settings.mqtt_upgrade_qos,
                in_flight_bytes_max: NonZeroU32::new(settings.mqtt_in_flight_bytes_max.as_u32()),
            },
            sys_interval: Duration::from_secs(settings.mqtt_sys_interval_seconds),
        }
    }
}

/// Applies reloaded settings to the present virtual hosts, and keeps them for later ones.
#[doc(hidden)]
pub fn apply_to_vhosts(node: &Node, settings: &Settings) {
    node.vhost_settings
        .send_replace(VhostSettings::new(settings));
    for shard in node.shards.all() {
        shard.update_session_limits(node);
    }
}
