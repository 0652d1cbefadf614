//! Runs the source or destination (an *end*) of a shovel or federation link on behalf of another
//! node, because this node leads the end's virtual host. The link sends requests, called *orders*,
//! and gets *answers*.
//!
//! Invariant: orders are carried out in sequence, and deliveries and confirms keep flowing while a
//! publish waits for room.

use std::sync::Arc;
use std::time::Duration;

use menzil_core::Publish;
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::Node;
use tokio::time::{sleep, timeout};

use super::pipe::FramedStream;
use super::wire::{TunnelRequest, TunnelResponse};
use super::{SERVICE, declared_queue};
use crate::end::local::LocalConnection;
use crate::end::{ConnectContext, LinkError, OPEN_TIMEOUT};

/// How often a waiting batch checks whether flow control lets it be published.
const ROOM_POLL: Duration = Duration::from_millis(10);
/// How long the link may take to read the last answer.
const LINGER: Duration = Duration::from_secs(5);

struct ServedEnd<'a> {
    node: &'a Node,
    pipe: &'a mut FramedStream,
    end: LocalConnection,
    /// The publishes that wait for flow control.
    batch: Vec<Publish>,
    /// The order that was read after the publishes of `batch`, and must wait for them.
    next: Option<TunnelRequest>,
    /// The reason for blocking publishers that was last sent to the link.
    blocked: Option<&'static str>,
}

/// Accepts the ends of other nodes' links. Does nothing on a single node.
pub(crate) fn serve(node: &Arc<Node>) {
    let Some(cluster) = &node.cluster else { return };
    let node = Arc::clone(node);
    cluster.peers.serve(SERVICE, move |from, stream| {
        let node = Arc::clone(&node);
        async move {
            let Some(cluster) = &node.cluster else { return };
            let mut pipe = FramedStream::new(cluster, from, stream);
            let last = match Box::pin(run(&node, &mut pipe)).await {
                Ok(()) => DONE,
                Err(fault) => TunnelResponse::Failed(fault),
            };
            answer(&mut pipe, &last);
            let _ = timeout(LINGER, linger(&mut pipe)).await;
        }
    });
}

/// Serves one end until the link closes it or a fault occurs.
async fn run(node: &Arc<Node>, pipe: &mut FramedStream) -> Result<(), LinkError> {
    let Ok(Ok(TunnelRequest::Open { vhost, creator })) = timeout(OPEN_TIMEOUT, receive(pipe)).await
    else {
        return Err("the end was not opened".into());
    };
    let opener = ConnectContext {
        node: Arc::clone(node),
        creator,
        connection_name: String::new(),
    };
    let mut served = ServedEnd {
        end: LocalConnection::open(&vhost, &opener).await?,
        node,
        pipe,
        batch: Vec::new(),
        next: None,
        blocked: None,
    };
    answer(served.pipe, &DONE);
    let result = served.run().await;
    // If this node has lost its leadership, report that instead of the error that it caused.
    if result.is_err() && served.end.shard.commit_progress.has_ended() {
        return Err(lost_leader_text(&vhost).into());
    }
    result
}

impl ServedEnd<'_> {
    /// Executes orders and forwards events until `Close`, and then waits for the last commit.
    async fn run(&mut self) -> Result<(), LinkError> {
        let mut events = Vec::new();
        while self.execute().await? {
            let is_waiting = !self.batch.is_empty();
            let should_read = !is_waiting || !self.pipe.is_input_full();
            let has_room = !self.pipe.is_output_full();
            tokio::select! {
                result = self.pipe.drive_io(should_read) => result?,
                result = self.end.receive_events(&mut events), if has_room => {
                    for event in events.drain(..) {
                        answer(self.pipe, &TunnelResponse::Event(event));
                    }
                    result?;
                }
                () = sleep(ROOM_POLL), if is_waiting => {}
            }
        }
        self.node
            .log
            .sync(&self.end.shard.commit_progress)
            .await
            .map_err(|reason| reason.to_string().into())
    }

    /// Carries out the orders that have arrived, until a publish must wait. Returns whether the end
    /// is still open, which is false after `Close`.
    async fn execute(&mut self) -> Result<bool, LinkError> {
        loop {
            // No further orders are taken while a batch waits, so that back-pressure reaches the
            // link.
            if self.batch.is_empty() && self.next.is_none() {
                self.next = self.pipe.take_frame(TunnelRequest::decode)?;
            }
            while let Some(TunnelRequest::Publish(message)) = self
                .next
                .take_if(|order| matches!(order, TunnelRequest::Publish(_)))
            {
                self.batch.push(message);
                self.next = self.pipe.take_frame(TunnelRequest::decode)?;
            }
            if !self.publish().await? {
                return Ok(true);
            }
            match self.next.take() {
                None if self.pipe.has_frame() => {}
                None => return Ok(true),
                Some(TunnelRequest::Close) => return Ok(false),
                Some(TunnelRequest::Send(request)) => self.end.client.send(request).await?,
                Some(TunnelRequest::Call(request)) => {
                    let declared = declared_queue(&request);
                    let result = self.end.call(request).await;
                    let is_stream = declared.is_some_and(|queue| self.end.is_stream(&queue));
                    let done = |count| TunnelResponse::Done { count, is_stream };
                    answer(self.pipe, &result.map_or_else(TunnelResponse::Failed, done));
                }
                Some(TunnelRequest::ReopenChannel) => {
                    self.end.reopen_channel().await?;
                    answer(self.pipe, &DONE);
                }
                Some(TunnelRequest::Open { .. } | TunnelRequest::Publish(_)) => {
                    return Err("the end is already open".into());
                }
            }
        }
    }

    /// Publishes the batch if there is room. Returns false if the batch must still wait.
    async fn publish(&mut self) -> Result<bool, LinkError> {
        if self.batch.is_empty() {
            return Ok(true);
        }
        let room = self.end.client.publish_credit();
        if self.blocked != room.err() {
            self.blocked = room.err();
            answer(
                self.pipe,
                &TunnelResponse::Blocked(room.err().map(str::to_owned)),
            );
        }
        if room.unwrap_or(0) < self.batch.len() as u64 {
            return Ok(false);
        }
        self.end.publish(std::mem::take(&mut self.batch)).await?;
        Ok(true)
    }
}

async fn receive(pipe: &mut FramedStream) -> Result<TunnelRequest, LinkError> {
    loop {
        match pipe.take_frame(TunnelRequest::decode)? {
            Some(order) => return Ok(order),
            None => pipe.drive_io(true).await?,
        }
    }
}

/// Reads until the link closes, because closing with unread input could destroy the last answer.
async fn linger(pipe: &mut FramedStream) {
    while receive(pipe).await.is_ok() {}
}

fn answer(pipe: &mut FramedStream, answer: &TunnelResponse) {
    // The only possible error is a frame of over 4 GiB, and no message is that large.
    let _ = pipe.queue_frame(|out| {
        answer.encode(out);
        Ok(())
    });
}

/// The answer to a successful order that declares no queue.
const DONE: TunnelResponse = TunnelResponse::Done {
    count: 0,
    is_stream: false,
};
