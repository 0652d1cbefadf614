//! Authenticates incoming connections. A member's connection then becomes a *lane*, which carries
//! replication frames in one direction, or goes to a named *service*. A [`Link`] holds this node's
//! state for one peer.

use std::io;
use std::sync::Arc;

use tokio::net::TcpStream;

use crate::frame::{read_json, write_json};
use crate::hello::{Boot, Hello, Purpose, Verdict};
use crate::lane::{self, Input, Lane};
use crate::link::Link;
use crate::peers::Peers;
use crate::pending::{HANDSHAKE_TIMEOUT, PendingSlot};
use crate::screening::Direction;
use crate::socket::{self, with_timeout};
use crate::{PeerStream, tls};

impl Peers {
    /// Authenticates an incoming connection, and passes it to its lane or service. A node without a
    /// certificate can only ask to join.
    pub(crate) async fn accept(
        self: Arc<Self>,
        socket: TcpStream,
        slot: PendingSlot,
    ) -> io::Result<()> {
        socket::set_options(&socket)?;
        let mut stream: PeerStream = with_timeout(HANDSHAKE_TIMEOUT, self.acceptor.accept(socket))
            .await?
            .into();
        let (_, session) = stream.get_ref();
        if session.peer_certificates().is_none() {
            return self.accept_joiner(&mut stream, slot).await;
        }
        // The peer is authenticated, so it no longer counts against the limit on pending
        // connections.
        drop(slot);

        let (hello, purpose): (Hello, Purpose) =
            with_timeout(HANDSHAKE_TIMEOUT, read_json(&mut stream)).await?;
        let claimed_name = tls::server_name(&self.credentials, hello.peer.id)?;
        if !tls::peer_has_name(&stream, &claimed_name) {
            return Err(io::Error::other("its hello does not match its certificate"));
        }

        match purpose {
            Purpose::Probe => write_json(&mut stream, &Verdict::Accepted(self.hello())).await,
            Purpose::Lane(lane) => {
                if let Some(link) = self.verify_and_reply(&mut stream, &hello).await? {
                    socket::move_to_runtime(&self.lane_runtime, &mut stream)?;
                    self.spawn_lane_reader(&link, hello.boot, lane, Box::new(stream));
                }
                Ok(())
            }
            Purpose::Service(name) => {
                let service = self.hooks.lock().services.get(name.as_str()).cloned();
                let (Some(service), Some(started)) = (service, self.started.get()) else {
                    return write_json(&mut stream, &Verdict::UnknownService).await;
                };
                if let Some(link) = self.verify_and_reply(&mut stream, &hello).await? {
                    socket::move_to_runtime(&started.runtime, &mut stream)?;
                    started
                        .runtime
                        .spawn(async move { service(link, stream).await });
                }
                Ok(())
            }
        }
    }

    /// Checks that the peer is compatible, not removed and not a copy of another node, and sends it
    /// the result. Returns its link if it is accepted.
    async fn verify_and_reply(
        &self,
        stream: &mut PeerStream,
        hello: &Hello,
    ) -> io::Result<Option<Arc<Link>>> {
        let (verdict, link) = match Box::pin(self.verify_peer(hello, Direction::Incoming)).await {
            Ok(link) => (Verdict::Accepted(self.hello()), Some(link)),
            Err(refusal) => {
                let uptime_ms = self.uptime_ms();
                (Verdict::Refused { refusal, uptime_ms }, None)
            }
        };
        write_json(stream, &verdict).await?;
        Ok(link)
    }

    /// Makes `stream` the lane's incoming connection, in place of any earlier connection. `boot`
    /// identifies the peer's process.
    fn spawn_lane_reader(
        self: &Arc<Self>,
        link: &Arc<Link>,
        boot: Boot,
        lane: Lane,
        stream: Box<PeerStream>,
    ) {
        let mut state = link.state.lock();
        // A newer process of the peer may have been accepted meanwhile.
        if !state.is_current_process(boot) {
            return;
        }
        state.close(lane);

        let peers = Arc::clone(self);
        let link = Arc::clone(link);
        let task = self.lane_runtime.spawn(async move {
            link.run_until_removed(Box::pin(peers.read_lane(&link, lane, stream)))
                .await;
        });
        *state.receivers.get_mut(lane) = Some(task);
    }

    /// Delivers a lane's frames until its connection ends. If the control lane, which carries the
    /// heartbeats, fails, the peer is reported as lost.
    async fn read_lane(&self, link: &Link, lane: Lane, stream: Box<PeerStream>) {
        let from = link.id;
        let deliver = |frames: Vec<_>| {
            let inputs = frames.into_iter().map(|bytes| Input::Frame { from, bytes });
            self.dispatch_input(inputs.collect());
        };
        let result = lane::receive(*stream, link.read_counts.get(lane), deliver).await;
        if result.is_err() && lane == Lane::Control {
            self.dispatch_input(vec![Input::Lost(from)]);
        }
    }
}
