//! Tests of lanes, calls and service streams.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::*;
use crate::hello::Purpose;
use crate::{PeerStream, read_frame, write_frame};

#[tokio::test]
async fn frames_of_any_size_arrive_in_order() {
    let (a, mut b) = pair().await;
    let lengths = || (0..3000).chain([16_380, 16_384, 16_385, 300_000, 1, 5 << 20]);
    let frame = |length: usize| {
        let mut bytes = b"0123456789abcdefg".repeat(length / 17 + 1);
        bytes.truncate(length);
        bytes
    };
    for length in lengths() {
        a.peers.send(b.id(), Lane::Entries, frame(length));
    }
    for length in lengths() {
        let intact = b.input().await
            == Input::Frame {
                from: a.id(),
                bytes: frame(length).into(),
            };
        assert!(intact, "frame of {length} bytes");
    }
    assert_eq!(a.peers.version_of(b.id()), Some(Version::current()));
}

/// Keeps the node's lanes from being read, and its queued frames from being written, until the
/// result is dropped.
async fn stall_lanes(node: &Node) -> std::sync::mpsc::Sender<()> {
    let (resume, resumed) = std::sync::mpsc::channel();
    let (stall, stalled) = tokio::sync::oneshot::channel();
    node.peers.lane_runtime.spawn(async move {
        stall.send(()).unwrap();
        resumed.recv().unwrap_err();
    });
    stalled.await.unwrap();
    resume
}

#[tokio::test]
async fn a_small_frame_is_written_by_its_sender() {
    let (a, mut b) = pair().await;
    let _stalled = stall_lanes(&a).await;
    a.peers.send(b.id(), Lane::Control, vec![7]);
    let expected = Input::Frame {
        from: a.id(),
        bytes: vec![7].into(),
    };
    assert_eq!(b.input().await, expected);
}

#[tokio::test]
async fn a_peer_that_does_not_read_blocks_no_sender_and_loses_no_frame() {
    let (a, mut b) = pair().await;
    // Each is small enough for its sender to write. Together they overfill the sockets' buffers.
    let frames = || (0..=255).map(|number| vec![number; 30_000]);
    let stalled = stall_lanes(&b).await;
    for frame in frames() {
        a.peers.send(b.id(), Lane::Entries, frame);
    }
    drop(stalled);
    for frame in frames() {
        let expected = Input::Frame {
            from: a.id(),
            bytes: frame.into(),
        };
        let intact = b.input().await == expected;
        assert!(intact);
    }
}

#[tokio::test]
async fn a_stopped_peer_is_lost_and_returns_with_its_stored_members() {
    let (mut a, b) = pair().await;
    b.reaches(&mut a).await;
    let id = b.id();
    let dir = b.stop();
    while a.input().await != Input::Lost(id) {}
    let mut b = Node::start(dir);
    assert_eq!(b.peers.members(), a.peers.members());
    a.reaches(&mut b).await;
    b.reaches(&mut a).await;
}

#[tokio::test]
async fn a_new_connection_replaces_the_old_one_without_a_loss() {
    let mut a = Node::found();
    let dir = a.admit().await;
    let b = Peers::bind(load(&dir), dir.path()).unwrap();
    let link = b.link(a.id()).unwrap();
    let mut streams = Vec::new();
    for text in ["old", "new"] {
        let mut stream = b.dial(&link, Purpose::Lane(Lane::Control)).await.unwrap();
        write_frame(&mut stream, text.as_bytes()).await.unwrap();
        assert_eq!(
            a.input().await,
            Input::Frame {
                from: b.me().id,
                bytes: text.into()
            }
        );
        streams.push(stream);
    }
    // One was replaced and the other stays silent.
    for stream in &mut streams {
        assert!(with_timeout(stream.read_u8()).await.is_err());
    }
    assert!(a.inputs.is_empty());
}

#[tokio::test]
async fn a_peer_that_is_not_listed_yet_is_accepted_and_answered() {
    let (a, mut b) = pair().await;
    let mut c = Node::start(a.admit().await);
    c.reaches(&mut b).await;
    b.reaches(&mut c).await;
    assert_eq!(b.peers.members().len(), 2);
}

#[tokio::test]
async fn calls_are_answered() {
    let (a, b) = pair().await;
    let error = a.peers.call::<_, u64>(b.id(), "add", &1).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::Unsupported);
    b.peers
        .answer("add", |from, n: u64| async move { from + n });
    assert_eq!(
        a.peers.call::<_, u64>(b.id(), "add", &1).await.unwrap(),
        a.id() + 1
    );
    assert!(a.peers.call::<_, u64>(b.id(), "add", &"one").await.is_err());
    assert!(a.peers.call::<_, u64>(0, "add", &1).await.is_err());
}

#[tokio::test]
async fn a_burst_of_streams_is_served() {
    let (a, b) = pair().await;
    b.peers.serve("echo", |_, mut stream| async move {
        assert!(matches!(stream, PeerStream::Server(_)));
        let bytes = read_frame(&mut stream, 4).await.unwrap();
        write_frame(&mut stream, &bytes).await.unwrap();
    });
    let mut streams = JoinSet::new();
    for number in 0..600_u32 {
        let peers = a.peers.clone();
        let to = b.id();
        streams.spawn(async move {
            let mut stream = peers.open(to, "echo").await.unwrap();
            write_frame(&mut stream, &number.to_be_bytes())
                .await
                .unwrap();
            assert_eq!(
                *read_frame(&mut stream, 4).await.unwrap(),
                number.to_be_bytes()
            );
        });
    }
    with_timeout(streams.join_all()).await;
}

#[tokio::test]
async fn unauthenticated_connections_do_not_lock_members_out() {
    let (a, b) = pair().await;
    b.peers.answer("ping", |_, (): ()| async {});
    let address = &b.peers.me().address;
    let mut garbage = TcpStream::connect(address).await.unwrap();
    garbage.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let _ = with_timeout(garbage.read_to_end(&mut Vec::new())).await;
    // Two descriptors for each would exceed the usual limit of 1,024.
    let mut limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(u64::MAX).min(4096);
    limit.current = limit.current.max(Some(wanted));
    rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
    let mut idle = Vec::new();
    for _ in 0..550 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    a.peers.call::<_, ()>(b.id(), "ping", &()).await.unwrap();
    assert!(with_timeout(idle[0].read_u8()).await.is_err());
}
