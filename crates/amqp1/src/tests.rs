//! Tests of an endpoint together with a shard.

mod rig;

use menzil_amqp1_codec::{
    Selector, Value, code, write_descriptor, write_list, write_map, write_value,
};
use proptest::prelude::*;

use self::rig::Rig;
use crate::frame::{AMQP_FRAME_TYPE, encode_to_vec, write_frame};
use crate::{Handshake, Progress, split_frame};

fn frame(code: u16, fields: &[Value<'_>], payload: &[u8]) -> Vec<u8> {
    encode_to_vec(|out| {
        write_frame(out, AMQP_FRAME_TYPE, 0, |out| {
            write_list(out, code, fields);
            out.extend(payload);
        });
    })
}

fn attach(handle: u32, is_receiver: bool, address: &str) -> Vec<u8> {
    let [source, target] = [code::SOURCE, code::TARGET]
        .map(|end| encode_to_vec(|out| write_list(out, end, &[Value::string(address)])));
    let paired =
        encode_to_vec(|out| write_map(out, [(Value::symbol("paired"), Value::Bool(true))]));
    let mut fields = [Value::Null; 14];
    fields[0] = Value::string("n");
    fields[1] = Value::U32(handle);
    fields[2] = Value::Bool(is_receiver);
    fields[5] = Value::encoded(&source);
    fields[6] = Value::encoded(&target);
    fields[13] = Value::encoded(&paired);
    frame(code::ATTACH, &fields, &[])
}

fn flow(handle: u32, window: u32, credit: u32) -> Vec<u8> {
    frame(
        code::FLOW,
        &[0, window, 0, 99, handle, 0, credit].map(Value::U32),
        &[],
    )
}

fn transfer(handle: u32, id: u32, message: &[u8]) -> Vec<u8> {
    frame(
        code::TRANSFER,
        &[Value::U32(handle), Value::U32(id), Value::Binary(b"t")],
        message,
    )
}

fn message(is_durable: bool, size: usize) -> Vec<u8> {
    encode_to_vec(|out| {
        write_list(out, code::HEADER, &[Value::Bool(is_durable)]);
        write_descriptor(out, code::DATA);
        write_value(out, Value::Binary(&vec![7; size]));
    })
}

/// Declares the queue `q`, and attaches a sender with handle 2 and a receiver with handle 3.
fn opening() -> Vec<Vec<u8>> {
    let request = encode_to_vec(|out| {
        write_list(
            out,
            code::PROPERTIES,
            &[
                Value::U64(1),
                Value::Null,
                Value::string("/queues/q"),
                Value::string("PUT"),
            ],
        );
        write_descriptor(out, code::AMQP_VALUE);
        write_map(out, []);
    });
    vec![
        frame(
            code::BEGIN,
            &[Value::Null, Value::U32(0), Value::U32(99), Value::U32(99)],
            &[],
        ),
        attach(0, false, "/management"),
        attach(1, true, "/management"),
        flow(1, 99, 9),
        transfer(0, 0, &request),
        attach(2, false, "/queues/q"),
        attach(3, true, "/queues/q"),
    ]
}

fn codes(mut output: &[u8]) -> Vec<u16> {
    let mut codes = Vec::new();
    while let Some((frame, rest)) = split_frame(output, u32::MAX).unwrap() {
        let (code, _, _) = frame.read().unwrap();
        codes.push(code);
        output = rest;
    }
    codes
}

#[test]
fn an_outcome_waits_for_its_commit_and_holds_back_only_the_detach() {
    let mut rig = Rig::new();
    rig.receive(
        &[
            opening().concat(),
            flow(3, 99, 9),
            transfer(2, 1, &message(true, 1)),
        ]
        .concat(),
    );
    let committed = rig.log.0;
    assert_eq!(
        codes(&rig.output(committed)).last(),
        Some(&code::DISPOSITION)
    );
    rig.receive(&[2, 3].map(|id| transfer(2, id, &message(true, 1))).concat());
    assert_eq!(codes(&rig.output(committed)), [code::TRANSFER; 2]);
    rig.receive(&frame(code::DETACH, &[Value::U32(2)], &[]));
    assert_eq!(codes(&rig.output(rig.log.0 - 1)), []);
    assert_eq!(
        codes(&rig.output(rig.log.0)),
        [code::DISPOSITION, code::DETACH]
    );
    assert_eq!(
        (rig.endpoint.waits_for(), rig.endpoint.pending_bytes()),
        (None, 0)
    );
}

fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let addresses = prop::sample::select(vec![
        "/queues/q",
        "/queues/none",
        "/management",
        "/exchanges/amq.topic",
    ]);
    let outcome = (code::RECEIVED..=code::MODIFIED)
        .prop_map(|code| encode_to_vec(|out| write_list(out, code, &[])));
    prop_oneof![
        1 => (0..6_u32, any::<bool>(), addresses).prop_map(|(handle, role, address)| attach(handle, role, address)),
        4 => (1..4_u32, 0..40_u32, 0..20_u32).prop_map(|(handle, window, credit)| flow(handle, window, credit)),
        8 => (0..9_u32, any::<bool>(), 0..1500_usize).prop_map(|(id, is_durable, size)| transfer(2, id, &message(is_durable, size))),
        4 => (0..9_u32, 0..20_u32, any::<bool>(), outcome).prop_map(|(first, last, is_settled, state)| {
            let fields = [Value::Bool(true), Value::U32(first), Value::U32(last), Value::Bool(is_settled), Value::encoded(&state)];
            frame(code::DISPOSITION, &fields, &[])
        }),
        1 => (0..6_u32).prop_map(|handle| frame(code::DETACH, &[Value::U32(handle)], &[])),
    ]
}

proptest! {
    /// Whatever was sent, the end of the session frees all that its links held.
    #[test]
    fn damaged_conversations_get_valid_frames_and_leak_nothing(
        frames in prop::collection::vec(any_frame(), 0..40),
        damage in prop::collection::vec(any::<(prop::sample::Index, prop::sample::Index, u8)>(), 0..3),
    ) {
        let mut frames = [opening(), frames].concat();
        for (frame, at, byte) in damage {
            *at.get_mut(&mut frame.get_mut(&mut frames)[8..]) = byte;
        }
        let mut rig = Rig::new();
        for bytes in frames.iter().chain([&frame(code::END, &[], &[])]) {
            rig.receive(bytes);
            codes(&rig.output(rig.log.0.saturating_sub(1)));
        }
        codes(&rig.output(u64::MAX));
        let cx = &rig.endpoint.cx;
        prop_assert_eq!(rig.endpoint.pending_bytes(), 0);
        prop_assert!(rig.is_closed || (cx.blocked_bytes, cx.assembling_bytes) == (0, 0) && cx.link_locations.iter().all(Option::is_none));
    }

    #[test]
    fn any_bytes_end_the_handshake_or_are_consumed(bytes in prop::collection::vec(prop_oneof![0..3_u8, any::<u8>()], 0..60)) {
        let input = [b"AMQP\x03\x01\0\0\0\0\0", bytes.as_slice()].concat();
        let mut handshake = Handshake::new(vec!["PLAIN"], 512);
        let mut rest = input.as_slice();
        while let (before, Ok(Progress::Continue)) = (rest.len(), handshake.step(&mut rest, &mut Vec::new())) {
            prop_assert!(rest.len() < before);
        }
        prop_assert!(!handshake.expects_open());
    }

    #[test]
    fn any_sql_is_refused_with_a_position_or_can_be_evaluated(sql in "(a|p\\.to|h\\.priority|1|-9223372036854775807|1e308|'x%'|[-+*/%()=<>,']|NOT|AND|OR|IN|LIKE|ESCAPE|IS|NULL|é| ){1,12}") {
        let mut selector = Selector::default();
        match selector.add(Value::U64(code::SQL_FILTER.into()), Value::string(&sql)) {
            Ok(_) => prop_assert!(selector.matches((b"", b"\0\0"), 0, &mut 0) == selector.matches((b"x", b"\0\0"), 0, &mut 0)),
            Err(error) => prop_assert!(error.contains("position"), "{}", error),
        }
    }
}
