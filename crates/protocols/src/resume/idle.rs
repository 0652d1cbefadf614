//! Restores the idle clients of a move while the shard serves the others. Until then, they are
//! *detached*: the shard counts them as connected, and their entry nodes hold their input.
//!
//! Invariant: this ends early only with the leadership. The next leader then resumes the remaining
//! clients from their records.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_model::ConnectionId;
use menzil_node::cluster::moves::{DetachedClient, delay_for_test};

use super::{OFFERS_PER_GROUP, Takeover};
use crate::connection::{StartBarrier, await_promotion};

type Clients = BTreeMap<ConnectionId, DetachedClient>;

impl Takeover {
    /// Starts the task that restores the clients, once the active ones have reached `barrier`.
    pub(super) fn restore_in_turns(
        self: &Arc<Self>,
        clients: Vec<DetachedClient>,
        mut barrier: StartBarrier,
    ) {
        if clients.is_empty() {
            return;
        }
        barrier.arrive();
        let takeover = Arc::clone(self);
        tokio::spawn(async move {
            await_promotion(&takeover.node, &takeover.shard).await;
            barrier.wait().await;
            delay_for_test("restoration").await;
            let by_id = clients
                .into_iter()
                .map(|client| (client.moved.connection, client));
            takeover.run_turns(by_id.collect()).await;
        });
    }

    async fn run_turns(self: &Arc<Self>, mut clients: Clients) {
        let Some(cluster) = &self.node.cluster else {
            return;
        };
        while !clients.is_empty() && !self.shard.commit_progress.has_ended() {
            let mut barrier = StartBarrier::new();
            self.restore_group(cluster, &self.take_turn(&mut clients), &barrier);
            barrier.wait().await;
            tokio::task::yield_now().await;
        }
    }

    /// Takes the next clients to restore, beginning with those for which messages wait.
    fn take_turn(&self, clients: &mut Clients) -> Vec<DetachedClient> {
        let urgent = self
            .shard
            .inspect(|shard| shard.detached_clients_with_messages(OFFERS_PER_GROUP));
        let mut turn: Vec<_> = urgent.iter().filter_map(|id| clients.remove(id)).collect();
        while turn.len() < OFFERS_PER_GROUP
            && let Some((_, client)) = clients.pop_first()
        {
            turn.push(client);
        }
        turn
    }
}
