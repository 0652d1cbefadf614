//! A leader's connection to the collections of another member. Its calls block the thread.

use std::io;
use std::sync::Arc;

use menzil_cluster::NodeId;
use menzil_documents::Error;
use menzil_documents::sink::{CopyState, Page};
use menzil_peers::{FRAME_BYTES_MAX, PeerStream, read_frame, write_frame};

use super::message::{Address, Reply, Request};
use super::series::{SeriesReply, SeriesRequest};
use super::service::SERVICE;
use super::{Leader, not_leader};

pub(super) struct Connection<'a> {
    leader: &'a Leader,
    pub(super) to: NodeId,
    /// `None` at first and after an error.
    stream: Option<Box<PeerStream>>,
}

impl<'a> Connection<'a> {
    pub(super) fn new(leader: &'a Leader, to: NodeId) -> Self {
        let stream = None;
        Self { leader, to, stream }
    }

    /// The page that continues this node's copy.
    pub(super) fn read(&mut self, own: &CopyState) -> Result<Page, Error> {
        match self.call(&Request::Read(own.name.clone(), own.position))? {
            Reply::Page(page) => Ok(page),
            Reply::Refused(why) => Err(Error::Unavailable(why)),
            Reply::States(_) | Reply::IsFetching(_) | Reply::Series(_) => Err(malformed()),
        }
    }

    /// Whether the member's file replaces a lost one.
    pub(super) fn is_fetching(&mut self) -> Result<bool, Error> {
        if !self.leader.has_copies() || !self.leader.node.has_feature_level(2) {
            return Ok(false);
        }
        match self.call(&Request::IsFetching)? {
            Reply::IsFetching(is_fetching) => Ok(is_fetching),
            Reply::Refused(why) => Err(Error::Unavailable(why)),
            Reply::States(_) | Reply::Page(_) | Reply::Series(_) => Err(malformed()),
        }
    }

    pub(super) fn series(&mut self, request: SeriesRequest) -> Result<SeriesReply, Error> {
        match self.call(&Request::Series(request.into()))? {
            Reply::Series(reply) => Ok(*reply),
            Reply::Refused(why) => Err(Error::Unavailable(why)),
            Reply::States(_) | Reply::Page(_) | Reply::IsFetching(_) => Err(malformed()),
        }
    }

    /// Makes any other request.
    pub(super) fn states(&mut self, request: &Request) -> Result<Vec<CopyState>, Error> {
        match self.call(request)? {
            Reply::States(states) => Ok(states),
            Reply::Refused(why) => Err(Error::Unavailable(why)),
            Reply::Page(_) | Reply::IsFetching(_) | Reply::Series(_) => Err(malformed()),
        }
    }

    /// A member may be building an index, so it has as long as it is alive and this node leads.
    fn call(&mut self, request: &Request) -> Result<Reply, Error> {
        let leader = self.leader;
        let to = self.to;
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
        let exchange = async move {
            let mut stream = match stream {
                Some(stream) => stream,
                None => Box::new(peers.open(to, SERVICE).await?),
            };
            write_frame(&mut stream, &frame).await?;
            let reply = read_frame(&mut stream, FRAME_BYTES_MAX).await?;
            Ok::<_, io::Error>((stream, reply))
        };
        let lost = async move {
            let is_lost = view.wait_for(|view| !view.alive.contains(&to) || leadership.is_over());
            drop(is_lost.await);
        };
        let (stream, reply) = cluster
            .block_on(async move {
                tokio::select! {
                    done = exchange => done,
                    () = lost => Err(io::Error::other("it is unreachable")),
                }
            })
            .ok_or_else(not_leader)?
            .map_err(|why| Error::Unavailable(why.to_string()))?;
        self.stream = Some(stream);
        Reply::decode(&reply).ok_or_else(malformed)
    }
}

pub(super) fn malformed() -> Error {
    Error::Unavailable("its reply is malformed".to_owned())
}
