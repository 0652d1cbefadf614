//! Frames by hand: a proxy and a mock broker that a test drives step by step.

use menzil_client::ConnectOptions;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

use crate::harness::{options_for, soon};

pub(crate) const CHANNEL_CLOSE: [u8; 4] = [0, 20, 0, 40];
pub(crate) const CONNECTION_CLOSE: [u8; 4] = [0, 10, 0, 50];
pub(crate) const RETURN: [u8; 4] = [0, 60, 0, 50];
pub(crate) const ACK: [u8; 4] = [0, 60, 0, 80];
const SELECT_OK: [u8; 4] = [0, 85, 0, 11];

/// A client that connects waits in its handshake until the test accepts it.
pub(crate) struct Listener(TcpListener);

/// A proxied connection. The client's bytes pass; the broker's wait for the test.
pub(crate) struct Link {
    from_broker: OwnedReadHalf,
    to_client: OwnedWriteHalf,
}

/// One end of a connection.
pub(crate) struct Peer {
    stream: TcpStream,
    pub(crate) channel: u8,
}

impl Listener {
    pub(crate) async fn new() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    pub(crate) fn url(&self) -> String {
        format!("amqp://{}?heartbeat=0", self.0.local_addr().unwrap())
    }

    pub(crate) fn options(&self) -> ConnectOptions {
        options_for(&self.url())
    }

    pub(crate) async fn accept(&self) -> Peer {
        Peer::new(soon(self.0.accept()).await.unwrap().0)
    }

    /// Connects the next client to a broker, and relays until its channel is in confirm mode.
    pub(crate) async fn proxy(&self, port: u16) -> Link {
        let (mut from_client, to_client) = self.accept().await.stream.into_split();
        let (from_broker, mut to_broker) = Peer::connect(port).await.stream.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_broker).await });
        let mut link = Link {
            from_broker,
            to_client,
        };
        loop {
            let frame = link.take().await;
            link.pass(&frame).await;
            if frame[7..].starts_with(&SELECT_OK) {
                return link;
            }
        }
    }

    /// Plays a broker for the next client, until its channel is in confirm mode.
    pub(crate) async fn mock(&self) -> Peer {
        let mut peer = self.accept().await;
        peer.stream.read_exact(&mut [0; 8]).await.unwrap();
        for (reply, frames_read) in [
            (
                &b"\0\x0a\0\x0a\0\x09\0\0\0\0\0\0\0\x05PLAIN\0\0\0\x05en_US"[..],
                1,
            ),
            (b"\0\x0a\0\x1e\0\0\0\x02\0\0\0\0", 2),
            (b"\0\x0a\0\x29\0", 0),
        ] {
            peer.write(&frame(1, 0, reply)).await;
            for _ in 0..frames_read {
                peer.read().await;
            }
        }
        peer.open_channel().await;
        peer
    }
}

impl Link {
    /// The broker's next frame.
    pub(crate) async fn take(&mut self) -> Vec<u8> {
        read_frame(&mut self.from_broker).await
    }

    /// Discards the broker's acks until they cover `count` messages of a new channel.
    pub(crate) async fn withhold_acks(&mut self, count: u8) {
        let mut open: Vec<_> = (1..=count).collect();
        while !open.is_empty() {
            let frame = self.take().await;
            assert_eq!(frame[7..11], ACK);
            let tag = frame[18];
            let multiple = frame[19] == 1;
            open.retain(|sequence| *sequence > tag || *sequence < tag && !multiple);
        }
    }

    pub(crate) async fn pass(&mut self, bytes: &[u8]) {
        self.to_client.write_all(bytes).await.unwrap();
    }

    /// Passes everything from now on.
    pub(crate) fn relay(mut self) {
        tokio::spawn(
            async move { tokio::io::copy(&mut self.from_broker, &mut self.to_client).await },
        );
    }
}

impl Peer {
    fn new(stream: TcpStream) -> Self {
        stream.set_nodelay(true).unwrap();
        Self { stream, channel: 0 }
    }

    async fn connect(port: u16) -> Self {
        Self::new(TcpStream::connect(("127.0.0.1", port)).await.unwrap())
    }

    /// The next frame that is not a heartbeat.
    pub(crate) async fn read(&mut self) -> Vec<u8> {
        loop {
            let frame = self.read_any().await;
            if frame[0] != 8 {
                return frame;
            }
        }
    }

    pub(crate) async fn read_any(&mut self) -> Vec<u8> {
        read_frame(&mut self.stream).await
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Answers `channel.open` and `confirm.select`.
    pub(crate) async fn open_channel(&mut self) {
        for reply in [&b"\0\x14\0\x0b\0\0\0\0"[..], &SELECT_OK] {
            self.channel = self.read().await[2];
            self.write(&frame(1, self.channel, reply)).await;
        }
    }

    /// Reads a message of one body frame, and returns the body.
    pub(crate) async fn read_body(&mut self) -> String {
        let [_, _, body] = [self.read().await, self.read().await, self.read().await];
        String::from_utf8(payload(&body).to_vec()).unwrap()
    }
}

/// Takes a message with `basic.get`, and returns its encoded properties and its body.
pub(crate) async fn get(port: u16, queue: &str) -> (Vec<u8>, Vec<u8>) {
    let mut peer = Peer::connect(port).await;
    let length = [u8::try_from(queue.len()).unwrap()];
    for request in [
        b"AMQP\0\0\x09\x01".to_vec(),
        frame(
            1,
            0,
            b"\0\x0a\0\x0b\0\0\0\0\x05PLAIN\0\0\0\x0c\0guest\0guest\x05en_US",
        ),
        [
            frame(1, 0, b"\0\x0a\0\x1f\0\x01\0\x02\0\0\0\0"),
            frame(1, 0, b"\0\x0a\0\x28\x01/\0\0"),
        ]
        .concat(),
        frame(1, 1, b"\0\x14\0\x0a\0"),
        frame(
            1,
            1,
            &[b"\0\x3c\0\x46\0\0", &length[..], queue.as_bytes(), &[1]].concat(),
        ),
    ] {
        peer.write(&request).await;
        peer.read().await;
    }
    let header = peer.read().await;
    let mut body = Vec::new();
    let (size, properties) = payload(&header)[4..].split_first_chunk().unwrap();
    while (body.len() as u64) < u64::from_be_bytes(*size) {
        body.extend(payload(&peer.read().await));
    }
    (properties.to_vec(), body)
}

pub(crate) fn frame(kind: u8, channel: u8, payload: &[u8]) -> Vec<u8> {
    let size = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&[kind, 0, channel][..], &size, payload, &[0xce]].concat()
}

pub(crate) fn ack(channel: u8, sequence: u64, multiple: bool) -> Vec<u8> {
    frame(
        1,
        channel,
        &[&ACK[..], &sequence.to_be_bytes(), &[multiple.into()]].concat(),
    )
}

pub(crate) fn close(method: [u8; 4], channel: u8, code: u16) -> Vec<u8> {
    frame(
        1,
        channel,
        &[&method[..], &code.to_be_bytes(), b"\x04MOCK\0\0\0\0"].concat(),
    )
}

fn payload(frame: &[u8]) -> &[u8] {
    &frame[7..frame.len() - 1]
}

async fn read_frame(stream: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
    let mut frame = vec![0; 7];
    soon(stream.read_exact(&mut frame)).await.unwrap();
    let size = u32::from_be_bytes(frame[3..].try_into().unwrap());
    frame.resize(size as usize + 8, 0);
    soon(stream.read_exact(&mut frame[7..])).await.unwrap();
    frame
}
