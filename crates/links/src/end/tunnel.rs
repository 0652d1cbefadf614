//! Connects a shovel or federation link to a virtual host that another node of this cluster leads.
//! This node sends the link's requests, and the leader executes them with the permissions of the
//! link's *creator*, the user who defined it.
//!
//! An *end* is the source or the destination of a shovel or federation link. The methods here
//! implement those of [`super::BrokerConnection`]. They send a [`TunnelRequest`] and read the
//! leader's [`TunnelResponse`]s.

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
    connection: FramedStream,
    pub(super) cluster_name: Name,
    /// The queue that was last declared, if it is a stream.
    declared_stream: Option<Name>,
    /// The number of published messages that the leader has not confirmed yet.
    unconfirmed: u64,
    /// Why the leader blocks publishers.
    blocked_reason: Option<String>,
    /// Whether [`Event::LeaderChanging`] arrived during a request, and has yet to be reported.
    is_leader_changing: bool,
}

/// The result of a successful request. The fields are meaningful only for a queue's declaration.
struct Outcome {
    message_count: u32,
    is_stream: bool,
}

impl Tunnel {
    /// Connects to the leader of the virtual host. Returns `None` unless that is another node.
    pub(super) async fn open(
        vhost: &Name,
        context: &ConnectContext,
    ) -> Result<Option<Self>, LinkError> {
        let node = &context.node;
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
            connection: FramedStream::new(node, cluster, leader, stream),
            cluster_name: Name::truncated_from(node.catalog.read().cluster_name().as_bytes()),
            declared_stream: None,
            unconfirmed: 0,
            blocked_reason: None,
            is_leader_changing: false,
        };
        let vhost = vhost.clone();
        let creator = context.creator.clone();
        tunnel
            .round_trip(&TunnelRequest::Open { vhost, creator })
            .await?;
        Ok(Some(tunnel))
    }

    pub(super) async fn reopen_channel(&mut self) -> Result<(), LinkError> {
        self.round_trip(&TunnelRequest::ReopenChannel)
            .await
            .map(drop)
    }

    pub(super) fn is_stream(&self, queue: &Name) -> bool {
        self.declared_stream.as_ref() == Some(queue)
    }

    /// Executes a request on the leader. Returns the message count for a queue's declaration.
    pub(super) async fn call(&mut self, request: Request) -> Result<u32, LinkError> {
        let declared = declared_queue(&request);
        let outcome = self.round_trip(&TunnelRequest::Call(request)).await?;
        if declared.is_some() {
            self.declared_stream = if outcome.is_stream { declared } else { None };
        }
        Ok(outcome.message_count)
    }

    pub(super) async fn call_all(&mut self, requests: &[Request]) -> Result<(), LinkError> {
        for request in requests {
            self.connection
                .queue_frame(|out| TunnelRequest::Call(request.clone()).encode(out))?;
        }
        for _ in requests {
            self.wait_for_outcome().await?;
        }
        Ok(())
    }

    pub(super) fn send(&mut self, request: Request) -> Result<(), LinkError> {
        self.connection
            .queue_frame(|out| TunnelRequest::Send(request).encode(out))
    }

    pub(super) fn set_same_virtual_host(&mut self, source: Name) -> Result<(), LinkError> {
        self.connection
            .queue_frame(|out| TunnelRequest::SameVirtualHost(source).encode(out))
    }

    pub(crate) fn enable_dead_lettering(&mut self) -> Result<(), LinkError> {
        self.connection
            .queue_frame(|out| TunnelRequest::EnableDeadLettering.encode(out))
    }

    /// Asks the leader to dead-letter a delivery. It answers with [`Event::DeadLetterOutcome`].
    pub(crate) fn dead_letter(&mut self, tag: u64) -> Result<(), LinkError> {
        self.connection
            .queue_frame(|out| TunnelRequest::DeadLetter(tag).encode(out))
    }

    /// Returns how many messages may be published now, or why the leader blocks publishers.
    pub(super) fn publish_capacity(&self) -> Result<usize, &str> {
        let credit = UNCONFIRMED_MAX.saturating_sub(self.unconfirmed);
        match &self.blocked_reason {
            Some(reason) => Err(reason),
            None if self.connection.is_output_full() => Ok(0),
            None => Ok(credit.try_into().unwrap_or(usize::MAX)),
        }
    }

    pub(super) fn publish(&mut self, message: &Publish) -> Result<(), LinkError> {
        self.unconfirmed += 1;
        self.connection
            .queue_frame(|out| TunnelRequest::Publish(message.clone()).encode(out))
    }

    /// Waits for the leader's answers, and appends their events to `events`. If `should_read` is
    /// false, this only writes pending output, and returns only if the connection fails.
    pub(super) async fn receive_events(
        &mut self,
        events: &mut Vec<Event>,
        should_read: bool,
    ) -> Result<(), LinkError> {
        if std::mem::take(&mut self.is_leader_changing) {
            events.push(Event::LeaderChanging);
            return Ok(());
        }
        if !should_read {
            loop {
                self.connection.drive_io(should_read).await?;
            }
        }
        if !self.connection.has_frame() {
            self.connection.read_and_write().await?;
        }
        while let Some(response) = self.connection.take_frame(TunnelResponse::decode)? {
            match response {
                TunnelResponse::Event(event) => {
                    if matches!(event, Event::Confirm { .. }) {
                        self.unconfirmed = self.unconfirmed.saturating_sub(1);
                    }
                    events.push(event);
                }
                TunnelResponse::Blocked(reason) => self.blocked_reason = reason,
                TunnelResponse::Failed(error) => return Err(error),
                TunnelResponse::Done { .. } => {}
            }
        }
        Ok(())
    }

    /// Closes the end. `Ok` means that the leader has committed everything that was sent.
    pub(super) async fn close(mut self) -> Result<(), LinkError> {
        self.round_trip(&TunnelRequest::Close).await.map(drop)
    }

    /// Sends a request and waits for its outcome.
    async fn round_trip(&mut self, request: &TunnelRequest) -> Result<Outcome, LinkError> {
        self.connection.queue_frame(|out| request.encode(out))?;
        self.wait_for_outcome().await
    }

    /// Waits for the next [`TunnelResponse::Done`], and discards the events before it.
    async fn wait_for_outcome(&mut self) -> Result<Outcome, LinkError> {
        loop {
            match self.connection.take_frame(TunnelResponse::decode)? {
                Some(TunnelResponse::Done { count, is_stream }) => {
                    return Ok(Outcome {
                        message_count: count,
                        is_stream,
                    });
                }
                Some(TunnelResponse::Failed(error)) => return Err(error),
                Some(TunnelResponse::Event(Event::LeaderChanging)) => {
                    self.is_leader_changing = true;
                }
                Some(TunnelResponse::Event(_) | TunnelResponse::Blocked(_)) => {}
                None => self.connection.read_and_write().await?,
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
