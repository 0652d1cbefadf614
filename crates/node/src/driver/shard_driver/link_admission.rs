//! Stops the links of a virtual host before a planned change of its leader. A *link* is a shovel, a
//! federation link or an MQTT bridge.
//!
//! Invariant: a link is admitted only while clients are, so none starts after the others stopped.

use tokio::sync::watch;

use super::ShardDriver;

/// A guard that a link holds while it uses a shard. A planned change of leader waits for it.
#[derive(Clone)]
pub struct LinkAdmission(watch::Receiver<()>);

impl LinkAdmission {
    /// Completes when the link must settle its messages and drop this guard. It completes once for
    /// each attempt to change the leader, and is cancel safe.
    pub async fn wait_for_move(&mut self) {
        let _ = self.0.changed().await;
    }
}

impl ShardDriver {
    /// Admits a link. Returns `None` if the leadership is being transferred or has ended.
    pub fn admit_link(&self) -> Option<LinkAdmission> {
        // The subscription comes first, so that a move that begins after the check is noticed.
        let admission = LinkAdmission(self.links.subscribe());
        self.admit_client().map(|_| admission)
    }

    /// Asks the admitted links to stop, and waits for them. Pause the admission first.
    pub(crate) async fn stop_links(&self) {
        self.links.send_replace(());
        self.links.closed().await;
    }
}
