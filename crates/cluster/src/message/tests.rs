use super::*;

const FROM: NodeId = 7;

fn raft(msg_type: MessageType, entries: u64) -> Message {
    let entries = (1..=entries).map(|number| Entry {
        entry_type: if number == 2 {
            EntryType::EntryConfChange
        } else {
            EntryType::EntryNormal
        },
        index: 40 + number,
        term: 300,
        context: Bytes::from_static(b"summary"),
        data: Bytes::from(vec![9; 200]),
        ..Entry::default()
    });
    Message(Body::Raft(Box::new(Envelope {
        group: GroupId(u64::MAX),
        min_replicated_index: 33,
        is_quiescing: msg_type == MessageType::MsgHeartbeat,
        is_bulk: false,
        raft: eraftpb::Message {
            msg_type,
            from: FROM,
            term: 301,
            log_term: 299,
            index: 40,
            commit: 39,
            commit_term: 298,
            reject: msg_type == MessageType::MsgAppendResponse,
            reject_hint: 38,
            context: Bytes::from_static(b"CampaignTransfer"),
            entries: entries.collect(),
            ..eraftpb::Message::default()
        },
    })))
}

fn samples() -> Vec<Message> {
    let claim = Claim {
        group: GroupId(5),
        leader: FROM,
        term: 9,
        members: Members {
            voters: vec![FROM, u64::MAX],
            learners: vec![3],
        },
        lagging_members: vec![3],
    };
    let ping = Ping {
        time_ms: 1 << 41,
        has_disk_space: false,
        can_allocate: true,
        is_draining: true,
        has_memory_alarm: true,
        has_lost_receiver: true,
        lost_nodes: 2,
    };
    let others = [
        Body::Ping(ping),
        Body::Claims(Vec::new()),
        Body::Claims(vec![(claim.clone(), 12), (claim, 0)]),
        Body::NoReplica(GroupId(128)),
    ];
    let mut messages = Vec::from(RAFT_TYPES.map(|msg_type| raft(msg_type, 0)));
    messages.push(raft(MessageType::MsgAppend, 3));
    messages.extend(others.map(Message));
    messages
}

fn frame_of(messages: &[Message]) -> Bytes {
    let mut frame = Vec::new();
    for message in messages {
        message.encode(&mut frame);
    }
    frame.into()
}

#[test]
fn a_frame_of_all_kinds_of_messages_is_read_back() {
    let messages = samples();
    assert_eq!(
        Message::decode_all(FROM, &frame_of(&messages)),
        Some(messages)
    );
}

#[test]
fn a_truncated_message_is_malformed() {
    for message in samples() {
        let frame = frame_of(&[message]);
        for length in 1..frame.len() {
            assert_eq!(Message::decode_all(FROM, &frame.slice(..length)), None);
        }
    }
}

#[test]
fn a_proposal_cannot_cross_the_network() {
    assert!(!Envelope::is_allowed_type(MessageType::MsgPropose));
    let frame = frame_of(&[raft(MessageType::MsgPropose, 1)]);
    assert_eq!(Message::decode_all(FROM, &frame), None);
}

#[test]
fn a_huge_count_is_malformed_and_allocates_nothing() {
    for mut frame in [vec![CLAIMS], vec![CLAIMS, 1, 0, 0, 0], vec![0; 11]] {
        frame.put_varint(u64::MAX);
        assert_eq!(Message::decode_all(FROM, &frame.into()), None);
    }
}

#[test]
fn a_changed_byte_gives_messages_that_can_be_encoded_again_or_none() {
    let frame = frame_of(&samples());
    for at in 0..frame.len() {
        for byte in [0, 0x7F, 0x80, 0xFF] {
            let mut changed = frame.to_vec();
            changed[at] = byte;
            if let Some(messages) = Message::decode_all(FROM, &changed.into()) {
                assert_eq!(
                    Message::decode_all(FROM, &frame_of(&messages)),
                    Some(messages)
                );
            }
        }
    }
}
