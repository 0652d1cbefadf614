//! How a connection leaves its leader: for a move, or because it has ended (ADR 0037).
//!
//! ```text
//! request ─► Pause, Paused ─► quiesced ─► export ─► all output, Moved ─► suspended state
//! ```
//! A client of this node needs no control messages: its task becomes the entry node's end of a
//! tunnel. Invariant: from the start of these steps until their end, no input is executed. A
//! connection that gives up returns to its loop, and ends with the leadership as after a crash.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_base::entropy::entropy;
use menzil_base::trunk::Substream;
use menzil_core::resume::ClientId;
use menzil_node::cluster::moves::{Exported, MoveRequest};
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::driver::Node;
use menzil_node::driver::link::ConnectionHandle;
use tokio::time::{timeout, timeout_at};

use super::entry::MovedClient;
use super::{Handler, apply_refusals, awaits_backend, catch_up};
use crate::handover::MovedConnection;

/// How long the end of a resumable connection waits for its commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the connection can answer a move's request, if only by declining it. Until then it
/// finishes its deferred and parked requests, and reads no input.
pub(super) fn can_answer(handler: &mut impl Handler) -> bool {
    let is_parked = handler.state().link.parked.load(Ordering::Acquire);
    !is_parked && handler.can_suspend()
        || !awaits_backend(handler) && handler.negotiation().is_none()
}

/// Takes both steps of a move, after which the connection's end is set, or gives up.
pub(super) async fn take_part(handler: &mut impl Handler) {
    let link = Arc::clone(&handler.state().link);
    let Some(request) = link.take_move_request() else {
        return;
    };
    let set_moving = |is_moving| {
        if let Some(resumption) = link.resumption() {
            resumption.set_moving(is_moving);
        }
    };
    set_moving(true);
    if try_move(handler, &link, request).await.is_none() {
        // The shard may have closed the connection just before the export.
        handler.state().flush();
        set_moving(false);
        link.wake.notify_one();
    }
}

async fn try_move(
    handler: &mut impl Handler,
    link: &Arc<ConnectionHandle>,
    mut request: MoveRequest,
) -> Option<()> {
    catch_up(handler);
    let negotiation = handler.negotiation()?;
    let state = handler.state();
    let client = client_id(&state.node, link).filter(|_| state.end.is_none())?;
    let ticket = state.ticket(client, &negotiation)?;
    let quiesce = async {
        if let Some(substream) = link.substream() {
            tokio::select! {
                is_paused = pause(link, substream) => is_paused.then_some(())?,
                () = request.expired() => return None,
            }
        }
        request.quiesced(client).await
    };
    let exported = tokio::select! {
        exported = quiesce => exported?,
        never = pause_deliveries_at_change(handler, link) => match never {},
    };
    suspend(handler, link, exported, client, ticket).await
}

/// A quiesced connection reviews nothing. If its permissions change or its credentials expire, its
/// messages therefore wait for the next leader's review.
async fn pause_deliveries_at_change(
    handler: &mut impl Handler,
    link: &ConnectionHandle,
) -> Infallible {
    let expires_at_ms = handler.expires_at_ms().unwrap_or(u64::MAX);
    let node = &handler.state().node;
    let changed = async {
        while !link.needs_permission_check() {
            link.wake.notified().await;
        }
    };
    let _ = timeout_at(node.clock.instant(expires_at_ms).into(), changed).await;
    if let Some(shard) = link.shard() {
        let mut touched = Vec::new();
        shard
            .batch(node)
            .pause_deliveries(link.id, true, &mut touched);
        node.flush(&mut touched);
    }
    std::future::pending().await
}

/// `None` for a tunnel that its entry node cannot continue.
fn client_id(node: &Node, link: &ConnectionHandle) -> Option<ClientId> {
    if link.tunnel_origin.is_some() {
        let resumption = link.resumption().filter(|one| one.is_registered());
        return resumption.map(|one| one.client);
    }
    Some(ClientId {
        node: node.cluster.as_ref()?.me(),
        number: u64::try_from(entropy() >> 64).ok()?,
    })
}

/// Returns whether all input has arrived. The input of a client that has left moves too.
async fn pause(link: &ConnectionHandle, substream: &Substream) -> bool {
    substream.send_control(&TunnelMessage::Pause.encode());
    while let Some(answer) = substream.control().await {
        let answer = TunnelMessage::decode(&answer);
        if answer == Some(TunnelMessage::Closing) {
            continue;
        }
        if answer == Some(TunnelMessage::Interrupt) {
            // The entry node was already closing the client.
            link.close_for_transfer();
        }
        return answer == Some(TunnelMessage::Paused);
    }
    !substream.is_reset()
}

/// The second step. `None` if the connection is closing, or must close.
async fn suspend(
    handler: &mut impl Handler,
    link: &Arc<ConnectionHandle>,
    exported: Exported,
    client: ClientId,
    ticket: Vec<u8>,
) -> Option<()> {
    if link.substream().is_none() && exported.channels.is_none() && exported.session.is_none() {
        // The client has no record, so no relay can start.
        return None;
    }
    let node = Arc::clone(&handler.state().node);
    apply_refusals(handler);
    link.release_committed(&node);
    let suspended = handler.suspend(&exported)?;
    let mut moved = MovedConnection {
        ticket,
        state: suspended.state,
        input: suspended.input,
        closing: link.take_closing().map(String::from),
    };
    match (link.substream(), suspended.relay) {
        (Some(substream), _) => {
            link.hand_on();
            handler.state().abort("moved to the next leader");
            if !finish_tunnel(&node, link, substream).await {
                return Some(());
            }
            if let Some(resumption) = link.resumption() {
                moved.input.append(&mut resumption.take_moved_input());
            }
            moved.input.append(&mut substream.take_buffered());
        }
        (None, Some(relay)) => handler.state().become_tunnel(MovedClient {
            client,
            term: exported.term,
            ticket: moved.ticket.clone(),
            relay,
            input: std::mem::take(&mut moved.input),
        }),
        (None, None) => {
            handler.state().abort("the connection cannot be relayed");
            return Some(());
        }
    }
    exported.suspend(moved.encode());
    Some(())
}

/// Sends all output, which the outbox limit bounds, and then `Moved`. False after a reset.
async fn finish_tunnel(node: &Node, link: &Arc<ConnectionHandle>, substream: &Substream) -> bool {
    substream.lift_window();
    link.flush(node);
    while link.has_unsent() && !link.broken.load(Ordering::Acquire) {
        // Another thread is writing.
        tokio::task::yield_now().await;
        link.flush(node);
    }
    let is_complete = !link.broken.load(Ordering::Acquire) && !substream.is_reset();
    if is_complete {
        substream.send_control(&TunnelMessage::Moved.encode());
    }
    substream.reset();
    is_complete
}

/// Waits until the end of a resumable connection is committed, because its entry node discards the
/// client's input when the substream is closed. If the commit fails, the substream is reset, so
/// that the next leader gets that input.
pub(super) async fn await_last_commit(node: &Node, link: &Arc<ConnectionHandle>) {
    let Some(substream) = link.substream().filter(|one| !one.is_reset()) else {
        return;
    };
    if timeout(COMMIT_TIMEOUT, link.commit_removal(node)).await != Ok(true) {
        link.flush(node);
        substream.reset();
    }
}
