//! Keeps the series of all copies equal (ADR 0035). A member counts the documents that it receives.
//! If retention has deleted some that it lacks, it gets the rollups instead.

use std::collections::BTreeMap;
use std::time::Instant;

use menzil_cluster::{Members, NodeId};
use menzil_core::BacklogView;
use menzil_documents::Error;
use menzil_documents::series::{Page, Position, Series, State};
use menzil_documents::sink::{Copies, Generation};
use menzil_model::CollectionName;
use serde::{Deserialize, Serialize};

use super::connection::{Connection, malformed};
use super::followers::Followers;
use super::{Leader, not_leader};

/// A collection and its generation.
type Key = (String, u64, u64);

/// It needs feature level 2.
#[derive(Serialize, Deserialize)]
pub(super) enum SeriesRequest {
    List,
    /// Take a step towards the leader's state.
    Follow(Key, State),
    Read(Key, Position),
    Write(Key, Page),
}

#[derive(Serialize, Deserialize)]
pub(super) enum SeriesReply {
    /// Each generation with series, and the id up to which they are counted.
    Counted(Vec<(u64, u64, u64)>),
    /// The member's state, and whether it needs another step.
    State(State, bool),
    Page(Option<Page>),
}

/// What one link sends of series.
#[derive(Default)]
pub(super) struct Sender {
    /// Where the unfinished transfers continue.
    transfers: BTreeMap<Generation, Position>,
}

pub(super) fn answer(copies: &Copies, request: &SeriesRequest) -> Result<SeriesReply, Error> {
    let (SeriesRequest::Follow(key, _)
    | SeriesRequest::Read(key, _)
    | SeriesRequest::Write(key, _)) = request
    else {
        return list(copies);
    };
    let name = key.0.parse().map_err(Error::Invalid)?;
    let group = key.1;
    let backlog = key.2;
    let database = copies.database(&name, Generation { group, backlog });
    let series = Series::new(&database, &name);
    Ok(match request {
        SeriesRequest::List => list(copies)?,
        SeriesRequest::Follow(_, source) => {
            let (state, has_more) = series.follow(source)?;
            SeriesReply::State(state, has_more)
        }
        SeriesRequest::Read(_, position) => SeriesReply::Page(series.page(*position)?),
        SeriesRequest::Write(_, page) => SeriesReply::State(series.put(page)?, true),
    })
}

fn list(copies: &Copies) -> Result<SeriesReply, Error> {
    let mut all = Vec::new();
    for copy in copies.list()? {
        let database = copies.database(&copy.name, copy.generation);
        let Generation { group, backlog } = copy.generation;
        let state = Series::new(&database, &copy.name).state()?;
        all.extend(state.map(|state| (group, backlog, state.counted_id)));
    }
    Ok(SeriesReply::Counted(all))
}

impl Sender {
    /// Asks a member how far its series are counted.
    pub(super) fn list(leader: &Leader, connection: &mut Connection<'_>) -> Result<(), Error> {
        if !leader.has_copies() || !leader.node.has_feature_level(2) {
            return Ok(());
        }
        let SeriesReply::Counted(all) = connection.series(SeriesRequest::List)? else {
            return Err(malformed());
        };
        let all = all
            .into_iter()
            .map(|(group, backlog, id)| (Generation { group, backlog }, id));
        leader
            .followers
            .lock()
            .counted
            .insert(connection.to, all.collect());
        Ok(())
    }

    /// Whether the member must get no documents, which could open another gap unnoticed.
    pub(super) fn is_transferring(&self, generation: Generation) -> bool {
        self.transfers.contains_key(&generation)
    }

    /// Makes one request for a collection. Returns whether more are needed.
    pub(super) fn send(
        &mut self,
        (leader, copies): (&Leader, &Copies),
        connection: &mut Connection<'_>,
        (name, generation): (&CollectionName, Generation),
    ) -> Result<bool, Error> {
        let database = copies.database(name, generation);
        let key = key(name, generation);
        let series = Series::new(&database, name);
        let request = if let Some(position) = self.transfers.remove(&generation) {
            let page = series.page(position)?.ok_or_else(not_leader)?;
            self.transfers
                .extend(page.next.map(|next| (generation, next)));
            if page.is_redundant() {
                return Ok(true);
            }
            SeriesRequest::Write(key, page)
        } else if let Some(state) = series.state()? {
            SeriesRequest::Follow(key, state)
        } else {
            return Ok(false);
        };
        let SeriesReply::State(state, has_more) = connection.series(request)? else {
            return Err(malformed());
        };
        if state.has_gap {
            self.transfers
                .entry(generation)
                .or_insert_with(|| Position::start(Some(&state)));
        }
        let mut followers = leader.followers.lock();
        followers
            .counted
            .entry(connection.to)
            .or_default()
            .insert(generation, state.counted_id);
        drop(followers);
        leader.approve_voters();
        Ok(has_more || state.has_gap)
    }
}

impl Followers {
    /// The highest id up to which a majority has counted. This node, `me`, has counted up to `own`.
    pub(super) fn counted_by(
        &self,
        voters: &Members,
        (me, own): (NodeId, u64),
        of: Generation,
    ) -> u64 {
        let counted = |id: NodeId| match self.counted.get(&id).and_then(|all| all.get(&of)) {
            _ if id == me => own,
            Some(counted) => own.min(*counted),
            None => 0,
        };
        let ids = self.counted.keys().chain([&me]).map(|id| counted(*id));
        ids.filter(|least| voters.has_quorum(|id| counted(id) >= *least))
            .max()
            .unwrap_or(0)
    }
}

impl Leader {
    /// The id up to which a majority has counted, if this node has counted up to `own`. New voters
    /// are approved only once they have counted as far.
    pub(crate) fn counted_by_majority(&self, backlog: &BacklogView, own: u64) -> u64 {
        if !self.has_copies() || own == 0 {
            return own;
        }
        let (Ok(cluster), Some(members)) = (self.cluster(), self.members()) else {
            return 0;
        };
        let mut followers = self.followers.lock();
        let approved = self.leadership.approved_voters().map(Members::voting);
        let by = |voters: &Members| {
            followers.counted_by(voters, (cluster.me(), own), self.generation(backlog.id))
        };
        let counted = approved.iter().map(by).fold(by(&members), u64::min);
        if let Some(opened) = followers.opened.get_mut(&backlog.collection) {
            opened.counted_id = opened.counted_id.max(counted);
        }
        counted
    }

    /// Takes the rollups of the member that has counted furthest, if this node may lack documents
    /// that it has counted. It continues where its last call reached the deadline.
    pub(super) fn pull_series(
        &self,
        copies: &Copies,
        name: &CollectionName,
        generation: Generation,
        deadline: Instant,
    ) -> Result<(), Error> {
        let database = copies.database(name, generation);
        let series = Series::new(&database, name);
        let own = series.state()?;
        let mut followers = self.followers.lock();
        let all = followers
            .counted
            .iter()
            .filter_map(|(id, all)| Some((*all.get(&generation)?, *id)));
        let needs = |(counted, _): &(u64, NodeId)| {
            own.as_ref()
                .is_none_or(|own| own.has_gap && own.counted_id < *counted)
        };
        let Some((_, from)) = all.max().filter(needs) else {
            return Ok(());
        };
        let earlier = followers
            .pulls
            .remove(&generation)
            .filter(|(id, _)| *id == from && own.is_some());
        drop(followers);
        let mut next = Some(earlier.map_or_else(|| Position::start(own.as_ref()), |(_, at)| at));
        let mut connection = Connection::new(self, from);
        while let Some(position) = next {
            let read = SeriesRequest::Read(key(name, generation), position);
            let SeriesReply::Page(Some(page)) = connection.series(read)? else {
                return Err(malformed());
            };
            series.put(&page)?;
            next = page.next;
            if let Some(position) = next.filter(|_| Instant::now() >= deadline) {
                self.followers
                    .lock()
                    .pulls
                    .insert(generation, (from, position));
                return Err(Error::Unavailable(
                    "copying the series from another node: not finished yet".to_owned(),
                ));
            }
        }
        Ok(())
    }
}

fn key(name: &CollectionName, generation: Generation) -> Key {
    (name.to_string(), generation.group, generation.backlog)
}
