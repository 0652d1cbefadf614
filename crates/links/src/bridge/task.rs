//! The task of an MQTT bridge. It keeps the bridge's session on this broker, and reconnects to the
//! other broker until it is stopped.

use std::sync::Arc;
use std::time::Duration;

use menzil_client::raw::Transport;
use menzil_node::auth::sessions::bridges::Bridges;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::{LinkAdmission, ShardDriver};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::handshake::{Handshake, Limits};
use super::local::LocalSession;
use super::relay::{Relay, SAMPLE_PERIOD, StopFuture};
use super::{Bridge, STATE_DISCONNECTED};
use crate::leadership::wait_for_admission;
use crate::pump::DisconnectReason;
use crate::status::{Link, State};
use crate::task::{Backoff, TaskCommand, wait_for_interrupt};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a bridge that is connected to a fallback address checks its first, primary address.
const PRIMARY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the bridge until a command from the supervisor stops it.
pub(crate) async fn run(
    link: &Link,
    bridge: &Bridge,
    is_paused: bool,
    node: &Arc<Node>,
    shard: &Arc<ShardDriver>,
    commands: &watch::Receiver<TaskCommand>,
) {
    // A bridge that already has a stored session keeps that session's client identifier.
    let bridge = &Box::new(Bridge {
        local_client_id: Bridges::from_settings(node, shard)
            .session_client_id(&bridge.local_client_id),
        ..bridge.clone()
    });
    let work = async {
        if is_paused {
            let _ = commands
                .clone()
                .wait_for(|command| *command != TaskCommand::Run)
                .await;
        } else {
            keep_connected(link, bridge, node, shard, commands).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = measure_lag(link, bridge, shard) => {}
    }
}

/// Keeps the numbers of waiting and of dropped outgoing messages in the link's status current. It never
/// returns.
async fn measure_lag(link: &Link, bridge: &Bridge, shard: &ShardDriver) {
    let view = || shard.inspect(|shard| shard.view_session(bridge.local_client_id.as_bytes()));
    let mut counted_drops = view().map_or(0, |session| session.dropped);
    loop {
        sleep(SAMPLE_PERIOD).await;
        let session = view();
        let drops = session.as_ref().map_or(0, |session| session.dropped);
        let mut status = link.status.lock();
        status.dropped += drops.saturating_sub(counted_drops);
        counted_drops = drops;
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
    commands: &watch::Receiver<TaskCommand>,
) {
    let mut local = LocalSession::new(bridge, link, node, shard);
    // Publishers may have waited before a restart or a change of leader, and return at once. Opening the
    // session would also enforce its limits.
    let is_sending = true;
    local.backpressure.update(is_sending);
    // Open the local session once, so that it collects messages even while the other broker is
    // down. No message is taken, so a Receive Maximum of 1 is enough.
    let session = local.open(1);
    local.publish_state(&session, STATE_DISCONNECTED);
    drop(session);

    let mut handshakes: Vec<_> = bridge
        .addresses
        .iter()
        .map(|address| Handshake::new(bridge, address))
        .collect();
    let mut backoff = Backoff::new(bridge.pause_max);
    let mut address_index = 0;
    while let Some(handshake) = handshakes.get_mut(address_index) {
        let uri = &handshake.address.display_uri;
        let is_fallback = address_index != 0 && !bridge.is_round_robin;
        address_index = (address_index + 1) % bridge.addresses.len();
        uri.clone_into(&mut link.status.lock().destination_uri);

        let Some(admission) = wait_for_admission(link, shard, commands).await else {
            return;
        };
        // `stop` uses a clone, because the guard must last until the bridge has disconnected.
        let mut stop = Box::pin(wait_for_stop(link, commands, admission.clone()));
        local.backpressure.report_while_connecting();
        let connected = connect(handshake, link, node, &mut stop).await;

        let mut reason = match connected {
            Ok((transport, limits)) => {
                let mut stop_or_fail_back = Box::pin(async {
                    tokio::select! {
                        reason = &mut stop => reason,
                        () = wait_for_primary(bridge), if is_fallback => DisconnectReason::Restarted,
                    }
                });
                relay_messages(
                    &mut local,
                    link,
                    transport,
                    &limits,
                    &mut backoff,
                    &mut stop_or_fail_back,
                )
                .await
            }
            Err(reason @ DisconnectReason::Failed(_)) => {
                local.backpressure.end();
                reason
            }
            // An attempt that a stop or a change of leader interrupts says nothing about the other broker.
            Err(reason) => reason,
        };

        if let DisconnectReason::Failed(error) = &reason {
            let note = if bridge.reconnects {
                ""
            } else {
                local.backpressure.end();
                "; start_type is once, so pause and resume the bridge to connect again"
            };
            link.fail(error.cause, &format!("{uri}: {}{note}", error.text));
            let pause = backoff.next_delay().max(bridge.pause_min);
            drop((stop, admission));
            reason = tokio::select! {
                reason = wait_for_interrupt(link, commands, None) => reason,
                _ = node.clock.sleep(pause), if bridge.reconnects => continue,
            };
        }
        if matches!(reason, DisconnectReason::Stopped) {
            return;
        }
        if !bridge.is_round_robin {
            address_index = 0;
        }
        link.set_state(State::Starting);
    }
}

/// Completes when the bridge must disconnect.
async fn wait_for_stop(
    link: &Link,
    commands: &watch::Receiver<TaskCommand>,
    mut admission: LinkAdmission,
) -> DisconnectReason {
    tokio::select! {
        reason = wait_for_interrupt(link, commands, None) => reason,
        () = admission.wait_for_move() => DisconnectReason::LeaderChanging,
    }
}

/// Makes one attempt to connect, unless `stop` completes first.
async fn connect(
    handshake: &mut Handshake<'_>,
    link: &Link,
    node: &Node,
    stop: &mut StopFuture<'_>,
) -> Result<(Transport, Limits), DisconnectReason> {
    // The guard tells a test that controls the clock that timed work is in progress.
    let _timer_guard = node.clock.begin_timer_work();
    tokio::select! {
        biased;
        reason = stop => Err(reason),
        result = timeout(CONNECT_TIMEOUT, Box::pin(handshake.connect(link, node))) => {
            let result = result.unwrap_or_else(|_| Err("no answer to CONNECT".into()));
            result.map_err(DisconnectReason::Failed)
        }
    }
}

/// Relays messages until the connection ends, and resets `backoff` if the connection has worked.
async fn relay_messages(
    local: &mut LocalSession<'_>,
    link: &Link,
    transport: Transport,
    limits: &Limits,
    backoff: &mut Backoff,
    stop: &mut StopFuture<'_>,
) -> DisconnectReason {
    let node = local.node;
    let started_ms = node.clock.now_ms();
    let forwarded = link.status.lock().forwarded;
    let relay = Relay::new(local, link, transport, limits);
    let outcome = Box::pin(relay.run(stop)).await;
    local.backpressure.record_disconnection();
    if local.bridge.is_locally_clean {
        // The session has ended with its connection.
        local.backpressure.end();
    }
    // If messages were forwarded before one was refused, the destination was only full, so the next
    // attempt follows soon. Progress before other failures does not count, because every connection
    // may be forwarding the same messages again.
    let has_progress = outcome.is_refused && link.status.lock().forwarded > forwarded;
    if has_progress || node.clock.elapsed_since(started_ms) > SAMPLE_PERIOD {
        backoff.reset();
    }
    outcome.reason
}

/// Completes when the first address accepts a connection.
async fn wait_for_primary(bridge: &Bridge) {
    let Some(primary) = bridge.addresses.first() else {
        return;
    };
    loop {
        sleep(PRIMARY_CHECK_INTERVAL).await;
        if let Ok(Ok(_)) = timeout(CONNECT_TIMEOUT, Box::pin(primary.connect(bridge))).await {
            return;
        }
    }
}
