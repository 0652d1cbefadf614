//! What the node counts, in the text format of Prometheus (ADR 0022).
//!
//! There is no registry: counts lie with what they count, and a scrape goes and reads them.

pub(crate) mod histogram;
pub(crate) mod meters;

use menzil_mqtt::Reasons;
use parking_lot::Mutex;

/// What belongs to no virtual host.
#[derive(Default)]
pub(crate) struct Metrics {
    mqtt_reasons: Mutex<Reasons>,
}

impl Metrics {
    /// Takes over what one connection has counted.
    pub(crate) fn count_reasons(&self, reasons: &mut Reasons) {
        if !reasons.counts().is_empty() {
            self.mqtt_reasons.lock().absorb(reasons);
        }
    }
}
