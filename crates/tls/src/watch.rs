//! Records the CAs on which outgoing connections depend, so that `menzil doctor` can warn before
//! they expire. Each source of connections, such as a bridge, has its own [`CaTracker`].

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::summary::CertificateSummary;

/// The maximum number of hosts that one tracker records.
const HOSTS_MAX: usize = 16;

static TRACKERS: Mutex<Vec<Weak<Records>>> = Mutex::new(Vec::new());

/// The CA of each host. Until the first handshake there is one entry without a host.
type Records = Mutex<BTreeMap<Option<String>, CaInUse>>;

/// The CAs that one kind of connection uses. They are reported until the last clone is dropped.
#[derive(Clone, Debug, Default)]
pub struct CaTracker(Arc<Records>);

/// A CA on which an outgoing connection depends.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CaInUse {
    /// The end of its validity period, in seconds since 1970.
    pub not_after: u64,
    /// Its distinguished name.
    pub subject: String,
    /// The setting and file that it comes from.
    pub source: String,
}

impl CaTracker {
    /// Records the CA that `host` depends on. Before the first handshake, `host` is `None` and `ca`
    /// is an estimate. The first record with a host replaces that estimate.
    pub(crate) fn record(&self, host: Option<String>, ca: &CertificateSummary, source: &str) {
        let mut records = self.0.lock();
        let is_first_record = records.is_empty();
        records.remove(&None);
        // An estimate is not needed once a handshake has recorded the actual CA.
        if host.is_none() && !records.is_empty() {
            return;
        }
        if records.len() < HOSTS_MAX || records.contains_key(&host) {
            let used = CaInUse {
                not_after: ca.not_after,
                subject: ca.subject_text(),
                source: source.to_owned(),
            };
            records.insert(host, used);
        }
        drop(records);

        // Register the tracker with its first record. `records` must be unlocked, because
        // `cas_in_use` takes the two locks in the opposite order.
        if is_first_record {
            let mut trackers = TRACKERS.lock();
            trackers.retain(|tracker| tracker.strong_count() > 0);
            trackers.push(Arc::downgrade(&self.0));
        }
    }
}

/// All trackers are equal, so that two configurations that contain trackers are compared only by
/// their settings.
impl PartialEq for CaTracker {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for CaTracker {}

/// The CAs of all outgoing connections of this process, in the order in which they expire.
pub fn cas_in_use() -> Vec<CaInUse> {
    let mut cas = Vec::new();
    for records in TRACKERS.lock().iter().filter_map(Weak::upgrade) {
        cas.extend(records.lock().values().cloned());
    }
    cas.sort();
    cas.dedup();
    cas
}
