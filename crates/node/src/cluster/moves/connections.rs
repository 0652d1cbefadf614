//! The node's end of the two steps that each connection takes in a move.
//!
//! The connections work at the same time and share one deadline. Whichever misses it is left out.

use std::collections::BTreeMap;
use std::time::Duration;

use menzil_model::ConnectionId;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, timeout_at};

use crate::driver::move_request::{Exported, Quiesced, RelaySeed};
use crate::driver::move_state::MovedClient;

/// Tells the exported connections that their output is committed, and collects their states.
pub(super) async fn suspend(
    quiesced: Vec<(ConnectionId, Quiesced)>,
    mut exported: BTreeMap<ConnectionId, RelaySeed>,
    term: u64,
    patience: Duration,
) -> Vec<MovedClient> {
    let asked = quiesced.into_iter().filter_map(|(connection, one)| {
        let seed = exported.remove(&connection)?;
        let (suspended, state) = oneshot::channel();
        let step = Exported {
            term,
            channels: seed.channels,
            session: seed.session,
            suspended,
        };
        one.exported.send(step).ok()?;
        Some(((connection, one.client), state))
    });
    let clients = collect(asked.collect(), patience).await.into_iter().map(
        |((connection, client), state)| MovedClient {
            client,
            connection,
            state,
        },
    );
    clients.collect()
}

/// The answers that arrive in time.
pub(super) async fn collect<K, T>(
    asked: Vec<(K, oneshot::Receiver<T>)>,
    patience: Duration,
) -> Vec<(K, T)> {
    let deadline = Instant::now() + patience;
    let mut answers = Vec::with_capacity(asked.len());
    for (key, mut answer) in asked {
        let given = match answer.try_recv() {
            Ok(given) => Some(given),
            Err(TryRecvError::Closed) => None,
            Err(TryRecvError::Empty) => {
                timeout_at(deadline, answer).await.ok().and_then(Result::ok)
            }
        };
        answers.extend(given.map(|given| (key, given)));
    }
    answers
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
        let Some(exported) = request.quiesced(client).await else {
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
        let mut asked = Vec::new();
        let mut tasks = Vec::new();
        let (mut silent, answer) = MoveRequest::new();
        asked.push((ConnectionId(0), answer));
        for number in 1..=3 {
            let (request, answer) = MoveRequest::new();
            asked.push((ConnectionId(number.into()), answer));
            tasks.push(tokio::spawn(connection(request, number, number != 2)));
        }
        while asked.iter().skip(1).any(|(_, answer)| answer.is_empty()) {
            tokio::task::yield_now().await;
        }
        let quiesced = collect(asked, Duration::ZERO).await;
        silent.expired().await;
        assert!(quiesced.iter().map(|(id, _)| id.0).eq(1..=3));

        let exported = [2, 3]
            .map(|number| (ConnectionId(number), RelaySeed::default()))
            .into();
        let moved = suspend(quiesced, exported, 7, Duration::from_hours(1))
            .await
            .into_iter()
            .map(|one| (one.connection.0, one.client.number, one.state));
        assert!(moved.eq([(3, 3, vec![3])]));
        for (task, is_exported) in tasks.into_iter().zip([false, true, true]) {
            assert_eq!(task.await.unwrap(), is_exported);
        }
    }
}
