//! Incoming connections: authentication, and the handover to a lane or a service.

use std::io;
use std::sync::Arc;

use tokio::net::TcpStream;

use crate::frame::{read_json, write_json};
use crate::hello::{Boot, Hello, Purpose, Verdict};
use crate::lane::{self, Input, Lane};
use crate::link::Link;
use crate::peers::Peers;
use crate::pending::{HANDSHAKE_TIMEOUT, Slot};
use crate::screening::Direction;
use crate::socket::{self, within};
use crate::{PeerStream, tls};

impl Peers {
    pub(crate) async fn accept(self: Arc<Self>, socket: TcpStream, slot: Slot) -> io::Result<()> {
        socket::tune(&socket)?;
        let mut stream: PeerStream = within(HANDSHAKE_TIMEOUT, self.acceptor.accept(socket))
            .await?
            .into();
        if stream.get_ref().1.peer_certificates().is_none() {
            return self.accept_joiner(&mut stream, slot).await;
        }
        drop(slot);
        let (hello, purpose): (Hello, Purpose) =
            within(HANDSHAKE_TIMEOUT, read_json(&mut stream)).await?;
        if !tls::is_named(
            &stream,
            &tls::server_name(&self.credentials, hello.peer.id)?,
        ) {
            return Err(io::Error::other("its hello does not match its certificate"));
        }
        match purpose {
            Purpose::Probe => write_json(&mut stream, &Verdict::Accepted(self.hello())).await,
            Purpose::Lane(lane) => {
                if let Some(link) = self.give_verdict(&mut stream, &hello).await? {
                    socket::move_to(&self.lanes, &mut stream)?;
                    self.receive(&link, hello.boot, lane, Box::new(stream));
                }
                Ok(())
            }
            Purpose::Service(name) => {
                let service = self.hooks.lock().services.get(name.as_str()).cloned();
                let (Some(service), Some(started)) = (service, self.started.get()) else {
                    return write_json(&mut stream, &Verdict::UnknownService).await;
                };
                if let Some(link) = self.give_verdict(&mut stream, &hello).await? {
                    socket::move_to(&started.runtime, &mut stream)?;
                    started
                        .runtime
                        .spawn(async move { service(link, stream).await });
                }
                Ok(())
            }
        }
    }

    /// Returns the link if the process is accepted.
    async fn give_verdict(
        &self,
        stream: &mut PeerStream,
        hello: &Hello,
    ) -> io::Result<Option<Arc<Link>>> {
        let (verdict, link) = match Box::pin(self.screen(hello, Direction::Incoming)).await {
            Ok(link) => (Verdict::Accepted(self.hello()), Some(link)),
            Err(refusal) => {
                let uptime_ms = self.uptime_ms();
                (Verdict::Refused { refusal, uptime_ms }, None)
            }
        };
        write_json(stream, &verdict).await?;
        Ok(link)
    }

    /// Makes `stream` the lane's incoming connection, in place of any earlier one.
    fn receive(
        self: &Arc<Self>,
        link: &Arc<Link>,
        boot: Boot,
        lane: Lane,
        stream: Box<PeerStream>,
    ) {
        let mut state = link.state.lock();
        if !state.runs(boot) {
            return;
        }
        state.close(lane);
        let (peers, link, from) = (self.clone(), link.clone(), link.id);
        *state.receivers.get_mut(lane) = Some(self.lanes.spawn(async move {
            let frame = |bytes| Input::Frame { from, bytes };
            let deliver = |frames: Vec<_>| peers.input(frames.into_iter().map(frame).collect());
            let work = async {
                let end = lane::receive(*stream, link.reads.get(lane), deliver).await;
                if end.is_err() && lane == Lane::Control {
                    peers.input(vec![Input::Lost(from)]);
                }
            };
            link.until_removed(Box::pin(work)).await;
        }));
    }
}
