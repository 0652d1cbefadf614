//! Gives all copies of a collection the same corrections (ADR 0053).
//!
//! A copy that is at the position of a correction applies it. Any other copy is emptied and filled
//! again, like that of a new member. Two copies are *aligned* if both have finished the same
//! correction, or have had none.
//!
//! Invariants: rows and series pass only between aligned copies. A correction begins only while a
//! majority is at its position, so the copies that are emptied are a minority.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use menzil_cluster::{Members, NodeId};
use menzil_core::BacklogView;
use menzil_documents::Error;
use menzil_documents::series::correction::{Correction, CorrectionId, Run};
use menzil_documents::series::{Progress, Series};
use menzil_documents::sink::{Copies, CopyState, Generation};
use menzil_model::{CollectionName, Name};
use menzil_node::feature_level;
use menzil_peers::{FRAME_BYTES_MAX, read_frame, write_frame};
use serde::{Deserialize, Serialize};

use super::Leader;
use super::connection::{Connection, malformed};
use super::followers::{Followers, TIMEOUT};
use super::message::{Address, Reply, Request};
use super::series::{CollectionKey, SeriesReply, SeriesRequest, collection_key};
use super::service::SERVICE;
use crate::Ingest;
use crate::corrections::take_turn;

/// How long the writer waits for a majority before other collections get a turn.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a correction waits for the members outside the majority, to spare them a full copy.
const MINORITY_TIMEOUT: Duration = Duration::from_secs(1);

/// The last correction of each of a node's copies that has had one.
pub(super) type Runs = BTreeMap<Generation, Run>;

/// A request about a member's corrections. It needs the feature level of release 0.4.
#[derive(Serialize, Deserialize)]
pub(super) enum CorrectionRequest {
    List,
    /// Gives a copy the leader's correction, if its own still has the given identifier.
    Adopt(CollectionKey, CorrectionId, Option<Box<Run>>),
    /// Continues a copy's correction for one turn.
    Continue(CollectionKey),
    /// Records that a majority has had the result of a correction.
    Confirm(CollectionKey, CorrectionId),
}

/// A copy from which a new leader can continue.
struct Candidate<'a> {
    copy: &'a CopyState,
    run: Option<&'a Run>,
    counted_id: Option<u64>,
}

/// Executes a leader's request, and replies with the corrections of the copies that it concerns.
pub(super) fn handle_request(
    copies: &Copies,
    request: &CorrectionRequest,
) -> Result<SeriesReply, Error> {
    let mut runs = Vec::new();
    match request {
        CorrectionRequest::List => {
            for copy in copies.list()? {
                let run = read(copies, &copy.name, copy.generation)?;
                runs.extend(run.map(|run| (collection_key(&copy.name, copy.generation), run)));
            }
        }
        CorrectionRequest::Adopt(key, seen, wanted) => {
            let (name, generation) = parse_key(key)?;
            adopt(copies, &name, generation, *seen, wanted.as_deref())?;
        }
        CorrectionRequest::Confirm(key, id) => {
            let (name, generation) = parse_key(key)?;
            Series::new(&copies.database(&name, generation), &name).confirm_correction(*id)?;
        }
        CorrectionRequest::Continue(key) => {
            let (name, generation) = parse_key(key)?;
            let run = take_turn(Series::new(&copies.database(&name, generation), &name))?;
            runs.extend(run.map(|run| (key.clone(), run)));
        }
    }
    Ok(SeriesReply::Corrections(runs))
}

/// Asks the leader of a virtual host for the last correction of each collection. Returns `None`
/// unless another node leads and answers, because a backup must also work without a quorum.
pub(crate) fn ask_leader(ingest: &Ingest, vhost: &Name) -> Option<BTreeMap<String, CorrectionId>> {
    let cluster = ingest.node.cluster.as_ref()?;
    let leader = cluster.leader_of(vhost.as_bytes()).ok()?;
    if leader == cluster.local_id() || !ingest.node.has_feature_level(feature_level::RELEASE_0_4) {
        return None;
    }
    let request = Request::Series(SeriesRequest::Corrections(CorrectionRequest::List).into());
    let frame = request.encode(&Address {
        vhost: vhost.clone(),
        group: cluster.group_of(vhost.as_bytes())?.0,
        location: ingest.store.location(),
    });
    let peers = Arc::clone(&cluster.peers);
    let round_trip = async move {
        let mut stream = Box::new(peers.open(leader, SERVICE).await.ok()?);
        write_frame(&mut stream, &frame).await.ok()?;
        read_frame(&mut stream, FRAME_BYTES_MAX).await.ok()
    };
    let reply =
        cluster.block_on(async { tokio::time::timeout(TIMEOUT, round_trip).await.ok()? })??;
    let Reply::Series(reply) = Reply::decode(&reply)? else {
        return None;
    };
    let SeriesReply::Corrections(runs) = *reply else {
        return None;
    };
    Some(
        runs.into_iter()
            .map(|((name, ..), run)| (name, run.correction.id))
            .collect(),
    )
}

/// Makes `wanted` the last correction of a copy, if its last correction is still `seen`.
fn adopt(
    copies: &Copies,
    name: &CollectionName,
    generation: Generation,
    seen: CorrectionId,
    wanted: Option<&Run>,
) -> Result<(), Error> {
    let local = copies.open(name, generation)?;
    let database = copies.database(name, generation);
    let series = Series::new(&database, name);
    let own = series.correction()?;
    if id_of(own.as_ref()) != seen {
        return Ok(());
    }
    let correction = wanted.map(|run| &run.correction);
    if let Some(correction) = correction
        && can_apply(series, &local, own.as_ref(), correction)?
    {
        return series.store_correction(&Run::new(correction.clone()));
    }

    // A majority had the rows of a copy that is only behind. Any other copy may have been needed
    // for a majority, so a new leader must know that this node has lost rows.
    let is_behind = correction.is_some_and(|correction| {
        let position = (correction.position.last_id(), correction.previous);
        seen < correction.id && (local.cursor.last_id, seen) < position
    });
    if !is_behind {
        copies.begin_fetch()?;
    }
    copies.remove(name, generation)?;
    copies.open(name, generation)?;
    wanted.map_or(Ok(()), |run| series.store_correction(&run.to_finished()))
}

/// Whether a copy whose last correction is `own` is at the position of `correction`.
fn can_apply(
    series: Series<'_>,
    local: &CopyState,
    own: Option<&Run>,
    correction: &Correction,
) -> Result<bool, Error> {
    Ok(correction.previous == id_of(own)
        && !is_running(own)
        && local.position == local.cursor.last_id
        && correction.applies_at(&series.progress()?))
}

impl Connection<'_> {
    /// Asks for the corrections of the member's copies.
    pub(super) fn list_corrections(&mut self, leader: &Leader) -> Result<Runs, Error> {
        if !leader.has_copies() || !leader.node.has_feature_level(feature_level::RELEASE_0_4) {
            return Ok(Runs::new());
        }
        self.request_corrections(CorrectionRequest::List)
    }

    /// Continues the correction of a member's copy, and returns whether it has finished.
    pub(super) fn continue_correction(&mut self, copy: &CopyState) -> Result<bool, Error> {
        let key = collection_key(&copy.name, copy.generation);
        let runs = self.request_corrections(CorrectionRequest::Continue(key))?;
        Ok(!is_running(runs.get(&copy.generation)))
    }

    /// Empties an aligned copy, so that it is filled again. A copy cannot apply its own last
    /// correction again, so adopting it has that effect.
    pub(super) fn empty_copy(&mut self, leader: &Leader, copy: &CopyState) -> Result<(), Error> {
        let followers = leader.followers.lock();
        if !followers.is_aligned(self.peer, copy.generation) {
            return Ok(());
        }
        let last = followers.own_corrections.get(&copy.generation).cloned();
        drop(followers);
        // A former leader must not delete the rows of its successor.
        leader.sync()?;
        let key = collection_key(&copy.name, copy.generation);
        self.request_corrections(CorrectionRequest::Adopt(
            key,
            id_of(last.as_ref()),
            last.map(Box::new),
        ))
        .map(drop)
    }

    /// Sends one correction or confirmation that the member lacks. Returns false if it has all.
    pub(super) fn send_correction(&mut self, leader: &Leader) -> Result<bool, Error> {
        let followers = leader.followers.lock();
        let request = followers
            .open_collections
            .iter()
            .find_map(|(name, opened)| {
                let wanted = followers.own_corrections.get(&opened.generation);
                let remote = followers.correction(self.peer, opened.generation);
                if id_of(remote) == id_of(wanted) && is_confirmed(wanted) && !is_confirmed(remote) {
                    let key = collection_key(name, opened.generation);
                    return Some(CorrectionRequest::Confirm(key, id_of(wanted)));
                }
                // A copy that finishes the previous correction may be able to apply this one.
                let must_finish = is_running(remote)
                    && wanted.is_some_and(|run| run.correction.previous == id_of(remote));
                (id_of(remote) != id_of(wanted) && !must_finish).then(|| {
                    let key = collection_key(name, opened.generation);
                    CorrectionRequest::Adopt(key, id_of(remote), wanted.cloned().map(Box::new))
                })
            });
        drop(followers);
        let Some(request) = request else {
            return Ok(false);
        };
        if !leader.node.has_feature_level(feature_level::RELEASE_0_4) {
            return Err(Error::Unavailable(
                "a corrected collection needs release 0.4 on all nodes".to_owned(),
            ));
        }
        // A former leader must not undo the corrections of its successor.
        leader.sync()?;
        self.request_corrections(request)?;
        Ok(true)
    }

    fn request_corrections(&mut self, request: CorrectionRequest) -> Result<Runs, Error> {
        let SeriesReply::Corrections(runs) =
            self.request_series(SeriesRequest::Corrections(request))?
        else {
            return Err(malformed());
        };
        let runs = runs
            .into_iter()
            .map(|((_, group, backlog), run)| (Generation { group, backlog }, run));
        Ok(runs.collect())
    }
}

impl Followers {
    /// Whether a member's copy is aligned with this node's.
    pub(super) fn is_aligned(&self, node: NodeId, generation: Generation) -> bool {
        let own = self.own_corrections.get(&generation);
        let other = self.correction(node, generation);
        id_of(own) == id_of(other) && !is_running(own) && !is_running(other)
    }

    fn correction(&self, node: NodeId, generation: Generation) -> Option<&Run> {
        self.corrections.get(&node)?.get(&generation)
    }

    /// Whether any copy records that this correction is confirmed.
    fn has_confirmation(&self, generation: Generation, id: CorrectionId) -> bool {
        self.corrections
            .values()
            .chain([&self.own_corrections])
            .filter_map(|runs| runs.get(&generation))
            .any(|run| run.correction.id == id && run.is_confirmed)
    }

    /// Returns a member's copy, if it is aligned with this node's.
    fn aligned_copy(&self, node: NodeId, generation: Generation) -> Option<&CopyState> {
        let copies = self.copy_states.get(&node)?.as_ref().ok()?;
        let copy = copies.iter().find(|copy| copy.generation == generation)?;
        self.is_aligned(node, generation).then_some(copy)
    }
}

impl Leader {
    /// Tells the links about this node's last correction. Call it before the first step.
    pub(crate) fn set_correction(&self, backlog: &BacklogView, run: Option<&Run>) {
        let generation = self.generation(backlog.id);
        let mut followers = self.followers.lock();
        match run {
            Some(run) => followers.own_corrections.insert(generation, run.clone()),
            None => followers.own_corrections.remove(&generation),
        };
        drop(followers);
        self.notify_changed(&backlog.collection);
    }

    /// Whether what was just read from this node's copy may be sent to a member.
    pub(super) fn is_aligned(&self, node: NodeId, generation: Generation) -> bool {
        self.followers.lock().is_aligned(node, generation)
    }

    /// Waits until a majority is at this node's position, so that a correction can begin.
    pub(crate) fn wait_for_position(
        &self,
        backlog: &BacklogView,
        position: &Progress,
    ) -> Result<(), Error> {
        if !self.has_copies() {
            return Ok(());
        }
        let generation = self.generation(backlog.id);
        let is_at_position = |followers: &Followers, node: NodeId| {
            let sent = followers
                .sent_revisions
                .get(&node)
                .and_then(|sent| sent.get(&generation));
            let opened = followers.open_collections.get(&backlog.collection);
            opened.is_some_and(|opened| sent == Some(&opened.revision))
                && followers
                    .aligned_copy(node, generation)
                    .is_some_and(|copy| copy.cursor.last_id == position.last_id())
                && followers.counted_id(node, generation) == position.counted_id()
        };
        // An absent member can have rows of an earlier leader's entries. While this node lacks
        // them, that member's copy would be preferred to the corrected ones.
        let has_inherited_entries = backlog.head.is_some_and(|head| head <= backlog.recovered);
        self.notify_changed(&backlog.collection);
        if has_inherited_entries || !self.wait_for_voters(TIMEOUT, &is_at_position) {
            return Err(Error::Unavailable(
                "a majority of the virtual host's nodes has not yet caught up with the collection, \
                 so nothing was changed: try again"
                    .to_owned(),
            ));
        }
        self.wait_until(MINORITY_TIMEOUT, &|followers| {
            followers
                .copy_states
                .iter()
                .all(|(node, report)| report.is_err() || is_at_position(followers, *node))
        });
        self.sync()
    }

    /// Returns whether a majority has had the result of this node's correction, after a short wait.
    /// Their copies are then preferred by [`choose_correction`]. This node has counted up to
    /// `counted_id`.
    pub(crate) fn wait_until_corrected(
        &self,
        backlog: &BacklogView,
        correction: &Correction,
        counted_id: u64,
    ) -> bool {
        let expired_id = correction.expired_counted_id().min(counted_id);
        let generation = self.generation(backlog.id);
        let Some(copies) = &self.copies else {
            return true;
        };
        let has_result = |followers: &Followers, node: NodeId| {
            followers
                .aligned_copy(node, generation)
                .is_some_and(|copy| {
                    copy.cursor.last_id >= correction.position.last_id()
                        && term_of(copy) >= self.leadership.term
                        && followers.counted_id(node, generation).unwrap_or(0) >= expired_id
                })
        };
        let was_confirmed = self
            .followers
            .lock()
            .has_confirmation(generation, correction.id);
        if !was_confirmed && !self.wait_for_voters(CONFIRM_TIMEOUT, &has_result) {
            return false;
        }
        self.record_confirmation(copies, backlog, correction.id);
        true
    }

    /// Tells later leaders that a correction is confirmed, because their majority may include a
    /// member without space for the rollups. If this fails, they confirm the correction again.
    fn record_confirmation(&self, copies: &Copies, backlog: &BacklogView, id: CorrectionId) {
        let name = &backlog.collection;
        let generation = self.generation(backlog.id);
        let _ = Series::new(&copies.database(name, generation), name).confirm_correction(id);
        if let Some(run) = self.followers.lock().own_corrections.get_mut(&generation) {
            run.is_confirmed = true;
        }
        self.notify_changed(name);
        self.wait_for_voters(TIMEOUT, &|followers, node| {
            followers.is_aligned(node, generation)
                && is_confirmed(followers.correction(node, generation))
        });
    }

    /// Aligns a new leader's copy with the most advanced one. Afterwards, `others` has only the
    /// aligned copies. Returns the new state of the local copy. `before_emptying` gets the members
    /// whose copies are kept, and fails if this node's must not be emptied.
    pub(super) fn align(
        &self,
        copies: &Copies,
        backlog: &BacklogView,
        local: &CopyState,
        others: &mut Vec<(NodeId, CopyState)>,
        before_emptying: &dyn Fn(&[NodeId]) -> Result<(), Error>,
    ) -> Result<CopyState, Error> {
        let name = &local.name;
        let generation = local.generation;
        let mut own = read(copies, name, generation)?;
        let database = copies.database(name, generation);
        let series = Series::new(&database, name);
        let state = series.state()?;
        let followers = self.followers.lock();
        followers.check_linked(others)?;
        let is_open = followers.is_open(local);
        let mut candidates: Vec<_> = others
            .iter()
            .map(|(node, copy)| Candidate {
                copy,
                run: followers.correction(*node, generation),
                counted_id: followers
                    .counted_ids
                    .get(node)
                    .and_then(|ids| ids.get(&generation).copied()),
            })
            .collect();
        candidates.push(Candidate {
            copy: local,
            run: own.as_ref(),
            counted_id: state.map(|state| state.counted_id),
        });
        let wanted = choose_correction(&candidates).cloned();
        let kept: Vec<_> = others
            .iter()
            .map(|(node, _)| *node)
            .filter(|node| id_of(followers.correction(*node, generation)) == id_of(wanted.as_ref()))
            .collect();
        drop(followers);

        // Once the collection is open, the links align the other copies with this one.
        if !is_open {
            if id_of(own.as_ref()) != id_of(wanted.as_ref()) {
                match &wanted {
                    Some(run) if can_apply(series, local, own.as_ref(), &run.correction)? => {}
                    Some(_) | None => before_emptying(&kept)?,
                }
                self.sync()?;
                adopt(
                    copies,
                    name,
                    generation,
                    id_of(own.as_ref()),
                    wanted.as_ref(),
                )?;
                own = read(copies, name, generation)?;
            }
            let deadline = Instant::now() + TIMEOUT;
            while is_running(own.as_ref()) && Instant::now() < deadline {
                own = take_turn(series)?;
            }
            if is_running(own.as_ref()) || is_running(wanted.as_ref()) {
                return Err(Error::Unavailable(
                    "applying a correction: not finished yet".to_owned(),
                ));
            }
        }
        self.set_correction(backlog, own.as_ref());
        others.retain(|(node, _)| self.is_aligned(*node, generation));
        copies.open(name, generation)
    }

    /// Empties this node's copy, which keeps its last correction.
    pub(super) fn empty_own_copy(&self, copies: &Copies, local: &CopyState) -> Result<(), Error> {
        let last = read(copies, &local.name, local.generation)?;
        self.sync()?;
        adopt(
            copies,
            &local.name,
            local.generation,
            id_of(last.as_ref()),
            last.as_ref(),
        )
    }

    /// Waits until a majority of the current and of the approved voters meets a condition, which
    /// this node always does. Returns false at the timeout.
    pub(super) fn wait_for_voters(
        &self,
        timeout: Duration,
        condition: &dyn Fn(&Followers, NodeId) -> bool,
    ) -> bool {
        let Ok(cluster) = self.cluster() else {
            return false;
        };
        self.wait_until(timeout, &|followers| {
            let is_majority = |voters: Members| {
                voters.has_quorum(|node| node == cluster.local_id() || condition(followers, node))
            };
            let approved = self.leadership.approved_voters().map(Members::from_voters);
            self.members().is_some_and(is_majority) && approved.is_none_or(is_majority)
        })
    }

    fn wait_until(&self, timeout: Duration, condition: &dyn Fn(&Followers) -> bool) -> bool {
        let mut followers = self.followers.lock();
        self.changed
            .wait_while_for(&mut followers, |followers| !condition(followers), timeout);
        condition(&followers)
    }
}

/// Returns the correction of the copy with the most messages. In a tie, a copy must have the
/// rollups of expired documents, which an emptied copy receives after its rows. Then the later term
/// wins, so that a correction stays undone once a leader has continued without it.
fn choose_correction<'a>(candidates: &[Candidate<'a>]) -> Option<&'a Run> {
    let expired_id = candidates
        .iter()
        .filter_map(|candidate| candidate.run)
        .max_by_key(|run| run.correction.id)?
        .correction
        .expired_counted_id();
    let best = candidates.iter().max_by_key(|candidate| {
        let Candidate {
            copy,
            run,
            counted_id,
        } = **candidate;
        let has_rollups = counted_id.unwrap_or(0) >= expired_id;
        (
            copy.cursor.sequence,
            has_rollups,
            term_of(copy),
            id_of(run),
            !is_running(run),
        )
    });
    best?.run
}

/// The term of the last leader with which a copy was aligned. Each leader puts its term into the
/// version of the indexes, which only aligned copies receive.
pub(super) fn term_of(copy: &CopyState) -> u64 {
    copy.index_version >> 32
}

fn read(
    copies: &Copies,
    name: &CollectionName,
    generation: Generation,
) -> Result<Option<Run>, Error> {
    Series::new(&copies.database(name, generation), name).correction()
}

fn parse_key(
    (name, group, backlog): &CollectionKey,
) -> Result<(CollectionName, Generation), Error> {
    let generation = Generation {
        group: *group,
        backlog: *backlog,
    };
    Ok((name.parse().map_err(Error::Invalid)?, generation))
}

fn id_of(run: Option<&Run>) -> CorrectionId {
    run.map_or_default(|run| run.correction.id)
}

fn is_confirmed(run: Option<&Run>) -> bool {
    run.is_some_and(|run| run.is_confirmed)
}

pub(super) fn is_running(run: Option<&Run>) -> bool {
    run.is_some_and(Run::is_running)
}

#[cfg(test)]
mod tests {
    use menzil_documents::series::State;
    use menzil_documents::series::correction::{Action, Selection};
    use menzil_documents::sink::Cursor;
    use serde_json::json;

    use super::*;

    fn copy(term: u64) -> CopyState {
        CopyState {
            name: "readings".parse().unwrap(),
            generation: Generation::default(),
            cursor: Cursor {
                sequence: 100,
                last_id: 100,
            },
            position: 100,
            first_id: 51,
            first_received_at: 0,
            indexes: Vec::new(),
            index_version: term << 32,
        }
    }

    /// Whether a corrected copy of term 2 is preferred to a complete one without the correction.
    fn is_chosen(counted_id: Option<u64>, other_term: u64) -> bool {
        let mut state = State::default();
        state.counted_id = 100;
        let position =
            json!({"last_id": 100, "deleted_id": 50, "received_at_min": 0, "series": state});
        let run = Run::new(Correction {
            id: CorrectionId { number: 1, term: 2 },
            previous: CorrectionId::default(),
            position: serde_json::from_value(position).unwrap(),
            action: Action::DeleteDocuments(Selection::default()),
        });
        choose_correction(&[
            Candidate {
                copy: &copy(2),
                run: Some(&run.to_finished()),
                counted_id,
            },
            Candidate {
                copy: &copy(other_term),
                run: None,
                counted_id: Some(100),
            },
        ])
        .is_some()
    }

    #[test]
    fn a_copy_without_the_rollups_of_expired_documents_is_not_chosen() {
        assert!(is_chosen(Some(50), 2));
        assert!(!is_chosen(Some(0), 2));
        assert!(!is_chosen(None, 2));
    }

    #[test]
    fn a_correction_stays_undone_after_a_leader_without_it() {
        assert!(is_chosen(Some(100), 2));
        assert!(!is_chosen(Some(100), 3));
    }
}
