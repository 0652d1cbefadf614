use menzil_model::Fact;

use super::*;
use crate::group::Members;

fn samples() -> Vec<Record> {
    let group = GroupId(300);
    let vote = Vote {
        term: 129,
        node: u64::MAX,
    };
    let members = Members {
        voters: vec![1, u64::MAX],
        learners: vec![2],
    };
    let trailer = |members: Option<Members>| Record::Trailer {
        index: 1 << 40,
        term: 5,
        commit: 77,
        metadata: EntryMetadata {
            first_fact: 1000,
            fact_count: 3,
            time_ms: 1 << 41,
            ends_batch: members.is_some(),
            members: members.map(Box::new),
        },
    };
    let mut offsets = Offsets::default();
    offsets.insert(5, 8);
    offsets.insert(500, 900);
    let point = LogPoint::initial(600, 1 << 41, members.clone());
    vec![
        trailer(None),
        trailer(Some(members)),
        Record::Vote(vote),
        Record::Start(ReplicaStart {
            group,
            vote,
            point,
            offsets,
        }),
        Record::Staged(group),
        Record::Retired(None),
        Record::Retired(Some(Tombstone { group, vote })),
    ]
}

fn encoded(record: &Record) -> Vec<u8> {
    let mut bytes = Vec::new();
    record.encode(&mut bytes);
    bytes
}

#[test]
fn every_record_is_read_back() {
    for record in samples() {
        let bytes = encoded(&record);
        assert!(is_replica_record(&bytes));
        assert_eq!(Record::decode(&bytes).unwrap(), Some(record));
    }
}

#[test]
fn a_truncated_record_is_an_error() {
    for bytes in samples().iter().map(encoded) {
        for length in 2..bytes.len() {
            assert!(
                Record::decode(&bytes[..length])
                    .unwrap_err()
                    .to_string()
                    .contains("truncated")
            );
        }
    }
}

#[test]
fn an_unknown_record_asks_for_a_newer_version() {
    assert!(
        Record::decode(&[MARKER, 99])
            .unwrap_err()
            .to_string()
            .contains("newer Menzil")
    );
}

#[test]
fn a_fact_is_no_record() {
    let mut bytes = Vec::new();
    Fact::VirtualHostDeleted.encode(&mut bytes);
    assert!(!is_replica_record(&bytes));
    assert_eq!(Record::decode(&bytes).unwrap(), None);
}

#[test]
fn a_changed_byte_gives_another_record_or_an_error() {
    for record in samples() {
        let bytes = encoded(&record);
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_ne!(
                Record::decode(&changed).ok().flatten(),
                Some(record.clone()),
                "byte {at}"
            );
        }
    }
}
