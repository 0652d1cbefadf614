//! The task of a bridge: it keeps the local session, and connects until it is stopped.

use std::sync::Arc;
use std::time::Duration;

use menzil_node::auth::sessions::bridges::Bridges;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::Bridge;
use super::handshake::Handshake;
use super::local::Local;
use super::relay::{Relay, SAMPLE_PERIOD};
use crate::pump::Ending;
use crate::status::{Link, State};
use crate::task::{Backoff, Order, interrupted};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a bridge that uses another address tries the first.
const PRIMARY_PERIOD: Duration = Duration::from_secs(5);

pub(crate) async fn run(
    link: &Link,
    bridge: &Bridge,
    is_paused: bool,
    node: &Arc<Node>,
    shard: &Arc<ShardDriver>,
    order: &watch::Receiver<Order>,
) {
    let bridge = &Box::new(Bridge {
        local_client_id: Bridges::of(node, shard).session_of(&bridge.local_client_id),
        ..bridge.clone()
    });
    let work = async {
        if is_paused {
            let _ = order.clone().wait_for(|order| *order != Order::Run).await;
        } else {
            keep_connected(link, bridge, node, shard, order).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = measure_lag(link, bridge, shard) => {}
    }
}

/// Keeps the lag in the status current, and never returns. Only outgoing messages can be counted.
async fn measure_lag(link: &Link, bridge: &Bridge, shard: &ShardDriver) {
    loop {
        sleep(SAMPLE_PERIOD).await;
        let session = shard.inspect(|shard| shard.view_session(bridge.local_client_id.as_bytes()));
        let mut status = link.status.lock();
        status.source_length =
            session.map(|session| session.ready + session.in_flight.saturating_sub(status.pending));
    }
}

async fn keep_connected(
    link: &Link,
    bridge: &Bridge,
    node: &Arc<Node>,
    shard: &Arc<ShardDriver>,
    order: &watch::Receiver<Order>,
) {
    let mut local = Local::new(bridge, node, shard);
    // From now on the session collects messages, also while the other broker is down.
    let session = local.open(1);
    local.announce(&session, b"0");
    drop(session);

    let mut handshakes: Vec<_> = bridge
        .addresses
        .iter()
        .map(|address| Handshake::new(bridge, address))
        .collect();
    let mut backoff = Backoff::new(bridge.pause_max);
    let mut next = 0;
    while let Some(handshake) = handshakes.get_mut(next) {
        let uri = &handshake.address.shown;
        let is_primary = next == 0;
        next = (next + 1) % bridge.addresses.len();
        uri.clone_into(&mut link.status.lock().destination_uri);

        let mut stop = Box::pin(interrupted(link, order, None));
        let round = node.clock.begin_round();
        let connected = tokio::select! {
            biased;
            ending = &mut stop => Err(ending),
            result = timeout(CONNECT_TIMEOUT, Box::pin(handshake.connect(link, node))) => {
                let result = result.unwrap_or_else(|_| Err("no answer to CONNECT".into()));
                result.map_err(Ending::Failed)
            }
        };
        drop(round);

        let mut ending = match connected {
            Ok((transport, limits)) => {
                let mut leave = Box::pin(async {
                    tokio::select! {
                        ending = &mut stop => ending,
                        () = primary_is_back(bridge), if !is_primary && !bridge.is_round_robin => Ending::Restarted,
                    }
                });
                let started_ms = node.clock.now_ms();
                let forwarded = link.status.lock().forwarded;
                let relay = Relay::new(&mut local, link, transport, &limits);
                let (ending, is_refused) = Box::pin(relay.run(&mut leave)).await;
                // A destination that was only full is worth another try soon. Other progress does
                // not count, because it may be the same messages on every connection.
                let has_progress = is_refused && link.status.lock().forwarded > forwarded;
                if has_progress || node.clock.since(started_ms) > SAMPLE_PERIOD {
                    backoff.reset();
                }
                ending
            }
            Err(ending) => ending,
        };

        if let Ending::Failed(fault) = &ending {
            let note = if bridge.reconnects {
                ""
            } else {
                "; start_type is once, so pause and resume the bridge to connect again"
            };
            link.fail(fault.cause, &format!("{uri}: {}{note}", fault.text));
            let pause = backoff.pause().max(bridge.pause_min);
            ending = tokio::select! {
                ending = &mut stop => ending,
                _ = node.clock.sleep(pause), if bridge.reconnects => continue,
            };
        }
        if matches!(ending, Ending::Stopped) {
            return;
        }
        if !bridge.is_round_robin {
            next = 0;
        }
        link.enter(State::Starting);
    }
}

/// Completes when the first address accepts a connection.
async fn primary_is_back(bridge: &Bridge) {
    for primary in bridge.addresses.iter().take(1).cycle() {
        sleep(PRIMARY_PERIOD).await;
        if let Ok(Ok(_)) = timeout(CONNECT_TIMEOUT, Box::pin(primary.open(bridge))).await {
            return;
        }
    }
}
