//! How a connection leaves its leader: for a move, or because it has ended (ADR 0037).
//!
//! A *move* is a planned change of a virtual host's leader. Each connection first *quiesces*, which
//! means that it stops executing input. The old leader then *exports* the shard, the state of the
//! virtual host, and each connection adds its session to that export. The *entry node* holds the
//! client's socket and forwards its bytes through a *tunnel*. A *ticket* describes the client's
//! login to the next leader.
//!
//! Until all connections have stopped, the move can be cancelled, and they return to their loops. A
//! tunnelled connection then sends `Pause` to its entry node, and quiesces when it gets `Paused`.
//! After the export, it sends its remaining output and then `Moved`. A *direct* client, whose
//! socket is on this node, needs none of these messages, because this node becomes its entry node.
//! A connection that cannot move returns to its loop, and ends with the leadership as it would
//! after a crash.
//!
//! An idle MQTT connection *detaches* instead: it takes all these steps at once, before the other
//! connections stop. If the move is then cancelled, this leader restores it as the next one would.
//!
//! Invariant: no input is executed from the first of these steps until the last.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use menzil_base::entropy::entropy;
use menzil_base::trunk::Substream;
use menzil_core::resume::ClientId;
use menzil_node::cluster::moves::{
    self, DetachRequest, DetachedClient, ExportedConnection, StopRequest,
};
use menzil_node::cluster::tunnel_message::TunnelMessage;
use menzil_node::driver::Node;
use menzil_node::driver::connection::ConnectionHandle;
use tokio::time::{timeout, timeout_at};

use super::entry::MovedClient;
use super::{Handler, apply_pending_changes, apply_refusals, awaits_backend};
use crate::handover::MovedConnection;

/// How long the end of a resumable connection waits for its commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection cannot move, and returns to its loop.
struct CannotMove;

/// Whether the connection is ready to accept or decline a request to move. Until then, it reads no
/// input, and finishes the requests that are deferred or that wait for the journal.
pub(super) fn can_answer_move_request(handler: &mut impl Handler) -> bool {
    let awaits_journal = handler
        .state()
        .connection
        .is_read_paused
        .load(Ordering::Acquire);
    if !awaits_journal && handler.can_suspend() {
        return true;
    }
    // A connection that cannot continue on another leader declines.
    !awaits_backend(handler) && handler.negotiation().is_none()
}

/// Answers a request to move. On success the connection's loop ends; otherwise it continues.
pub(super) async fn answer_move_request(handler: &mut impl Handler) {
    let connection = Arc::clone(&handler.state().connection);
    if let Some(request) = connection.take_detach_request() {
        return answer_detach_request(handler, &connection, request).await;
    }
    let Some(request) = connection.take_move_request() else {
        return;
    };
    set_moving(&connection, true);
    if try_move(handler, &connection, request).await.is_err() {
        // The shard may have closed the connection just before the export. Flush the output of that
        // close.
        handler.state().flush();
        set_moving(&connection, false);
        // The attempt may have consumed a notification that was meant for the connection loop.
        connection.wake.notify_one();
    }
}

/// Ends the loop of a connection that is still idle, and leaves its client in the shard.
async fn answer_detach_request(
    handler: &mut impl Handler,
    connection: &Arc<ConnectionHandle>,
    request: DetachRequest,
) {
    // If the loop continues, it must check for a request to stop.
    connection.wake.notify_one();
    let Ok((client, ticket)) = issue_ticket(handler, connection) else {
        return;
    };
    let Some(shard) = connection.shard() else {
        return;
    };
    if !shard
        .batch(&handler.state().node)
        .detach_if_idle(connection.id)
    {
        return;
    }
    if let Some(detached) = detach(handler, connection, client, ticket).await {
        return connection.set_detach_reply(request, detached);
    }
    let state = handler.state();
    shard
        .batch(&state.node)
        .attach(connection, &mut state.flush_list);
    state.flush();
    connection.request_permission_check();
}

/// Suspends a connection that gets no more output from its shard, unless it has work left.
async fn detach(
    handler: &mut impl Handler,
    connection: &Arc<ConnectionHandle>,
    client: ClientId,
    ticket: Vec<u8>,
) -> Option<DetachedClient> {
    let substream = connection.substream()?;
    let term = connection.shard()?.commit_progress.leadership()?.term;
    handler.state().flush();
    if handler.has_waiting_input() || !connection.is_quiet() {
        return None;
    }
    let suspended = if pause_entry_node(connection, substream).await {
        handler.suspend(&ExportedConnection::for_detachment(term))
    } else {
        None
    };
    let Some(mut suspended) = suspended else {
        // The entry node sends no more input.
        connection.close_for_transfer();
        return None;
    };
    connection.mark_moved();
    let state = handler.state();
    state.abort("detached for a change of leader");
    // If the tunnel has failed, so does the next offer, which removes the client from the shard.
    finish_tunnel(&state.node, connection, substream).await;
    suspended.input.append(&mut substream.take_buffered());
    let close_reason = connection.take_close_request().map(String::from);
    let moved = MovedConnection {
        is_idle: suspended.input.is_empty() && close_reason.is_none(),
        ticket,
        state: suspended.state,
        input: suspended.input,
        close_reason,
    };
    Some(DetachedClient {
        moved: moves::MovedClient {
            client,
            connection: connection.id,
            state: moved.encode(),
        },
        trunk: Some(substream.trunk().clone()),
    })
}

/// Returns the ID and the ticket with which the client continues.
fn issue_ticket(
    handler: &mut impl Handler,
    connection: &ConnectionHandle,
) -> Result<(ClientId, Vec<u8>), CannotMove> {
    apply_pending_changes(handler);
    let negotiation = handler.negotiation().ok_or(CannotMove)?;
    let state = handler.state();
    let client = client_id(&state.node, connection).ok_or(CannotMove)?;
    if state.end_reason.is_some() {
        return Err(CannotMove);
    }
    let ticket = state.ticket(client, &negotiation).ok_or(CannotMove)?;
    Ok((client, ticket))
}

fn set_moving(connection: &ConnectionHandle, is_moving: bool) {
    if let Some(resumption) = connection.resumption() {
        resumption.set_moving(is_moving);
    }
}

/// Stops the input, waits for the shard's export and suspends the session.
async fn try_move(
    handler: &mut impl Handler,
    connection: &Arc<ConnectionHandle>,
    request: StopRequest,
) -> Result<(), CannotMove> {
    let (client, ticket) = issue_ticket(handler, connection)?;
    let quiesce = async {
        let mut request = request.report_stopped().await?;
        if let Some(substream) = connection.substream() {
            tokio::select! {
                is_paused = pause_entry_node(connection, substream) => {
                    if !is_paused {
                        return None;
                    }
                }
                () = request.wait_until_expired() => return None,
            }
        }
        request.report_quiesced(client).await
    };
    let exported = tokio::select! {
        exported = quiesce => exported.ok_or(CannotMove)?,
        never = pause_deliveries_at_change(handler, connection) => match never {},
    };
    suspend(handler, connection, exported, client, ticket).await
}

/// Pauses deliveries if the permissions change or the credentials expire, and never returns. A
/// quiesced connection cannot review its permissions, so its messages wait for the next leader.
async fn pause_deliveries_at_change(
    handler: &mut impl Handler,
    connection: &ConnectionHandle,
) -> Infallible {
    let expires_at_ms = handler.expires_at_ms().unwrap_or(u64::MAX);
    let node = &handler.state().node;
    let changed = async {
        while !connection.needs_permission_check() {
            connection.wake.notified().await;
        }
    };
    let _ = timeout_at(node.clock.instant_at(expires_at_ms).into(), changed).await;
    if let Some(shard) = connection.shard() {
        let mut flush_list = Vec::new();
        shard
            .batch(node)
            .pause_deliveries(connection.id, true, &mut flush_list);
        node.flush(&mut flush_list);
    }
    std::future::pending().await
}

/// Returns the ID under which the client moves, or `None` if its entry node cannot continue it.
fn client_id(node: &Node, connection: &ConnectionHandle) -> Option<ClientId> {
    if connection.tunnel_origin.is_some() {
        let resumption = connection.resumption()?;
        return resumption.is_registered().then_some(resumption.client);
    }
    // A client that is connected directly to this node has no ID yet, and gets a random one.
    Some(ClientId {
        node: node.cluster.as_ref()?.local_id(),
        number: u64::try_from(entropy() >> u64::BITS).ok()?,
    })
}

/// Asks the entry node to stop sending, and returns whether all input has arrived. If the client
/// has disconnected, its unexecuted input still goes to the next leader, so an orderly end of the
/// tunnel also counts as complete.
async fn pause_entry_node(connection: &ConnectionHandle, substream: &Substream) -> bool {
    substream.send_control(&TunnelMessage::Pause.encode());
    while let Some(bytes) = substream.recv_control().await {
        let answer = TunnelMessage::decode(&bytes);
        // `Closing` only announces that the entry node has begun to close the client. `Flushed` is
        // a late answer for a takeover that has not happened.
        if matches!(
            answer,
            Some(TunnelMessage::Closing | TunnelMessage::Flushed)
        ) {
            continue;
        }
        if answer == Some(TunnelMessage::Interrupt) {
            // The entry node was already closing the client.
            connection.close_for_transfer();
        }
        return answer == Some(TunnelMessage::Paused);
    }
    !substream.is_reset()
}

/// Adds the session's state to the exported shard. After `Ok`, the connection's loop ends, either
/// because the client has moved or because it was lost meanwhile.
async fn suspend(
    handler: &mut impl Handler,
    connection: &Arc<ConnectionHandle>,
    exported: ExportedConnection,
    client: ClientId,
    ticket: Vec<u8>,
) -> Result<(), CannotMove> {
    let is_direct = connection.substream().is_none();
    let has_exported_state = exported.channels.is_some() || exported.session.is_some();
    if is_direct && !has_exported_state {
        // This node needs the exported state to become the client's entry node.
        return Err(CannotMove);
    }

    let node = Arc::clone(&handler.state().node);
    apply_refusals(handler);
    connection.release_committed(&node);
    let suspended = handler.suspend(&exported).ok_or(CannotMove)?;
    let mut moved = MovedConnection {
        ticket,
        state: suspended.state,
        input: suspended.input,
        close_reason: connection.take_close_request().map(String::from),
        is_idle: false,
    };

    match (connection.substream(), suspended.relay) {
        // The client is connected through another node, which continues it on the next leader.
        (Some(substream), _) => {
            connection.mark_moved();
            handler.state().abort("moved to the next leader");
            if !finish_tunnel(&node, connection, substream).await {
                return Ok(());
            }
            if let Some(resumption) = connection.resumption() {
                moved.input.append(&mut resumption.take_moved_input());
            }
            moved.input.append(&mut substream.take_buffered());
        }
        // The client is connected to this node, which becomes its entry node.
        (None, Some(relay)) => handler.state().become_tunnel(MovedClient {
            client,
            term: exported.term,
            ticket: moved.ticket.clone(),
            relay,
            input: std::mem::take(&mut moved.input),
        }),
        (None, None) => {
            handler.state().abort("the connection cannot be relayed");
            return Ok(());
        }
    }
    exported.suspend(moved.encode());
    Ok(())
}

/// Sends all remaining output, and then `Moved`. Returns false if the tunnel has failed or was
/// reset.
async fn finish_tunnel(
    node: &Node,
    connection: &Arc<ConnectionHandle>,
    substream: &Substream,
) -> bool {
    // Turn off the substream's flow control, so that a slow client cannot delay the move.
    substream.disable_flow_control();
    connection.flush(node);
    while connection.has_unsent_output() && !connection.has_write_failed.load(Ordering::Acquire) {
        // Another thread is writing.
        tokio::task::yield_now().await;
        connection.flush(node);
    }
    let is_complete = !connection.has_write_failed.load(Ordering::Acquire) && !substream.is_reset();
    if is_complete {
        substream.send_control(&TunnelMessage::Moved.encode());
    }
    substream.reset();
    is_complete
}

/// Waits until the end of a resumable connection is committed, because its entry node discards the
/// client's input when the substream is closed. If the commit fails, the substream is reset, so
/// that the next leader gets that input.
pub(super) async fn await_last_commit(node: &Node, connection: &Arc<ConnectionHandle>) {
    let Some(substream) = connection.substream() else {
        return;
    };
    if substream.is_reset() {
        return;
    }
    if timeout(COMMIT_TIMEOUT, connection.wait_for_removal_commit(node)).await != Ok(true) {
        connection.flush(node);
        substream.reset();
    }
}
