//! The task of a bridge: it keeps the local session, and connects until it is stopped.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use menzil_core::{Filter, Options, SessionRequest};
use menzil_mqtt::codec::Qos;
use menzil_node::client::Session;
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::connect::connect;
use super::relay::{Relay, SAMPLE_PERIOD, announce};
use super::{Bridge, Direction};
use crate::pump::Ending;
use crate::status::{Link, State};
use crate::task::{Backoff, Order, interrupted};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The subscription option that sends retained messages only for a new subscription.
const RETAINED_IF_NEW: u8 = 0x10;

pub(crate) async fn run(
    link: &Link,
    (bridge, is_paused): (&Bridge, bool),
    (node, shard): (&Arc<Node>, &Arc<ShardDriver>),
    order: &watch::Receiver<Order>,
) {
    let work = async {
        if is_paused {
            let _ = order.clone().wait_for(|order| *order != Order::Run).await;
        } else {
            keep_connected(link, bridge, (node, shard), order).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = measure_lag(link, bridge, shard) => {}
    }
}

/// Only the outgoing messages can be counted. It never returns.
async fn measure_lag(link: &Link, bridge: &Bridge, shard: &ShardDriver) {
    loop {
        sleep(SAMPLE_PERIOD).await;
        let session = shard.inspect(|shard| shard.view_session(bridge.local_client_id.as_bytes()));
        let mut status = link.status.lock();
        status.source_length =
            session.map(|one| one.ready + one.in_flight.saturating_sub(status.pending));
    }
}

async fn keep_connected(
    link: &Link,
    bridge: &Bridge,
    (node, shard): (&Arc<Node>, &Arc<ShardDriver>),
    order: &watch::Receiver<Order>,
) {
    let open = |receive_max| {
        let client_id = Bytes::from(bridge.local_client_id.clone());
        let session = Session::open(
            Arc::clone(node),
            Arc::clone(shard),
            client_id,
            bridge.is_locally_clean,
            receive_max,
        );
        let filter = |(route, qos): (&super::Route, Qos)| Filter {
            filter: route.filter.clone().into(),
            options: Options(Options::BRIDGE.0 | RETAINED_IF_NEW | qos.number()),
            refused: None,
        };
        let filters: Vec<_> = bridge.routes(Direction::Out).map(filter).collect();
        if !filters.is_empty() {
            session.send([SessionRequest::Subscribe {
                packet_id: 1,
                id: 0,
                filters,
            }]);
        }
        session
    };
    // From now on the session collects messages, also while the other broker is down.
    announce(bridge, &open(1), b"0");
    let (mut backoff, mut is_private) = (Backoff::new(bridge.restart_delay), bridge.is_private);
    for uri in bridge.addresses.iter().cycle() {
        uri.shown
            .clone_into(&mut link.status.lock().destination_uri);
        let mut stop = Box::pin(interrupted(link, order, None));
        let connected = tokio::select! {
            biased;
            ending = &mut stop => Err(ending),
            done = timeout(CONNECT_TIMEOUT, Box::pin(connect(bridge, uri, node, &mut is_private))) => {
                let done = done.unwrap_or_else(|_| Err("no answer to CONNECT".into()));
                done.map_err(|fault| Ending::Failed(fault.text.replace("add ?cacertfile=FILE to the URL", "set bridge_cafile").replace("cacertfile", "bridge_cafile")))
            }
        };
        let (started, forwarded) = (Instant::now(), link.status.lock().forwarded);
        let mut ending = match connected {
            Ok((transport, receive_max, is_resumed)) => {
                let relay = Relay::new(bridge, link, node, transport, open(receive_max));
                Box::pin(relay.run(is_resumed, &mut stop)).await
            }
            Err(ending) => ending,
        };
        if started.elapsed() > SAMPLE_PERIOD || link.status.lock().forwarded > forwarded {
            backoff.reset();
        }
        if let Ending::Failed(why) = &ending {
            link.fail(&format!("{}: {why}", uri.shown));
            ending = tokio::select! {
                ending = &mut stop => ending,
                () = sleep(backoff.pause()) => continue,
            };
        }
        if matches!(ending, Ending::Stopped) {
            return;
        }
        link.enter(State::Starting);
    }
}
