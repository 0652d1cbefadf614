//! A local end whose virtual host another node of the cluster leads. That node runs the end, with
//! the permissions of the link's creator, and this one sends it the requests.
//!
//! An *end* is the source or the destination of a shovel or federation link. The methods here
//! implement those of [`super::End`], by sending an [`Order`] and reading the leader's [`Answer`]s.

mod leader;
mod pipe;
mod wire;

use std::time::Duration;

use menzil_core::{Publish, Request};
use menzil_model::Name;
use menzil_node::client::UNCONFIRMED_MAX;
use menzil_node::cluster::state::Unavailable;
use menzil_node::feature_level;

use super::{Event, Fault, Opener};
pub(crate) use leader::serve;
use pipe::Pipe;
use wire::{Answer, Order};

/// The name of the service between nodes.
const SERVICE: &str = "link-end";
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Tunnel {
    pipe: Pipe,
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
    pub(super) async fn open(vhost: &Name, opener: &Opener) -> Result<Option<Self>, Fault> {
        let node = &opener.node;
        let Some(cluster) = &node.cluster else {
            return Ok(None);
        };
        let found = cluster.wait_for(ELECTION_TIMEOUT, || cluster.leader_of(vhost.as_bytes()));
        let leader = match found.await {
            Ok(leader) if leader != cluster.me() => leader,
            Ok(_) | Err(Unavailable::NoVirtualHost) => return Ok(None),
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
            pipe: Pipe::new(cluster, leader, stream),
            cluster_name: Name::cut(node.catalog.read().cluster_name().as_bytes()),
            stream: None,
            unconfirmed: 0,
            blocked: None,
        };
        let vhost = vhost.clone();
        let creator = opener.creator.clone();
        tunnel.ask(&Order::Open { vhost, creator }).await?;
        Ok(Some(tunnel))
    }

    pub(super) async fn reopen(&mut self) -> Result<(), Fault> {
        self.ask(&Order::Reopen).await.map(drop)
    }

    pub(super) fn is_stream(&self, queue: &Name) -> bool {
        self.stream.as_ref() == Some(queue)
    }

    /// Executes a request on the leader. Returns the message count for a queue's declaration.
    pub(super) async fn call(&mut self, request: Request) -> Result<u32, Fault> {
        let declared = declared_queue(&request);
        let (count, is_stream) = self.ask(&Order::Call(request)).await?;
        if declared.is_some() {
            self.stream = if is_stream { declared } else { None };
        }
        Ok(count)
    }

    pub(super) async fn call_all(&mut self, requests: &[Request]) -> Result<(), Fault> {
        for request in requests {
            self.pipe
                .push(|out| Order::Call(request.clone()).encode(out))?;
        }
        for _ in requests {
            self.await_done().await?;
        }
        Ok(())
    }

    pub(super) fn send(&mut self, request: Request) -> Result<(), Fault> {
        self.pipe.push(|out| Order::Send(request).encode(out))
    }

    /// Returns how many messages may be published now, or why the leader blocks publishers.
    pub(super) fn room(&self) -> Result<usize, &str> {
        let room = UNCONFIRMED_MAX.saturating_sub(self.unconfirmed);
        match &self.blocked {
            Some(reason) => Err(reason),
            None if self.pipe.is_full() => Ok(0),
            None => Ok(room.try_into().unwrap_or(usize::MAX)),
        }
    }

    pub(super) fn publish(&mut self, message: &Publish) -> Result<(), Fault> {
        self.unconfirmed += 1;
        self.pipe
            .push(|out| Order::Publish(message.clone()).encode(out))
    }

    /// Waits for the leader's answers, and appends their events to `events`. If `should_read` is
    /// false, this only writes pending output, and returns only if the connection fails.
    pub(super) async fn events(
        &mut self,
        events: &mut Vec<Event>,
        should_read: bool,
    ) -> Result<(), Fault> {
        if !should_read {
            loop {
                self.pipe.transfer(false).await?;
            }
        }
        if !self.pipe.has_frame() {
            // The argument makes the transfer read as well as write.
            self.pipe.transfer(true).await?;
        }
        while let Some(answer) = self.pipe.take(Answer::decode)? {
            match answer {
                Answer::Event(event) => {
                    if matches!(event, Event::Confirm { .. }) {
                        self.unconfirmed = self.unconfirmed.saturating_sub(1);
                    }
                    events.push(event);
                }
                Answer::Blocked(reason) => self.blocked = reason,
                Answer::Failed(fault) => return Err(fault),
                Answer::Done { .. } => {}
            }
        }
        Ok(())
    }

    /// Closes the end. `Ok` means that the leader has committed everything that was sent.
    pub(super) async fn close(mut self) -> Result<(), Fault> {
        self.ask(&Order::Close).await.map(drop)
    }

    /// Sends an order and waits for its result, as [`Self::await_done`] does.
    async fn ask(&mut self, order: &Order) -> Result<(u32, bool), Fault> {
        self.pipe.push(|out| order.encode(out))?;
        self.await_done().await
    }

    /// Waits for the next [`Answer::Done`]. Returns the declared queue's message count and whether
    /// it is a stream. Both are meaningful only after a declaration.
    async fn await_done(&mut self) -> Result<(u32, bool), Fault> {
        loop {
            match self.pipe.take(Answer::decode)? {
                Some(Answer::Done { count, is_stream }) => return Ok((count, is_stream)),
                Some(Answer::Failed(fault)) => return Err(fault),
                Some(Answer::Event(_) | Answer::Blocked(_)) => {}
                None => self.pipe.transfer(true).await?,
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
