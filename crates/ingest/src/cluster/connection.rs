//! A leader's connection to the collections of another member. Its calls block the thread.
//!
//! With SQLite, each cluster member has its own copy of every collection of documents. The leader
//! reads and writes the other members' copies in batches of rows, called pages.

use std::io;
use std::sync::Arc;

use menzil_cluster::NodeId;
use menzil_documents::Error;
use menzil_documents::sink::{Copies, CopyState, Page};
use menzil_node::feature_level;
use menzil_peers::{FRAME_BYTES_MAX, PeerStream, read_frame, write_frame};

use super::message::{Address, Reply, Request};
use super::series::{SeriesReply, SeriesRequest};
use super::service::SERVICE;
use super::{Leader, not_leader};

pub(super) struct Connection<'a> {
    leader: &'a Leader,
    pub(super) peer: NodeId,
    /// The open stream. It is `None` at first and after an error, and the next call then connects.
    stream: Option<Box<PeerStream>>,
}

impl<'a> Connection<'a> {
    pub(super) fn new(leader: &'a Leader, peer: NodeId) -> Self {
        Self {
            leader,
            peer,
            stream: None,
        }
    }

    /// Reads the page that continues this node's copy.
    pub(super) fn read_page(&mut self, local: &CopyState) -> Result<Page, Error> {
        self.request_page(&Request::Read(local.name.clone(), local.position))
    }

    /// Whether this node's copy and the member's, which has rows up to `remote_id`, differ in the
    /// last rows of the shorter one. Two leaders can have split a message under different rules, and
    /// neither copy then continues the other.
    pub(super) fn has_conflict(
        &mut self,
        copies: &Copies,
        local: &CopyState,
        remote_id: u64,
    ) -> Result<bool, Error> {
        let id = local.position.min(remote_id);
        if id == 0
            || !self
                .leader
                .node
                .has_feature_level(feature_level::RELEASE_0_4)
        {
            return Ok(false);
        }
        let remote = self.request_page(&Request::ReadRow(local.name.clone(), id))?;
        let own = copies.read_row(&local.name, id)?;
        let lacks_row_of = |page: &Page, other: &Page| {
            other.rows.first().is_some_and(|row| {
                let has_expired = row.id < page.source.first_id
                    || row.received_at < page.source.first_received_at;
                !has_expired && page.rows.first() != Some(row)
            })
        };
        if lacks_row_of(&own, &remote) || lacks_row_of(&remote, &own) {
            return Ok(true);
        }

        // Equal rows can follow that message, whose first row has the same id in both copies.
        let checksums = copies.recent_checksums(&local.name, id)?;
        let differing = self.request_page(&Request::Compare(local.name.clone(), id, checksums))?;
        let Some(row) = differing.rows.first() else {
            return Ok(false);
        };
        // A checksum can itself be damaged, so only the rows decide.
        let page = copies.read_row(&local.name, row.id)?;
        Ok(page.rows.first().is_some_and(|own| own != row))
    }

    fn request_page(&mut self, request: &Request) -> Result<Page, Error> {
        match self.call(request)? {
            Reply::Page(page) => Ok(page),
            Reply::Refused(reason) => Err(Error::Unavailable(reason)),
            Reply::States(_) | Reply::IsFetching(_) | Reply::Series(_) => Err(malformed()),
        }
    }

    /// Asks whether the member has lost its SQLite file and is still fetching the rows again. The
    /// answer is false if the cluster uses PostgreSQL or does not support this request.
    pub(super) fn is_fetching(&mut self) -> Result<bool, Error> {
        let is_supported = self.leader.has_copies()
            && self
                .leader
                .node
                .has_feature_level(feature_level::RELEASE_0_3);
        if !is_supported {
            return Ok(false);
        }
        match self.call(&Request::IsFetching)? {
            Reply::IsFetching(is_fetching) => Ok(is_fetching),
            Reply::Refused(reason) => Err(Error::Unavailable(reason)),
            Reply::States(_) | Reply::Page(_) | Reply::Series(_) => Err(malformed()),
        }
    }

    pub(super) fn request_series(&mut self, request: SeriesRequest) -> Result<SeriesReply, Error> {
        match self.call(&Request::Series(request.into()))? {
            Reply::Series(reply) => Ok(*reply),
            Reply::Refused(reason) => Err(Error::Unavailable(reason)),
            Reply::States(_) | Reply::Page(_) | Reply::IsFetching(_) => Err(malformed()),
        }
    }

    /// Sends a request whose reply is a list of copies.
    pub(super) fn request_copy_states(
        &mut self,
        request: &Request,
    ) -> Result<Vec<CopyState>, Error> {
        match self.call(request)? {
            Reply::States(states) => Ok(states),
            Reply::Refused(reason) => Err(Error::Unavailable(reason)),
            Reply::Page(_) | Reply::IsFetching(_) | Reply::Series(_) => Err(malformed()),
        }
    }

    /// Sends a request and waits for the reply. There is no timeout, because the member may be
    /// building an index. The wait ends if the member becomes unreachable or this node stops
    /// leading.
    fn call(&mut self, request: &Request) -> Result<Reply, Error> {
        let leader = self.leader;
        let peer = self.peer;
        let stream = self.stream.take();
        let cluster = leader.cluster()?;
        let leadership = Arc::clone(&leader.leadership);
        let frame = request.encode(&Address {
            vhost: leader.shard.name.clone(),
            group: leadership.group.0,
            location: leader.location.clone(),
        });

        let peers = Arc::clone(&cluster.peers);
        let mut view = cluster.view.subscribe();
        let round_trip = async move {
            let mut stream = match stream {
                Some(stream) => stream,
                None => Box::new(peers.open(peer, SERVICE).await?),
            };
            write_frame(&mut stream, &frame).await?;
            let reply = read_frame(&mut stream, FRAME_BYTES_MAX).await?;
            Ok::<_, io::Error>((stream, reply))
        };
        let peer_or_leadership_lost = async move {
            let _ = view
                .wait_for(|view| !view.live_nodes.contains(&peer) || leadership.is_log_closed())
                .await;
        };

        let (stream, reply) = cluster
            .block_on(async move {
                tokio::select! {
                    result = round_trip => result,
                    () = peer_or_leadership_lost => Err(io::Error::other("it is unreachable")),
                }
            })
            .ok_or_else(not_leader)?
            .map_err(|error| Error::Unavailable(error.to_string()))?;
        self.stream = Some(stream);
        Reply::decode(&reply).ok_or_else(malformed)
    }
}

/// The error for an unexpected reply. In its text, "its" refers to the other member.
pub(super) fn malformed() -> Error {
    Error::Unavailable("its reply is malformed".to_owned())
}
