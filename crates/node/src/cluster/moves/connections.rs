//! Collects the replies of the connections in the two steps of a move: quiesce and suspend.
//!
//! In a move, a virtual host changes its leader and keeps its connections. A connection *quiesces*
//! by no longer executing input, and *suspends* by encoding its protocol state. The connections
//! share one deadline in each step, and a late connection is left out of the move.

use std::collections::BTreeMap;
use std::time::Duration;

use menzil_model::ConnectionId;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, timeout_at};

use crate::driver::move_request::{ExportedConnection, InitialRelayState, QuiescedConnection};
use crate::driver::move_state::MovedClient;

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

/// Waits for the replies, and returns those that arrive within the time limit.
pub(super) async fn collect_replies<K, T>(
    pending: Vec<(K, oneshot::Receiver<T>)>,
    time_limit: Duration,
) -> Vec<(K, T)> {
    let deadline = Instant::now() + time_limit;
    let mut replies = Vec::with_capacity(pending.len());
    for (key, mut receiver) in pending {
        let reply = match receiver.try_recv() {
            Ok(reply) => Some(reply),
            Err(TryRecvError::Closed) => None,
            Err(TryRecvError::Empty) => timeout_at(deadline, receiver)
                .await
                .ok()
                .and_then(Result::ok),
        };
        if let Some(reply) = reply {
            replies.push((key, reply));
        }
    }
    replies
}

#[cfg(test)]
mod tests {
    use menzil_core::resume::ClientId;

    use super::*;
    use crate::driver::move_request::MoveRequest;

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
