//! Tests of framing, parsing and the order of output.

mod replay;

use menzil_core::{Effect, SendBuffer, StreamOutput};
use menzil_model::ConnectionId;
use proptest::prelude::*;

use super::*;

fn sent(outbound: &mut Outbound) -> Vec<u8> {
    let mut sending = SendBuffer::default();
    outbound.flush();
    outbound.hand_over(&mut sending);
    let mut slices = Vec::new();
    sending.transmit(&mut slices);
    slices.iter().flat_map(|slice| slice.to_vec()).collect()
}

#[test]
fn a_confirm_waits_for_its_commit_and_only_a_heartbeat_overtakes_it() {
    let mut outbound = Outbound::default();
    outbound.frame_max = 1024;
    outbound.heartbeat_ms = 1000;
    let output = StreamOutput::Confirm {
        publisher: 3,
        ids: vec![9],
        error: None,
    };
    outbound.handle(Effect::Stream {
        to: ConnectionId(1),
        after: 5,
        output,
    });
    outbound.send(Outgoing::Close(Code::Ok, ""));
    outbound.committed(4);
    outbound.rest(500);
    assert_eq!(sent(&mut outbound), [0, 0, 0, 4, 0, 0x17, 0, 1]);
    outbound.committed(5);
    let bytes = sent(&mut outbound);
    let (confirm, close) = split_frame(&bytes, 1024).unwrap().unwrap();
    assert_eq!(confirm, [0, 3, 0, 1, 3, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 9]);
    assert_eq!(close[4..6], [0, 0x16]);
}

#[test]
fn the_size_of_a_frame_is_checked_before_its_content_arrives() {
    assert_eq!(
        split_frame(&[0, 0, 4, 1], 1024),
        Err(FrameError::TooLarge(1025))
    );
    assert_eq!(split_frame(&[0, 0, 4, 0, 7], 1024), Ok(None));
}

#[test]
fn a_publish_with_an_incomplete_entry_yields_none() {
    let frame = [
        &[0, 2, 0, 1, 0, 0, 0, 0, 2][..],
        &[0; 8],
        &[0, 0, 0, 1, 7],
        &[0; 8],
        &[0, 0, 0, 2, 7],
    ]
    .concat();
    let Ok(Command::Publish(publishes)) = Command::parse(&frame) else {
        panic!("not a publish");
    };
    let mut entries = Vec::new();
    assert_eq!(
        (publishes.read_into(&mut entries), entries.len()),
        (Err(FrameError::Malformed), 0)
    );
}

proptest! {
    #[test]
    fn any_frame_is_a_command_or_an_error(
        key in 0..0x22_u8,
        is_response: bool,
        version in 1..3_u8,
        content in prop::collection::vec(prop_oneof![4 => 0..3_u8, 1 => any::<u8>()], 0..80),
    ) {
        let frame = [&[u8::from(is_response) << 7, key, 0, version], content.as_slice()].concat();
        if let Ok(Command::Publish(publishes)) = Command::parse(&frame) {
            let mut entries = Vec::new();
            prop_assert!(publishes.read_into(&mut entries).is_ok() || entries.is_empty());
            prop_assert!(entries.len() * 12 <= content.len());
        }
    }
}
