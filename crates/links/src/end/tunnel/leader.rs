//! Runs the source or destination (an *end*) of a shovel or federation link on behalf of another
//! node, because this node leads the end's virtual host. The link sends a stream of requests.
//!
//! Invariant: requests are executed in sequence, and deliveries and confirms keep flowing while a
//! publish waits for credit.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use menzil_core::Publish;
use menzil_node::client::{ClientError, MessageOrigin};
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::Node;
use menzil_node::feature_level;
use tokio::time::{sleep, timeout};

use super::pipe::FramedStream;
use super::wire::{TunnelRequest, TunnelResponse};
use super::{SERVICE, declared_queue};
use crate::end::local::{FOREIGN_BLOCK_TEXT, LocalConnection};
use crate::end::{ConnectContext, Event, LinkError, OPEN_TIMEOUT};
use crate::memory::{MemoryShare, Pool};

/// How often a waiting batch checks whether flow control lets it be published.
const CREDIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the link may take to read the last response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

struct ServedEnd<'a> {
    node: &'a Node,
    connection: &'a mut FramedStream,
    end: LocalConnection,
    /// The publishes that wait for flow control.
    batch: Vec<Publish>,
    /// The request that was read after the publishes of `batch`, and must wait for them.
    next_request: Option<TunnelRequest>,
    /// The reason for blocking publishers that was last sent to the link.
    blocked_reason: Option<&'static str>,
}

/// Accepts the ends of other nodes' links. Does nothing on a single node.
pub(crate) fn serve(node: &Arc<Node>) {
    let Some(cluster) = &node.cluster else { return };
    let node = Arc::clone(node);
    cluster.peers.serve(SERVICE, move |from, stream| {
        let node = Arc::clone(&node);
        async move {
            let Some(cluster) = &node.cluster else { return };
            let mut connection = FramedStream::new(&node, cluster, from, stream);
            let final_response = match Box::pin(serve_end(&node, &mut connection)).await {
                Ok(()) => DONE,
                Err(error) => TunnelResponse::Failed(error),
            };
            queue_response(&mut connection, &final_response);
            let _ = timeout(LINGER_TIMEOUT, linger(&mut connection)).await;
        }
    });
}

/// Serves one end until the link closes it or an error occurs.
async fn serve_end(node: &Arc<Node>, connection: &mut FramedStream) -> Result<(), LinkError> {
    let Ok(Ok(TunnelRequest::Open { vhost, creator })) =
        timeout(OPEN_TIMEOUT, receive(connection)).await
    else {
        return Err("the end was not opened".into());
    };
    let context = ConnectContext {
        node: Arc::clone(node),
        creator,
        connection_name: String::new(),
    };
    let mut served = ServedEnd {
        end: LocalConnection::open(&vhost, &context).await?,
        node,
        connection,
        batch: Vec::new(),
        next_request: None,
        blocked_reason: None,
    };
    queue_response(served.connection, &DONE);
    let result = served.run().await;
    // If this node has lost its leadership, report that instead of the error that it caused.
    if result.is_err() && served.end.shard.commit_progress.has_ended() {
        return Err(lost_leader_text(&vhost).into());
    }
    result
}

impl ServedEnd<'_> {
    /// Executes requests and forwards events until `Close`, and then waits for the last commit.
    async fn run(&mut self) -> Result<(), LinkError> {
        let mut events = Vec::new();
        let mut memory = MemoryShare::new(Pool::Menzil);
        while self.execute_requests().await?.is_continue() {
            let sizes = self
                .batch
                .iter()
                .map(|message| message.borrowed().total_bytes());
            memory.set_bytes(sizes.sum::<u64>() + self.connection.input_bytes());
            let is_waiting = !self.batch.is_empty();
            let should_read = !is_waiting || !self.connection.is_input_full();
            let has_output_capacity = !self.connection.is_output_full();
            tokio::select! {
                result = self.connection.drive_io(should_read) => result?,
                result = self.end.receive_events(&mut events), if has_output_capacity => {
                    for event in events.drain(..) {
                        self.forward_event(event)?;
                    }
                    result?;
                }
                () = sleep(CREDIT_POLL_INTERVAL), if is_waiting => {}
            }
        }
        self.node
            .log
            .sync(&self.end.shard.commit_progress)
            .await
            .map_err(|reason| reason.to_string().into())
    }

    fn forward_event(&mut self, event: Event) -> Result<(), LinkError> {
        // An earlier release does not know this event, so its link reconnects as after a failure.
        if matches!(event, Event::LeaderChanging)
            && !self.node.has_feature_level(feature_level::RELEASE_0_4)
        {
            return Err(lost_leader_text(&self.end.shard.name).into());
        }
        queue_response(self.connection, &TunnelResponse::Event(event));
        Ok(())
    }

    /// Carries out the requests that have arrived, until a publish must wait. Breaks at `Close`.
    async fn execute_requests(&mut self) -> Result<ControlFlow<()>, LinkError> {
        loop {
            self.fill_batch()?;
            if !self.try_publish_batch().await? {
                return Ok(ControlFlow::Continue(()));
            }
            match self.next_request.take() {
                None if self.connection.has_frame() => {}
                None => return Ok(ControlFlow::Continue(())),
                Some(TunnelRequest::Close) => return Ok(ControlFlow::Break(())),
                Some(TunnelRequest::Send(request)) => self.end.send(request).await?,
                Some(TunnelRequest::EnableDeadLettering) => self.end.enable_dead_lettering(),
                Some(TunnelRequest::DeadLetter(tag)) => {
                    let kept_reason = self.end.dead_letter(tag).err().map(str::to_owned);
                    self.forward_event(Event::DeadLetterOutcome { kept_reason })?;
                }
                Some(TunnelRequest::Call(request)) => {
                    let declared = declared_queue(&request);
                    let result = self.end.call(request).await;
                    let is_stream = declared.is_some_and(|queue| self.end.is_stream(&queue));
                    let done = |count| TunnelResponse::Done { count, is_stream };
                    queue_response(
                        self.connection,
                        &result.map_or_else(TunnelResponse::Failed, done),
                    );
                }
                Some(TunnelRequest::SameVirtualHost(source)) => {
                    self.end.origin = MessageOrigin::Queue(source);
                }
                Some(TunnelRequest::ReopenChannel) => {
                    self.end.reopen_channel().await?;
                    queue_response(self.connection, &DONE);
                }
                Some(TunnelRequest::Open { .. } | TunnelRequest::Publish(_)) => {
                    return Err("the end is already open".into());
                }
            }
        }
    }

    /// Moves consecutive publishes into the batch, and stops at the first other request.
    fn fill_batch(&mut self) -> Result<(), LinkError> {
        // No further requests are taken while a batch waits, so that back-pressure reaches the
        // link.
        if self.batch.is_empty() && self.next_request.is_none() {
            self.next_request = self.connection.take_frame(TunnelRequest::decode)?;
        }
        while let Some(TunnelRequest::Publish(message)) = self
            .next_request
            .take_if(|request| matches!(request, TunnelRequest::Publish(_)))
        {
            self.batch.push(message);
            self.next_request = self.connection.take_frame(TunnelRequest::decode)?;
        }
        Ok(())
    }

    /// Publishes the batch if there is enough credit, up to its first blocked message. Returns false
    /// if messages must still wait.
    async fn try_publish_batch(&mut self) -> Result<bool, LinkError> {
        if self.batch.is_empty() {
            return Ok(true);
        }
        let mut credit = self.end.publish_credit();
        let mut count = self.batch.len();
        if credit.is_ok() && self.end.shard.has_blocks() {
            let messages: Vec<_> = self.batch.iter().collect();
            match self.end.count_unblocked(&messages).await {
                Err(ClientError::Blocked(_)) => credit = Err(FOREIGN_BLOCK_TEXT),
                unblocked => count = unblocked?,
            }
        }
        if self.blocked_reason != credit.err() {
            self.blocked_reason = credit.err();
            queue_response(
                self.connection,
                &TunnelResponse::Blocked(credit.err().map(str::to_owned)),
            );
        }
        if count == 0 || credit.unwrap_or(0) < count as u64 {
            return Ok(false);
        }
        let rest = self.batch.split_off(count);
        self.end
            .publish(std::mem::replace(&mut self.batch, rest))
            .await?;
        Ok(self.batch.is_empty())
    }
}

async fn receive(connection: &mut FramedStream) -> Result<TunnelRequest, LinkError> {
    loop {
        match connection.take_frame(TunnelRequest::decode)? {
            Some(request) => return Ok(request),
            None => connection.read_and_write().await?,
        }
    }
}

/// Reads until the link closes, because closing with unread input could destroy the last response.
async fn linger(connection: &mut FramedStream) {
    while receive(connection).await.is_ok() {}
}

fn queue_response(connection: &mut FramedStream, response: &TunnelResponse) {
    // The only possible error is a frame of over 4 GiB, and no message is that large.
    let _ = connection.queue_frame(|out| {
        response.encode(out);
        Ok(())
    });
}

/// The response to a successful request that declares no queue.
const DONE: TunnelResponse = TunnelResponse::Done {
    count: 0,
    is_stream: false,
};
