//! Decides whether an authenticated process may act as the node that its certificate names.
//!
//! A [`Boot`] identifies a process, and counts the starts of its data directory. A new process is a
//! *copy* if the previous one still runs, and an *old copy* if its count has not increased.
//!
//! Both sides of a connection check each other. Invariant: a refused process does not replace the
//! accepted process, so a copy that starts beside its original does not lock the original out.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::hello::{Boot, Hello};
use crate::lane::{Input, Lane};
use crate::link::Link;
use crate::peers::Peers;
use crate::refusal::Refusal;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The previous process is gone after this many checks in a row without a read.
const SILENT_CHECKS: u32 = 20;
/// The previous process is running after this many checks with a read. A few reads prove nothing,
/// because the last bytes of a stopped process may still be in transit.
const ACTIVE_CHECKS: u32 = 6;

/// Which side opened the connection.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Direction {
    Incoming,
    Outgoing,
}

impl Peers {
    /// Returns the peer's link if its process is accepted, and otherwise logs the refusal.
    pub(crate) async fn verify_peer(
        &self,
        hello: &Hello,
        direction: Direction,
    ) -> Result<Arc<Link>, Refusal> {
        let result = self.check_peer(hello, direction).await;
        if let Err(refusal) = &result {
            self.reporter.warn(
                "refused a cluster node",
                &hello.peer.name,
                &refusal.to_string(),
            );
        }
        result
    }

    async fn check_peer(&self, hello: &Hello, direction: Direction) -> Result<Arc<Link>, Refusal> {
        if hello.peer.id == self.me().id {
            return Err(Refusal::Copy);
        }
        let link = self
            .get_or_create_link(&hello.peer)
            .ok_or(Refusal::Removed)?;
        if !self.version().is_compatible(&hello.version) {
            return Err(Refusal::Incompatible {
                node: hello.version.clone(),
                member: self.version(),
            });
        }
        if !link.state.lock().is_current_process(hello.boot) {
            let _check_guard = link.process_check_lock.lock().await;
            // Another connection may have accepted the process during the wait for the lock.
            if !link.state.lock().is_current_process(hello.boot) {
                self.check_new_process(&link, hello, direction).await?;
                self.accept_process(&link, hello).await;
            }
        }
        Ok(link)
    }

    /// Refuses a process that runs from a copy of its node's data directory.
    async fn check_new_process(
        &self,
        link: &Link,
        hello: &Hello,
        direction: Direction,
    ) -> Result<(), Refusal> {
        let last_boot = self.roster.lock().boots.get(&link.id).copied();
        if last_boot == Some(hello.boot) {
            return Ok(());
        }
        if is_still_sending(link).await {
            return Err(Refusal::Copy);
        }

        let is_old_copy = |boot: Boot| {
            last_boot.is_some_and(|last_boot| boot != last_boot && boot.starts <= last_boot.starts)
        };
        // The original may be running although it is not connected to this node at the moment. Ask
        // which process listens at the peer's address. An outgoing connection has already reached
        // that process.
        if direction == Direction::Incoming
            && let Some(running) = self.probe(link).await
            && running != hello.boot
            && !is_old_copy(running)
        {
            return Err(Refusal::Copy);
        }
        if is_old_copy(hello.boot) {
            return Err(Refusal::OldCopy);
        }
        Ok(())
    }

    /// Accepts a new process as the peer, and closes the connections of the previous one.
    async fn accept_process(&self, link: &Link, hello: &Hello) {
        let was_receiving = {
            let mut state = link.state.lock();
            let was_receiving = state.is_receiving();
            state.close(Lane::Control);
            state.close(Lane::Entries);
            state.peer.clone_from(&hello.peer);
            state.process = Some((hello.boot, hello.version.clone()));
            was_receiving
        };
        if was_receiving {
            // Report the end of the previous process, because closing its connections above does
            // not.
            self.dispatch_input(vec![Input::Lost(link.id)]);
        }
        let before = self.roster.lock().boots.insert(link.id, hello.boot);
        if before != Some(hello.boot) {
            let roster = self.roster.clone();
            let _ = tokio::task::spawn_blocking(move || roster.store()).await;
        }
    }
}

/// Whether the peer's previous process still sends on its control lane. An open connection is not
/// enough, because after a power cut it stays open but silent.
async fn is_still_sending(link: &Link) -> bool {
    let reads = || link.read_counts.control.load(Ordering::Relaxed);
    let mut active_checks = 0;
    let mut silent_checks = 0;
    while silent_checks < SILENT_CHECKS && link.state.lock().is_receiving() {
        if active_checks == ACTIVE_CHECKS {
            return true;
        }
        let before = reads();
        tokio::time::sleep(CHECK_INTERVAL).await;
        if reads() == before {
            silent_checks += 1;
        } else {
            active_checks += 1;
            silent_checks = 0;
        }
    }
    false
}
