//! Collects the replies of the connections in the steps of a move: stop, quiesce and suspend.
//!
//! In a move, a virtual host changes its leader and keeps its connections. A connection *stops* by
//! no longer executing input, *quiesces* once its entry node sends no more, and *suspends* by
//! encoding its protocol state. A connection is *late* once a step has made no progress for its
//! time limit. It can then cancel the move in the first step, and is left out in the others.

use std::collections::BTreeMap;
use std::time::Duration;

use menzil_model::ConnectionId;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, sleep, timeout_at};

use crate::driver::Node;
use crate::driver::move_request::{
    ExportedConnection, InitialRelayState, MoveRequest, QuiescedConnection, StoppedConnection,
};
use crate::driver::move_state::MovedClient;
use crate::driver::shard_driver::ShardDriver;

const REQUEST_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The connections that have stopped executing input. They continue if this is dropped.
#[derive(Default)]
pub(super) struct StoppedConnections {
    stopped: Vec<(ConnectionId, StoppedConnection)>,
    /// A connection that has not finished its request in time.
    pub(super) late: Option<ConnectionId>,
}

impl StoppedConnections {
    /// Waits until each connection has stopped or declined, and has no request in the shard.
    pub(super) async fn collect(
        shard: &ShardDriver,
        pending: Vec<(ConnectionId, oneshot::Receiver<StoppedConnection>)>,
        time_limit: Duration,
    ) -> Self {
        let mut deadline = StepDeadline::new(time_limit);
        let mut result = Self::default();
        for (id, receiver) in pending {
            match deadline.receive(receiver).await {
                Ok(stopped) => result.stopped.push((id, stopped)),
                Err(TryRecvError::Closed) => {}
                Err(TryRecvError::Empty) => result.late = Some(id),
            }
        }
        while let Some(id) = result.find_waiting(shard) {
            if deadline.has_passed() {
                result.late = Some(id);
                break;
            }
            sleep(REQUEST_CHECK_INTERVAL).await;
        }
        result
    }

    fn find_waiting(&self, shard: &ShardDriver) -> Option<ConnectionId> {
        let mut ids = self.stopped.iter().map(|(id, _)| *id);
        shard.inspect(|shard| ids.find(|id| shard.has_waiting_request(*id)))
    }

    /// Asks the connections to quiesce. The leadership must end afterwards.
    pub(super) fn quiesce(self) -> Vec<(ConnectionId, oneshot::Receiver<QuiescedConnection>)> {
        let ask = |(id, stopped): (ConnectionId, StoppedConnection)| {
            let (request, reply) = MoveRequest::new();
            let _ = stopped.send(request);
            (id, reply)
        };
        self.stopped.into_iter().map(ask).collect()
    }
}

/// Explains why a connection that has not stopped prevents the move.
pub(super) fn late_connection_reason(node: &Node, id: ConnectionId) -> String {
    let name = match node.connections.lock().get(&id) {
        Some(connection) => format!("the connection from {}", connection.peer),
        None => "a connection".to_owned(),
    };
    format!(
        "{name} has an unfinished request, such as a replay or a permission lookup; try again, or \
         close that connection"
    )
}

/// Whether a connection can join the handoff although the end of the log is not committed. All of
/// its input must be committed. A client of another node need not, because that node resumes it.
pub(super) fn can_move_without_commit(node: &Node, id: ConnectionId) -> bool {
    let connection = node.connections.lock().get(&id).cloned();
    connection.is_some_and(|connection| {
        connection.tunnel_origin.is_none() && connection.is_output_committed(node)
    })
}

/// Tells the exported connections that their output is committed, and collects their states.
pub(super) async fn suspend(
    quiesced: Vec<(ConnectionId, QuiescedConnection)>,
    mut exported: BTreeMap<ConnectionId, InitialRelayState>,
    term: u64,
    time_limit: Duration,
) -> Vec<MovedClient> {
    let mut pending = Vec::new();
    for (connection, quiesced_connection) in quiesced {
        let Some(relay_state) = exported.remove(&connection) else {
            continue;
        };
        let (state_sender, state) = oneshot::channel();
        let export = ExportedConnection {
            term,
            channels: relay_state.channels,
            session: relay_state.session,
            state_sender,
        };
        if quiesced_connection.export_sender.send(export).is_ok() {
            pending.push(((connection, quiesced_connection.client), state));
        }
    }

    collect_replies(pending, time_limit)
        .await
        .into_iter()
        .map(|((connection, client), state)| MovedClient {
            client,
            connection,
            state,
        })
        .collect()
}

/// Waits for the replies, and returns those that are not late.
pub(super) async fn collect_replies<K, T>(
    pending: Vec<(K, oneshot::Receiver<T>)>,
    time_limit: Duration,
) -> Vec<(K, T)> {
    let mut deadline = StepDeadline::new(time_limit);
    let mut replies = Vec::with_capacity(pending.len());
    for (key, receiver) in pending {
        if let Ok(reply) = deadline.receive(receiver).await {
            replies.push((key, reply));
        }
    }
    replies
}

/// The deadline of one step. Each reply that was awaited postpones it, until it has passed.
struct StepDeadline {
    at: Instant,
    time_limit: Duration,
}

impl StepDeadline {
    fn new(time_limit: Duration) -> Self {
        Self {
            at: Instant::now() + time_limit,
            time_limit,
        }
    }

    fn has_passed(&self) -> bool {
        Instant::now() >= self.at
    }

    /// Waits for one reply. The error is `Empty` if the reply is late.
    async fn receive<T>(&mut self, mut receiver: oneshot::Receiver<T>) -> Result<T, TryRecvError> {
        match receiver.try_recv() {
            Err(TryRecvError::Empty) if !self.has_passed() => {}
            result => return result,
        }
        // Without `unconstrained`, a reply that has arrived could count as late.
        let reply = timeout_at(self.at, tokio::task::unconstrained(receiver))
            .await
            .map_err(|_| TryRecvError::Empty)?;
        self.at = Instant::now() + self.time_limit;
        reply.map_err(|_| TryRecvError::Closed)
    }
}

#[cfg(test)]
mod tests {
    use menzil_core::resume::ClientId;

    use super::*;

    /// What a connection's task does. Returns whether it was exported.
    async fn connection(request: MoveRequest, number: u8, suspends: bool) -> bool {
        let client = ClientId {
            node: 1,
            number: number.into(),
        };
        let Some(exported) = request.report_quiesced(client).await else {
            return false;
        };
        assert_eq!(exported.term, 7);
        if suspends {
            exported.suspend(vec![number]);
        }
        true
    }

    #[tokio::test]
    async fn a_reply_postpones_the_deadline_unless_that_has_passed() {
        let mut deadline = StepDeadline::new(Duration::from_hours(1));
        deadline.at = Instant::now() + Duration::from_mins(10);
        let first = deadline.at;
        let (sender, receiver) = oneshot::channel();
        tokio::spawn(async move { sender.send(1) });
        assert_eq!(deadline.receive(receiver).await, Ok(1));
        assert!(deadline.at > first);

        deadline.at = Instant::now();
        let (sender, receiver) = oneshot::channel();
        sender.send(2).unwrap();
        assert_eq!(deadline.receive(receiver).await, Ok(2));
        assert!(deadline.has_passed());
    }

    #[tokio::test]
    async fn only_connections_that_take_both_steps_are_moved() {
        let mut pending = Vec::new();
        let mut tasks = Vec::new();
        let (mut silent, reply) = MoveRequest::new();
        pending.push((ConnectionId(0), reply));
        for number in 1..=3 {
            let (request, reply) = MoveRequest::new();
            pending.push((ConnectionId(number.into()), reply));
            tasks.push(tokio::spawn(connection(request, number, number != 2)));
        }
        while pending.iter().skip(1).any(|(_, reply)| reply.is_empty()) {
            tokio::task::yield_now().await;
        }
        let quiesced = collect_replies(pending, Duration::ZERO).await;
        silent.wait_until_expired().await;
        assert!(quiesced.iter().map(|(id, _)| id.0).eq(1..=3));

        let exported = [2, 3]
            .map(|number| (ConnectionId(number), InitialRelayState::default()))
            .into();
        let moved = suspend(quiesced, exported, 7, Duration::from_hours(1))
            .await
            .into_iter()
            .map(|moved| (moved.connection.0, moved.client.number, moved.state));
        assert!(moved.eq([(3, 3, vec![3])]));
        for (task, is_exported) in tasks.into_iter().zip([false, true, true]) {
            assert_eq!(task.await.unwrap(), is_exported);
        }
    }
}
