//! A local end whose virtual host another node of the cluster leads. That node runs the end, with
//! the permissions of the link's creator, and this one sends it the requests.
//!
//! An *end* is the source or the destination of a shovel or federation link. The methods here
//! implement those of [`super::End`], by sending an [`TunnelRequest`] and reading the leader's [`TunnelResponse`]s.

mod leader;
mod pipe;
mod wire;

use std::time::Duration;

use menzil_core::{Publish, Request};
use menzil_model::Name;
use menzil_node::client::UNCONFIRMED_MAX;
use menzil_node::cluster::state::UnavailableReason;
use menzil_node::feature_level;

use super::{ConnectContext, Event, LinkError};
pub(crate) use leader::serve;
use pipe::FramedStream;
use wire::{TunnelRequest, TunnelResponse};

/// The name of the service between nodes.
const SERVICE: &str = "link-end";
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Tunnel {
    pipe: FramedStream,
    pub(super) cluster_name: Name,
    /// The queue that was last declared, if it is a stream.
    stream: Option<Name>,
    /// The number of published messages that the leader has not confirmed yet.
    unconfirmed: u64,
    /// Why the leader blocks publishers.
    blocked: Option<String>,
}

impl Tunnel {
    /// Connects to the leader of the virtual host. Returns `None` unless that is another node.
    pub(super) async fn open(
        vhost: &Name,
        opener: &ConnectContext,
    ) -> Result<Option<Self>, LinkError> {
        let node = &opener.node;
        let Some(cluster) = &node.cluster else {
            return Ok(None);
        };
        let found = cluster.wait_for(ELECTION_TIMEOUT, || cluster.leader_of(vhost.as_bytes()));
        let leader = match found.await {
            Ok(leader) if leader != cluster.local_id() => leader,
            Ok(_) | Err(UnavailableReason::NoVirtualHost) => return Ok(None),
            Err(reason) => return Err(reason.to_string().into()),
        };
        if !node.has_feature_level(feature_level::RELEASE_0_3) {
            return Err(format!(
                "another node leads vhost '{vhost}': finish the upgrade of all nodes, or use a URI \
                 with a host and a login"
            )
            .into());
        }

        let stream = cluster
            .peers
            .open(leader, SERVICE)
            .await
            .map_err(|reason| format!("cannot reach the leader of vhost '{vhost}': {reason}"))?;
        let mut tunnel = Self {
            pipe: FramedStream::new(cluster, leader, stream),
            cluster_name: Name::truncated_from(node.catalog.read().cluster_name().as_bytes()),
            stream: None,
            unconfirmed: 0,
            blocked: None,
        };
        let vhost = vhost.clone();
        let creator = opener.creator.clone();
        tunnel.ask(&TunnelRequest::Open { vhost, creator }).await?;
        Ok(Some(tunnel))
    }

    pub(super) async fn reopen_channel(&mut self) -> Result<(), LinkError> {
        self.ask(&TunnelRequest::ReopenChannel).await.map(drop)
    }

    pub(super) fn is_stream(&self, queue: &Name) -> bool {
        self.stream.as_ref() == Some(queue)
    }

    /// Executes a request on the leader. Returns the message count for a queue's declaration.
    pub(super) async fn call(&mut self, request: Request) -> Result<u32, LinkError> {
        let declared = declared_queue(&request);
        let (count, is_stream) = self.ask(&TunnelRequest::Call(request)).await?;
        if declared.is_some() {
            self.stream = if is_stream { declared } else { None };
        }
        Ok(count)
    }

    pub(super) async fn call_all(&mut self, requests: &[Request]) -> Result<(), LinkError> {
        for request in requests {
            self.pipe
                .queue_frame(|out| TunnelRequest::Call(request.clone()).encode(out))?;
        }
        for _ in requests {
            self.await_done().await?;
        }
        Ok(())
    }

    pub(super) fn send(&mut self, request: Request) -> Result<(), LinkError> {
        self.pipe
            .queue_frame(|out| TunnelRequest::Send(request).encode(out))
    }

    /// Returns how many messages may be published now, or why the leader blocks publishers.
    pub(super) fn publish_capacity(&self) -> Result<usize, &str> {
        let room = UNCONFIRMED_MAX.saturating_sub(self.unconfirmed);
        match &self.blocked {
            Some(reason) => Err(reason),
            None if self.pipe.is_output_full() => Ok(0),
            None => Ok(room.try_into().unwrap_or(usize::MAX)),
        }
    }

    pub(super) fn publish(&mut self, message: &Publish) -> Result<(), LinkError> {
        self.unconfirmed += 1;
        self.pipe
            .queue_frame(|out| TunnelRequest::Publish(message.clone()).encode(out))
    }

    /// Waits for the leader's answers, and appends their events to `events`. If `should_read` is
    /// false, this only writes pending output, and returns only if the connection fails.
    pub(super) async fn receive_events(
        &mut self,
        events: &mut Vec<Event>,
        should_read: bool,
    ) -> Result<(), LinkError> {
        if !should_read {
            loop {
                self.pipe.drive_io(false).await?;
            }
        }
        if !self.pipe.has_frame() {
            // The argument makes the transfer read as well as write.
            self.pipe.drive_io(true).await?;
        }
        while let Some(answer) = self.pipe.take_frame(TunnelResponse::decode)? {
            match answer {
                TunnelResponse::Event(event) => {
                    if matches!(event, Event::Confirm { .. }) {
                        self.unconfirmed = self.unconfirmed.saturating_sub(1);
                    }
                    events.push(event);
                }
                TunnelResponse::Blocked(reason) => self.blocked = reason,
                TunnelResponse::Failed(fault) => return Err(fault),
                TunnelResponse::Done { .. } => {}
            }
        }
        Ok(())
    }

    /// Closes the end. `Ok` means that the leader has committed everything that was sent.
    pub(super) async fn close(mut self) -> Result<(), LinkError> {
        self.ask(&TunnelRequest::Close).await.map(drop)
    }

    /// Sends an order and waits for its result, as [`Self::await_done`] does.
    async fn ask(&mut self, order: &TunnelRequest) -> Result<(u32, bool), LinkError> {
        self.pipe.queue_frame(|out| order.encode(out))?;
        self.await_done().await
    }

    /// Waits for the next [`TunnelResponse::Done`]. Returns the declared queue's message count and whether
    /// it is a stream. Both are meaningful only after a declaration.
    async fn await_done(&mut self) -> Result<(u32, bool), LinkError> {
        loop {
            match self.pipe.take_frame(TunnelResponse::decode)? {
                Some(TunnelResponse::Done { count, is_stream }) => return Ok((count, is_stream)),
                Some(TunnelResponse::Failed(fault)) => return Err(fault),
                Some(TunnelResponse::Event(_) | TunnelResponse::Blocked(_)) => {}
                None => self.pipe.drive_io(true).await?,
            }
        }
    }
}

fn declared_queue(request: &Request) -> Option<Name> {
    let Request::QueueDeclare(declare) = request else {
        return None;
    };
    Some(declare.queue.clone())
}
