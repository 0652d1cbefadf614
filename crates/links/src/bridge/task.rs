//! The task of an MQTT bridge. It keeps the bridge's session on this broker, and reconnects to the
//! other broker until it is stopped.

use std::sync::Arc;
use std::time::Duration;

use menzil_node::auth::sessions::bridges::Bridges;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::Bridge;
use super::handshake::Handshake;
use super::local::LocalSession;
use super::relay::{Relay, SAMPLE_PERIOD};
use crate::pump::DisconnectReason;
use crate::status::{Link, State};
use crate::task::{Backoff, TaskCommand, wait_for_interrupt};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a bridge that is connected to a fallback address checks its first, primary address.
const PRIMARY_PERIOD: Duration = Duration::from_secs(5);

/// Runs the bridge until the supervisor's `order` stops it.
pub(crate) async fn run(
    link: &Link,
    bridge: &Bridge,
    is_paused: bool,
    node: &Arc<Node>,
    shard: &Arc<ShardDriver>,
    order: &watch::Receiver<TaskCommand>,
) {
    // A bridge that already has a stored session keeps that session's client identifier.
    let bridge = &Box::new(Bridge {
        local_client_id: Bridges::from_settings(node, shard)
            .session_client_id(&bridge.local_client_id),
        ..bridge.clone()
    });
    let work = async {
        if is_paused {
            let _ = order
                .clone()
                .wait_for(|order| *order != TaskCommand::Run)
                .await;
        } else {
            keep_connected(link, bridge, node, shard, order).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = measure_lag(link, bridge, shard) => {}
    }
}

/// Keeps the number of waiting outgoing messages in the link's status current. It never returns.
async fn measure_lag(link: &Link, bridge: &Bridge, shard: &ShardDriver) {
    loop {
        sleep(SAMPLE_PERIOD).await;
        let session = shard.inspect(|shard| shard.view_session(bridge.local_client_id.as_bytes()));
        let mut status = link.status.lock();
        // The messages that the bridge holds are already counted as pending.
        status.source_length =
            session.map(|session| session.ready + session.in_flight.saturating_sub(status.pending));
    }
}

/// Connects to the bridge's addresses in turn, and relays messages while it is connected.
async fn keep_connected(
    link: &Link,
    bridge: &Bridge,
    node: &Arc<Node>,
    shard: &Arc<ShardDriver>,
    order: &watch::Receiver<TaskCommand>,
) {
    let mut local = LocalSession::new(bridge, node, shard);
    // Open the local session once, so that it collects messages even while the other broker is
    // down. No message is taken, so a Receive Maximum of 1 is enough. The state `0` means
    // disconnected.
    let session = local.open(1);
    local.publish_state(&session, b"0");
    drop(session);

    let mut handshakes: Vec<_> = bridge
        .addresses
        .iter()
        .map(|address| Handshake::new(bridge, address))
        .collect();
    let mut backoff = Backoff::new(bridge.pause_max);
    let mut next = 0;
    while let Some(handshake) = handshakes.get_mut(next) {
        let uri = &handshake.address.display_uri;
        let is_primary = next == 0;
        next = (next + 1) % bridge.addresses.len();
        uri.clone_into(&mut link.status.lock().destination_uri);

        let mut stop = Box::pin(wait_for_interrupt(link, order, None));
        // The guard tells a test that controls the clock that timed work is in progress.
        let round = node.clock.begin_timer_work();
        let connected = tokio::select! {
            biased;
            ending = &mut stop => Err(ending),
            result = timeout(CONNECT_TIMEOUT, Box::pin(handshake.connect(link, node))) => {
                let result = result.unwrap_or_else(|_| Err("no answer to CONNECT".into()));
                result.map_err(DisconnectReason::Failed)
            }
        };
        drop(round);

        let mut ending = match connected {
            Ok((transport, limits)) => {
                let mut leave = Box::pin(async {
                    tokio::select! {
                        ending = &mut stop => ending,
                        () = primary_is_back(bridge), if !is_primary && !bridge.is_round_robin => DisconnectReason::Restarted,
                    }
                });
                let started_ms = node.clock.now_ms();
                let forwarded = link.status.lock().forwarded;
                let relay = Relay::new(&mut local, link, transport, &limits);
                let (ending, is_refused) = Box::pin(relay.run(&mut leave)).await;
                // If messages were forwarded before one was refused, the destination was only full,
                // so the next attempt follows soon. Progress before other failures does not count,
                // because it may be the same messages on every connection.
                let has_progress = is_refused && link.status.lock().forwarded > forwarded;
                if has_progress || node.clock.elapsed_since(started_ms) > SAMPLE_PERIOD {
                    backoff.reset();
                }
                ending
            }
            Err(ending) => ending,
        };

        if let DisconnectReason::Failed(fault) = &ending {
            let note = if bridge.reconnects {
                ""
            } else {
                "; start_type is once, so pause and resume the bridge to connect again"
            };
            link.fail(fault.cause, &format!("{uri}: {}{note}", fault.text));
            let pause = backoff.next_delay().max(bridge.pause_min);
            ending = tokio::select! {
                ending = &mut stop => ending,
                _ = node.clock.sleep(pause), if bridge.reconnects => continue,
            };
        }
        if matches!(ending, DisconnectReason::Stopped) {
            return;
        }
        if !bridge.is_round_robin {
            next = 0;
        }
        link.set_state(State::Starting);
    }
}

/// Completes when the first address accepts a connection.
async fn primary_is_back(bridge: &Bridge) {
    // This repeats the first address forever.
    for primary in bridge.addresses.iter().take(1).cycle() {
        sleep(PRIMARY_PERIOD).await;
        if let Ok(Ok(_)) = timeout(CONNECT_TIMEOUT, Box::pin(primary.connect(bridge))).await {
            return;
        }
    }
}
