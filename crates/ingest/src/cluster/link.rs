//! The thread that sends a leader's rows to one other member. With PostgreSQL it only checks that
//! the member uses the same database.
//!
//! This thread is called a link. It sends rows in batches, called pages, and records the state of
//! the member's copies of the collections in `Followers`, where the leader waits for a majority.
//!
//! A collection's generation distinguishes it from deleted collections of the same name. Its
//! revision is a counter that increases whenever the leader has a change to send.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_base::log;
use menzil_cluster::NodeId;
use menzil_documents::Error;
use menzil_documents::sink::{Copies, CopyState, Generation};
use menzil_model::CollectionName;
use parking_lot::{MappedMutexGuard, MutexGuard, WaitTimeoutResult};

use super::connection::Connection;
use super::corrections::is_running;
use super::followers::{Followers, OpenCollection};
use super::message::Request;
use super::series::Sender;
use super::{Leader, node_name};
use crate::feeder::spawn;

/// How often a link asks for the member's copies, in case the member has lost them.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The same while the member lacks series, which are then tried again.
const SERIES_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a failure doubles from `RETRY_MIN` to `RETRY_MAX`.
const RETRY_MIN: Duration = Duration::from_millis(25);
const RETRY_MAX: Duration = Duration::from_millis(1600);

struct Link<'a> {
    leader: &'a Leader,
    peer: NodeId,
    connection: Connection<'a>,
    /// The member's copies.
    remote_copies: Vec<CopyState>,
    /// The progress of sending the collections' time series to the member.
    series: Sender,
    /// The member's copies whose last rows have been compared with this node's.
    compared: BTreeSet<Generation>,
    /// Why the series of some collections cannot be sent. Their rows are still sent.
    series_errors: BTreeMap<Generation, Error>,
    /// The number of consecutive checks that have found such errors.
    series_failures: u64,
}

impl Leader {
    /// Starts a link to each live member that has none, and wakes the links that are to end.
    pub(super) fn start_links(self: &Arc<Self>) {
        let mut followers = self.followers.lock();
        if followers
            .copy_states
            .keys()
            .any(|peer| !self.needs_link(*peer))
        {
            followers.revision += 1;
            self.changed.notify_all();
        }
        for peer in self.members().unwrap_or_default().all() {
            if !followers.copy_states.contains_key(&peer) && self.needs_link(peer) {
                followers
                    .copy_states
                    .insert(peer, Err("it has not answered yet".to_owned()));
                let leader = Arc::clone(self);
                spawn("ingest-link", move || Link::run(&leader, peer));
            }
        }
    }

    fn needs_link(&self, peer: NodeId) -> bool {
        let is_live_peer = self.cluster().is_ok_and(|cluster| {
            peer != cluster.local_id() && cluster.view().live_nodes.contains(&peer)
        });
        is_live_peer
            && !self.has_ended()
            && self.members().is_some_and(|members| members.contains(peer))
    }
}

impl<'a> Link<'a> {
    /// Serves the member `peer` for as long as the link is needed, retrying after errors.
    fn run(leader: &'a Leader, peer: NodeId) {
        let mut link = Self {
            leader,
            peer,
            connection: Connection::new(leader, peer),
            remote_copies: Vec::new(),
            series: Sender::default(),
            compared: BTreeSet::new(),
            series_errors: BTreeMap::new(),
            series_failures: 0,
        };
        let mut pause = RETRY_MIN;
        while link.is_needed() {
            let Err(error) = link.serve() else {
                pause = RETRY_MIN;
                continue;
            };
            // Warn once, when the pause is about to reach its maximum.
            if pause * 2 == RETRY_MAX {
                link.warn(&error);
            }
            link.series = Sender::default();
            link.report(Err(error.to_string()));
            std::thread::sleep(pause);
            pause = RETRY_MAX.min(pause * 2);
        }

        let mut followers = leader.followers.lock();
        followers.copy_states.remove(&peer);
        followers.counted_ids.remove(&peer);
        followers.file_bytes_max.remove(&peer);
        followers.corrections.remove(&peer);
        followers.sent_revisions.remove(&peer);
    }

    /// Locks the followers, and returns the revisions that were sent to this member.
    fn sent_revisions(&self) -> MappedMutexGuard<'a, BTreeMap<Generation, u64>> {
        MutexGuard::map(self.leader.followers.lock(), |followers| {
            followers.sent_revisions.entry(self.peer).or_default()
        })
    }

    fn is_needed(&self) -> bool {
        self.leader.needs_link(self.peer) && !self.leader.followers.lock().is_closed
    }

    /// Asks for the member's copies, and then sends changes until it is time to ask again.
    fn serve(&mut self) -> Result<(), Error> {
        let leader = self.leader;
        let listed = self.connection.request_copy_states(&Request::List)?;
        if listed != self.remote_copies {
            // The copies have changed unexpectedly, so every collection must be compared again.
            self.compared.clear();
            self.sent_revisions().clear();
            self.series = Sender::default();
        }
        self.remote_copies = listed;
        self.clear_series_errors();
        self.series.request_progress(leader, &mut self.connection)?;
        let mut is_fetching = self.connection.is_fetching()?;
        self.report_fetching(is_fetching);
        let corrections = self.connection.list_corrections(leader)?;
        let mut correcting = self.remote_copies.clone();
        correcting.retain(|copy| is_running(corrections.get(&copy.generation)));
        // A copy's position has a meaning only together with its correction.
        let mut followers = leader.followers.lock();
        followers.corrections.insert(self.peer, corrections);
        followers
            .copy_states
            .insert(self.peer, Ok(self.remote_copies.clone()));
        drop(followers);
        self.report(Ok(self.remote_copies.clone()));

        let began = Instant::now();
        while self.is_needed() && began.elapsed() < self.check_interval() {
            let revision = leader.followers.lock().revision;
            // A member that has lost its file is fetching until it has been sent every collection.
            // The leader sends only the collections that it has opened, which means brought up to
            // date. Test this before sending, because a collection that is opened later would not
            // have been sent.
            let can_finish_fetch = is_fetching && leader.has_opened_all() && self.is_aligned();
            if let Some(copies) = &leader.copies {
                self.remove_deleted()?;
                if self.send_corrections(&correcting)? {
                    // Ask for the member's copies again.
                    self.sent_revisions().clear();
                    self.series = Sender::default();
                    break;
                }
                if self.send_pages(copies)? || !correcting.is_empty() {
                    continue;
                }
            }
            if can_finish_fetch && self.has_required_series() {
                self.connection.request_copy_states(&Request::FinishFetch)?;
                is_fetching = false;
                self.report_fetching(false);
            }

            if self.wait_for_change(revision).timed_out() {
                break;
            }
        }
        Ok(())
    }

    /// Whether the member has all series, except for rollups that do not fit on its disk and that a
    /// majority has. It then no longer matters which rollups it has lost.
    fn has_required_series(&self) -> bool {
        self.series_errors.keys().all(|generation| {
            self.series.is_withheld(*generation) && self.leader.is_on_majority(*generation)
        })
    }

    fn check_interval(&self) -> Duration {
        if self.series_errors.is_empty() {
            CHECK_INTERVAL
        } else {
            SERIES_RETRY_INTERVAL
        }
    }

    /// Lets all series be tried again, and warns once if a retry has failed.
    fn clear_series_errors(&mut self) {
        let Some((_, error)) = std::mem::take(&mut self.series_errors).pop_first() else {
            self.series_failures = 0;
            return;
        };
        self.series_failures += 1;
        if self.series_failures == 2 {
            self.warn(&error);
        }
    }

    /// Whether all of the member's copies have the leader's corrections.
    fn is_aligned(&self) -> bool {
        let followers = self.leader.followers.lock();
        followers
            .open_collections
            .values()
            .all(|opened| followers.is_aligned(self.peer, opened.generation))
    }

    /// Continues the member's running corrections, and sends one that it lacks. Returns whether a
    /// correction has finished or was sent.
    fn send_corrections(&mut self, correcting: &[CopyState]) -> Result<bool, Error> {
        for copy in correcting {
            if self.connection.continue_correction(copy)? {
                return Ok(true);
            }
        }
        self.connection.send_correction(self.leader)
    }

    /// Waits until the leader has a change after `revision`, or closes its links.
    fn wait_for_change(&self, revision: u64) -> WaitTimeoutResult {
        let is_idle =
            |followers: &mut Followers| followers.revision == revision && !followers.is_closed;
        let mut followers = self.leader.followers.lock();
        self.leader
            .changed
            .wait_while_for(&mut followers, is_idle, self.check_interval())
    }

    /// Removes the member's copies of collections that no longer exist. Copies with the default
    /// generation were written before the node became a cluster member, and are kept.
    fn remove_deleted(&mut self) -> Result<(), Error> {
        let existing = self.leader.generations();
        let is_deleted = |copy: &&CopyState| {
            copy.generation != Generation::default()
                && existing
                    .iter()
                    .all(|(_, generation)| *generation != copy.generation)
        };
        let deleted: Vec<_> = self
            .remote_copies
            .iter()
            .filter(is_deleted)
            .cloned()
            .collect();
        for copy in deleted {
            // Confirm the leadership first. A former leader would mistake the collections that its
            // successor has created for deleted ones.
            self.leader.sync()?;
            self.sent_revisions().remove(&copy.generation);
            self.remote_copies.retain(|other| other.name != copy.name);
            self.connection
                .request_copy_states(&Request::Remove(copy.name, copy.generation))?;
        }
        Ok(())
    }

    /// Sends one page of each collection that has changed. Returns whether more may be left.
    fn send_pages(&mut self, copies: &Copies) -> Result<bool, Error> {
        let collections = self.leader.followers.lock().open_collections.clone();
        let mut has_more = false;
        for (name, opened) in collections {
            let is_sent = self.sent_revisions().get(&opened.generation) == Some(&opened.revision);
            if is_sent || !self.leader.is_aligned(self.peer, opened.generation) {
                continue;
            }
            has_more |= if self.series.is_transferring(opened.generation) {
                self.send_series(copies, &name, opened.generation);
                true
            } else {
                self.send_rows(copies, &name, opened)?
            };
        }
        Ok(has_more)
    }

    /// Sends the next page of a collection's rows. Returns whether more may be left.
    fn send_rows(
        &mut self,
        copies: &Copies,
        name: &CollectionName,
        opened: OpenCollection,
    ) -> Result<bool, Error> {
        let remote_before = self
            .remote_copies
            .iter()
            .find(|copy| copy.generation == opened.generation)
            .cloned();
        let page = copies.read(name, remote_before.as_ref().map_or(0, |copy| copy.position))?;
        // A correction may have begun before the page was read.
        if !self.leader.is_aligned(self.peer, opened.generation) {
            return Ok(true);
        }
        if let Some(remote) = &remote_before
            && !self.compared.contains(&opened.generation)
        {
            self.compare_last_rows(copies, &page.source, remote)?;
        }
        let source = page.source.clone();
        let is_last = page.is_last;
        let mut remote_after = remote_before.clone();
        if remote_before.as_ref() != Some(&source) {
            remote_after = self
                .connection
                .request_copy_states(&Request::Write(page))?
                .pop();
            let position = |copy: Option<&CopyState>| copy.map(|copy| copy.position);
            if position(remote_after.as_ref()) < position(remote_before.as_ref()) {
                // A replaced file also lacks the correction that the member has reported.
                return Err(Error::Unavailable("it has lost documents".to_owned()));
            }
            self.remote_copies.retain(|copy| copy.name != *name);
            self.remote_copies.extend(remote_after.clone());
            self.report(Ok(self.remote_copies.clone()));
        }

        // A member's copy that is ahead of the leader's never becomes equal to it, so sending also
        // ends if a page has changed nothing.
        let has_all_rows = remote_after == remote_before || remote_after == Some(source);
        if self.series_errors.contains_key(&opened.generation) {
            return Ok(!has_all_rows);
        }
        let series_are_behind = is_last && self.send_series(copies, name, opened.generation);
        if series_are_behind || !has_all_rows {
            return Ok(true);
        }
        self.sent_revisions()
            .insert(opened.generation, opened.revision);
        self.leader.changed.notify_all();
        Ok(false)
    }

    /// Empties the member's copy and fails if this node's rows do not continue it.
    fn compare_last_rows(
        &mut self,
        copies: &Copies,
        own: &CopyState,
        remote: &CopyState,
    ) -> Result<(), Error> {
        if self.connection.has_conflict(copies, own, remote.position)? {
            self.connection.empty_copy(self.leader, remote)?;
            return Err(Error::Unavailable(
                "its copy differs, and is sent again".to_owned(),
            ));
        }
        if remote.position <= own.cursor.last_id {
            self.compared.insert(own.generation);
        }
        Ok(())
    }

    /// Sends one request about a collection's series. Returns whether more are needed.
    fn send_series(
        &mut self,
        copies: &Copies,
        name: &CollectionName,
        generation: Generation,
    ) -> bool {
        self.series
            .send(self.leader, copies, &mut self.connection, name, generation)
            .unwrap_or_else(|error| {
                self.series.reset(generation);
                self.series_errors.insert(generation, error);
                true
            })
    }

    fn report_fetching(&self, is_fetching: bool) {
        let fetching = &mut self.leader.followers.lock().fetching_members;
        if is_fetching {
            fetching.insert(self.peer);
        } else {
            fetching.remove(&self.peer);
        }
    }

    /// Publishes the member's copies, or why they are unknown. The report may complete a majority
    /// for a waiting write or for a change of voters.
    fn report(&self, report: Result<Vec<CopyState>, String>) {
        self.leader
            .followers
            .lock()
            .copy_states
            .insert(self.peer, report);
        self.leader.changed.notify_all();
        self.leader.approve_voters();
    }

    fn warn(&self, error: &Error) {
        let name = self
            .leader
            .cluster()
            .map(|cluster| node_name(cluster, self.peer));
        log::warn(
            "cannot share collections with a cluster node; retrying",
            &[
                ("virtual_host", &self.leader.shard.name),
                ("node", &name.unwrap_or_default()),
                ("why", &error.to_string()),
            ],
        );
    }
}
