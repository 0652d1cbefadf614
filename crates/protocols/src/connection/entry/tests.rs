//! The order of offers, control messages and bytes, with real substreams and a relay of plain
//! bytes.

use std::sync::mpsc::{Receiver, channel};
use std::task::{Context, Waker};

use menzil_base::trunk::{InputEnd, Substream, Trunk};
use menzil_core::resume::{ChannelProgress, Progress, Relay, RelayOutput};
use menzil_node::cluster::state::Offer;
use menzil_node::cluster::tunnel_message::TunnelMessage;

use super::End;
use super::upstream::{Stage, Upstream};
use super::wait::Expectation;

/// Counts each byte of input as a publish. Its resume state is the output that it has passed on.
#[derive(Default)]
struct ByteRelay {
    input: Vec<u8>,
    output: Vec<u8>,
    keeps_nothing: bool,
}

impl Relay for ByteRelay {
    fn on_client_input(&mut self, _: u64, bytes: &[u8], out: &mut RelayOutput) {
        if !self.keeps_nothing {
            self.input.extend(bytes);
        }
        out.to_leader.extend(bytes);
    }

    fn on_leader_output(&mut self, _: u64, bytes: &[u8], out: &mut RelayOutput) {
        self.output.extend(bytes);
        out.to_client.extend(bytes);
    }

    fn on_progress(&mut self, _: &Progress) {}

    fn set_waiting(&mut self, _: u64, _: bool, _: &mut RelayOutput) {}

    fn resume(&mut self, _: u64, at: &Progress, out: &mut RelayOutput) -> Result<Vec<u8>, String> {
        let executed = usize::try_from(at.channels[0].publishes).unwrap();
        out.to_leader = self.input.get(executed..).ok_or("too far")?.to_vec();
        Ok(self.output.clone())
    }

    fn switch_to_passthrough(&mut self) {
        self.input = Vec::new();
        self.keeps_nothing = true;
    }

    fn idle_timeout_ms(&self) -> Option<u64> {
        None
    }

    fn wants_input(&self) -> bool {
        true
    }

    fn buffered_bytes(&self) -> usize {
        self.input.len()
    }

    fn deadline_ms(&self) -> Option<u64> {
        None
    }

    fn on_timer(&mut self, _: u64, _: &mut RelayOutput) {}

    fn is_closed(&self) -> bool {
        false
    }

    fn is_open(&self) -> bool {
        !self.output.is_empty()
    }
}

struct Fixture {
    trunk: Trunk,
    accepted: Receiver<Substream>,
    upstream: Upstream,
    has_left: bool,
}

impl Fixture {
    /// A connection that the leader of term 1 has opened with `+`, and that leader's substream.
    async fn open(has_ticket: bool) -> (Self, Substream) {
        let (sender, accepted) = channel();
        let (trunk, task) = Trunk::in_process(move |substream| sender.send(substream).unwrap());
        tokio::spawn(task);
        let entry_end = trunk.open();
        trunk.flush().await;
        let leader = accepted.try_recv().unwrap();
        let mut fixture = Self {
            trunk,
            accepted,
            upstream: Upstream::for_new_client(Box::<ByteRelay>::default(), 1, entry_end),
            has_left: false,
        };
        if has_ticket {
            send(&leader, &ticket(1));
        }
        leader.write_ignoring_window(b"+").unwrap();
        fixture.trunk.flush().await;
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(fixture.upstream.poll_output(cx, 0, &mut [0; 8]));
        fixture.settle().await.unwrap();
        assert_eq!(fixture.upstream.take_output(), b"+");
        (fixture, leader)
    }

    /// Exchanges everything but the leader's bytes, as for a client that does not read.
    async fn settle(&mut self) -> Result<(), End> {
        self.trunk.flush().await;
        self.upstream.drain_control(0)?;
        self.upstream.set_leader_replaced(0, false)?;
        let cx = &mut Context::from_waker(Waker::noop());
        if self.has_left {
            self.upstream.poll_send_and_close(cx);
        } else {
            self.upstream.poll_send(cx);
        }
        self.trunk.flush().await;
        Ok(())
    }

    async fn input(&mut self, bytes: &[u8]) {
        self.upstream.on_client_input(0, bytes);
        self.settle().await.unwrap();
    }

    /// Returns the new leader's substream. `executed` is its progress after a crash.
    async fn offer(&mut self, term: u64, executed: Option<u64>) -> Result<Substream, End> {
        let substream = self.trunk.open();
        self.trunk.flush().await;
        let progress = executed.map(|publishes| Progress {
            channels: vec![ChannelProgress {
                publishes,
                ..ChannelProgress::default()
            }],
        });
        let leader_end = self.accepted.try_recv().unwrap();
        let offer = Offer {
            leader: term,
            term,
            progress,
            substream,
        };
        self.upstream.on_offer(0, offer)?;
        self.settle().await.map(|()| leader_end)
    }

    async fn pause(&mut self, leader: &Substream) {
        send(leader, &TunnelMessage::Pause);
        self.settle().await.unwrap();
        assert_eq!(next(leader).await, TunnelMessage::Paused);
    }
}

fn send(substream: &Substream, message: &TunnelMessage) {
    substream.send_control(&message.encode());
}

async fn next(substream: &Substream) -> TunnelMessage {
    TunnelMessage::decode(&substream.recv_control().await.unwrap()).unwrap()
}

fn ticket(term: u8) -> TunnelMessage {
    TunnelMessage::Ticket {
        term: term.into(),
        ticket: vec![term],
    }
}

fn resume(ticket: u8, output: &[u8]) -> TunnelMessage {
    TunnelMessage::Resume {
        ticket: vec![ticket],
        state: output.to_vec(),
    }
}

#[tokio::test]
async fn a_move_continues_both_streams_whichever_comes_first() {
    for is_offer_early in [false, true] {
        let (mut fixture, old) = Fixture::open(true).await;
        fixture.input(b"ab").await;
        fixture.pause(&old).await;
        fixture.input(b"cd").await;
        let mut new = None;
        if is_offer_early {
            let early = new.insert(fixture.offer(2, None).await.unwrap());
            early.write_ignoring_window(b"new").unwrap();
            assert_eq!(early.buffered_bytes(), 0);
        }
        old.write_ignoring_window(b"old").unwrap();
        send(&old, &TunnelMessage::Moved);
        fixture.input(b"ef").await;
        let new = match new {
            Some(new) => new,
            None => fixture.offer(2, None).await.unwrap(),
        };
        assert_eq!(fixture.upstream.take_output(), b"old");
        assert_eq!(old.take_buffered(), b"ab");
        assert_eq!(new.take_buffered(), b"cdef");
        assert!(fixture.upstream.take_resumed());
    }
}

#[tokio::test]
async fn a_cancelled_move_continues_in_the_same_term() {
    let (mut fixture, old) = Fixture::open(true).await;
    assert!(fixture.offer(1, None).await.unwrap().is_reset());
    fixture.pause(&old).await;
    send(&old, &TunnelMessage::Moved);
    fixture.input(b"ab").await;
    assert!(fixture.offer(1, Some(0)).await.unwrap().is_reset());
    let new = fixture.offer(1, None).await.unwrap();
    assert_eq!(new.take_buffered(), b"ab");
}

#[tokio::test]
async fn a_moved_client_waits_without_a_limit_only_while_its_trunk_works() {
    let (trunk, task) = Trunk::in_process(drop);
    let mut upstream = Upstream::for_new_client(Box::<ByteRelay>::default(), 1, trunk.open());
    for message in [ticket(1), TunnelMessage::Pause, TunnelMessage::Moved] {
        upstream.on_message(0, &message.encode()).unwrap();
    }
    let expectation = || upstream.compare_with_view(true, Some((1, 1))).1;
    assert_eq!(expectation(), Expectation::Handoff);
    drop(task);
    assert_eq!(expectation(), Expectation::Move);
}

#[tokio::test]
async fn a_move_without_the_old_leaders_last_output_closes_the_client() {
    let (mut fixture, old) = Fixture::open(true).await;
    fixture.pause(&old).await;
    let _new = fixture.offer(2, None).await.unwrap();
    old.reset();
    assert_eq!(fixture.settle().await, Err(End::Lost));

    let (mut fixture, old) = Fixture::open(true).await;
    old.reset();
    fixture.settle().await.unwrap();
    assert_eq!(fixture.offer(2, None).await.err(), Some(End::Lost));
}

#[tokio::test]
async fn a_resume_follows_the_old_leaders_output_and_resends_only_the_rest() {
    let (mut fixture, old) = Fixture::open(true).await;
    fixture.input(b"abcd").await;
    old.write_ignoring_window(b"late").unwrap();
    assert!(fixture.offer(1, Some(0)).await.unwrap().is_reset());
    let second = fixture.offer(2, Some(1)).await.unwrap();
    assert!(old.is_reset());
    assert_eq!(next(&second).await, resume(1, b"+late"));
    assert_eq!(second.take_buffered(), b"bcd");
    assert!(!fixture.upstream.take_resumed());

    // The next leader takes over before this one has answered.
    let fourth = fixture.offer(4, Some(3)).await.unwrap();
    assert!(fixture.offer(3, Some(2)).await.unwrap().is_reset());
    assert_eq!(next(&fourth).await, resume(1, b"+late"));
    send(&fourth, &ticket(4));
    fixture.input(b"e").await;
    assert_eq!(fourth.take_buffered(), b"de");
    assert_eq!(second.take_buffered(), b"");
    assert!(fixture.upstream.take_resumed());
    let refused = fixture.offer(5, Some(9)).await.err();
    assert_eq!(refused, Some(End::NotResumed("too far".to_owned())));
}

#[tokio::test]
async fn a_crash_during_a_move_and_a_move_after_it_send_input_once() {
    let (mut fixture, old) = Fixture::open(true).await;
    fixture.input(b"ab").await;
    fixture.pause(&old).await;
    fixture.input(b"cd").await;
    let early = fixture.offer(2, None).await.unwrap();
    let third = fixture.offer(3, Some(2)).await.unwrap();
    assert!(early.is_reset() && early.buffered_bytes() == 0);
    assert_eq!(next(&third).await, resume(1, b"+"));
    send(&third, &ticket(3));
    fixture.pause(&third).await;
    send(&third, &TunnelMessage::Moved);
    fixture.input(b"ef").await;
    let fourth = fixture.offer(4, None).await.unwrap();
    assert_eq!(third.take_buffered(), b"cd");
    assert_eq!(fourth.take_buffered(), b"ef");
}

#[tokio::test]
async fn the_input_of_a_client_that_has_left_reaches_the_next_leader() {
    let (mut fixture, old) = Fixture::open(true).await;
    fixture.has_left = true;
    fixture.input(b"bye").await;
    assert_eq!(old.input_end(), Some(InputEnd::Closed));
    old.reset();
    fixture.settle().await.unwrap();
    let new = fixture.offer(2, Some(1)).await.unwrap();
    assert_eq!(next(&new).await, resume(1, b"+"));
    assert_eq!(new.take_buffered(), b"ye");
    assert_eq!(new.input_end(), Some(InputEnd::Closed));
    new.close();
    assert_eq!(fixture.settle().await, Err(End::Closed));
}

#[tokio::test]
async fn without_a_ticket_nothing_is_kept_and_the_client_closes_with_its_leader() {
    let (mut fixture, leader) = Fixture::open(false).await;
    fixture.input(b"ab").await;
    assert_eq!(leader.take_buffered(), b"ab");
    assert_eq!(fixture.upstream.buffered_bytes(), 0);
    assert_eq!(
        fixture.upstream.set_leader_replaced(0, true),
        Err(End::Lost)
    );
    leader.reset();
    assert_eq!(fixture.settle().await, Err(End::Lost));
}

#[tokio::test]
async fn a_leader_that_is_elected_again_keeps_its_tunnel_until_it_resets_it() {
    let (mut fixture, leader) = Fixture::open(true).await;
    let claim = Some((fixture.upstream.leader(), 9));
    let (is_replaced, _) = fixture.upstream.compare_with_view(true, claim);
    assert!(!is_replaced);
    leader.reset();
    fixture.settle().await.unwrap();
    let later = fixture.upstream.compare_with_view(true, claim);
    assert_eq!(later, (true, Expectation::LaterLeader(9)));
}

#[tokio::test]
async fn a_view_that_is_older_than_an_offer_starts_no_wait() {
    let (mut fixture, _old) = Fixture::open(true).await;
    let later = fixture.upstream.compare_with_view(true, Some((2, 2)));
    assert_eq!(later, (true, Expectation::LaterLeader(2)));
    let new = fixture.offer(2, Some(0)).await.unwrap();
    let (is_replaced, _) = fixture.upstream.compare_with_view(true, Some((1, 1)));
    assert!(!is_replaced);
    new.reset();
    fixture.settle().await.unwrap();
    assert_eq!(fixture.upstream.stage(), Stage::Lost { was_paused: false });
    let same = fixture.upstream.compare_with_view(true, Some((2, 2)));
    assert_eq!(same, (false, Expectation::SameLeader));
}
