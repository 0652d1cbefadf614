//! Mosquitto's persistence file. The fuzzer's seeds were written by the versions in their names,
//! after `fill` in `tests/interop/cases/migration/test_mqtt_migration.py`.

use menzil_core::mqtt_import::DeliveryStage;
use menzil_mqtt::mosquitto_db::{Database, Error};
use proptest::prelude::*;

const FILES: [(u32, &[u8]); 4] = [
    (3, include_bytes!("../../fuzz/seeds/mosquitto_db/1.4.15")),
    (4, include_bytes!("../../fuzz/seeds/mosquitto_db/1.5.8")),
    (5, include_bytes!("../../fuzz/seeds/mosquitto_db/1.6.8")),
    (6, include_bytes!("../../fuzz/seeds/mosquitto_db/2.0.20")),
];

#[test]
fn every_format_gives_the_same_state() {
    for (format, file) in FILES {
        let database = Database::parse(file).unwrap();
        assert_eq!(
            (database.format, database.is_clean_shutdown),
            (format, true)
        );
        assert!(database.retained.keys().eq(&[b"r/0", b"r/1"]));
        let busy = &database.sessions[&b"busy"[..]];
        let queue = busy.queue.iter().map(|entry| {
            (
                database.messages[entry.message].payload,
                entry.qos,
                entry.stage,
            )
        });
        let expected: [(&[u8], _, _); 6] = [
            (b"unacknowledged", 1, DeliveryStage::Sent),
            (b"released", 2, DeliveryStage::Released),
            (b"unreceived", 2, DeliveryStage::Sent),
            (b"first", 1, DeliveryStage::Queued),
            (b"second", 2, DeliveryStage::Queued),
            (b"incoming", 2, DeliveryStage::Queued),
        ];
        assert_eq!(queue.collect::<Vec<_>>(), expected, "{format}");
        assert_eq!(busy.awaiting_pubrel, [77]);
        assert_eq!(busy.client.user == b"sensor", format == 6);
    }
}

/// Only a cut between two chunks goes unnoticed.
#[test]
fn a_cut_within_a_chunk_is_reported_with_its_start() {
    for (_, file) in FILES {
        let mut start = 0;
        for length in 0..file.len() {
            match Database::parse(&file[..length]) {
                Ok(_) => start = length,
                Err(Error::Truncated(offset)) => assert!(offset == start || offset == 23),
                Err(other) => panic!("{length}: {other}"),
            }
        }
        let whole = (0..file.len()).filter(|length| Database::parse(&file[..*length]).is_ok());
        assert!(whole.count() < 30);
    }
}

/// A file of format 6 with one session that expires, as a processor with this layout writes it.
fn session_file(time: [u8; 8], padding: usize, id: &[u8], user: &[u8]) -> Vec<u8> {
    let lengths = [id.len() as u16, 1883, user.len() as u16].map(u16::to_be_bytes);
    let fixed = [&time[..], &[0, 0, 0, 9, 0, 1], lengths.as_flattened()].concat();
    let content = [&fixed, &vec![0; padding][..], id, user].concat();
    let head = [6, content.len() as u32].map(u32::to_be_bytes);
    [&FILES[3].1[..47], head.as_flattened(), &content].concat()
}

proptest! {
    #[test]
    fn byte_order_and_padding_do_not_matter(
        time in 1..u64::from(u32::MAX),
        id in "[a-z]{1,20}",
        user in "[a-z]{0,20}",
    ) {
        for (bytes, padding) in [(time.to_le_bytes(), 4), (time.to_le_bytes(), 0), (time.to_be_bytes(), 4)] {
            let file = session_file(bytes, padding, id.as_bytes(), user.as_bytes());
            let database = Database::parse(&file).unwrap();
            let session = &database.sessions[id.as_bytes()];
            prop_assert_eq!((session.expires_at, session.expiry), (Some(time), 9));
            prop_assert_eq!((session.client.user, session.client.port), (user.as_bytes(), 1883));
        }
    }

    #[test]
    fn a_changed_file_is_refused_or_consistent(
        which in 0..FILES.len(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut file = FILES[which].1.to_vec();
        for (at, byte) in changes {
            *at.get_mut(&mut file) = byte;
        }
        if let Ok(database) = Database::parse(&file) {
            for session in database.sessions.values() {
                prop_assert!(session.queue.is_sorted_by_key(|entry| entry.stage == DeliveryStage::Queued));
                prop_assert!(session.queue.iter().all(|entry| entry.qos <= 2 && entry.message < database.messages.len()));
            }
        }
    }
}
