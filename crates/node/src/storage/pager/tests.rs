//! Tests of the pager on a real file system, with the writer's steps run explicitly.

use std::os::unix::fs::{FileExt, MetadataExt};

use bytes::Bytes;
use menzil_model::Name;

use super::*;

fn message(number: u8, bytes: usize) -> Arc<Message> {
    let body = vec![number; bytes];
    let parts = body.chunks(100_000).map(Bytes::copy_from_slice).collect();
    let exchange = Name::from("x");
    let key = Name::from("key");
    let message = Message::new(&exchange, &key, &[0, number], parts, 100_000);
    Arc::new(message.with_notes(&vec![7; usize::from(number % 2)]))
}

fn write_all(pager: &Pager) -> std::io::Result<()> {
    pager.reclaim_space();
    while pager.pending_bytes.load(Ordering::Acquire) > 0 {
        let result = pager.write_batch(&mut Vec::new(), &mut 0);
        pager.record_write_result(&result);
        result?;
    }
    Ok(())
}

fn read(pager: &Pager, origins: &[Origin]) -> Vec<reader::PagerReadResult> {
    pager.read(origins, &mut Vec::new(), |_, read| read())
}

fn allocated_bytes(pager: &Pager) -> u64 {
    let state = pager.state.lock();
    state
        .files
        .values()
        .filter_map(|file| file.handle.get())
        .map(|file| file.metadata().unwrap().blocks() * 512)
        .sum()
}

#[test]
fn messages_are_the_same_before_and_after_they_are_written() {
    let folder = tempfile::tempdir().unwrap();
    let pager = Pager::new(folder.path().to_owned(), u64::MAX / 2);
    let shard = pager.for_shard().unwrap();
    let made = || {
        (0..)
            .zip([0, 1, 200, 70_000, 1_234_567, 5])
            .map(|(n, bytes)| message(n, bytes))
    };
    let origins: Vec<Origin> = made().map(|one| shard.store(&one).unwrap()).collect();
    let expected: Vec<reader::PagerReadResult> = made().map(Ok).collect();
    assert_eq!(read(&pager, &origins), expected);
    assert_eq!(pager.usage().read_bytes, 0);
    write_all(&pager).unwrap();
    assert_eq!(read(&pager, &origins), expected);
    assert_eq!(pager.usage().read_bytes, pager.usage().written_bytes);
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
}

#[test]
fn space_is_freed_with_the_last_reference() {
    let folder = tempfile::tempdir().unwrap();
    let pager = Pager::new(folder.path().to_owned(), u64::MAX / 2);
    let shard = pager.for_shard().unwrap();
    let store_twice = |number| {
        let one = message(number, 10_000);
        let origin = shard.store(&one).unwrap();
        assert_eq!(shard.store(&one), Some(origin), "a fan-out stores it once");
        origin
    };
    let origins: Vec<Origin> = (0..200).map(store_twice).collect();
    write_all(&pager).unwrap();
    shard.release(&origins);
    write_all(&pager).unwrap();
    assert!(allocated_bytes(&pager) >= 2_000_000);
    shard.release(&origins[..199]);
    write_all(&pager).unwrap();
    assert!(allocated_bytes(&pager) < 200_000);
    assert_eq!(read(&pager, &origins[199..]), [Ok(message(199, 10_000))]);
    drop(shard);
    assert_eq!((pager.usage().used_bytes, allocated_bytes(&pager)), (0, 0));
}

#[test]
fn a_failed_write_loses_nothing_and_is_tried_again() {
    let parent = tempfile::tempdir().unwrap();
    let folder = parent.path().join("missing");
    let pager = Pager::new(folder.clone(), u64::MAX / 2);
    let shard = pager.for_shard().unwrap();
    let origin = shard.store(&message(1, 5_000_000)).unwrap();
    assert!(pager.is_behind());
    assert!(write_all(&pager).is_err());
    assert!(!pager.is_behind() && !shard.has_room());
    assert_eq!(shard.store(&message(2, 10)), None);
    assert_eq!(read(&pager, &[origin]), [Ok(message(1, 5_000_000))]);
    std::fs::create_dir(folder).unwrap();
    write_all(&pager).unwrap();
    assert!(shard.has_room());
    assert_eq!(read(&pager, &[origin]), [Ok(message(1, 5_000_000))]);
}

#[test]
fn damage_costs_only_the_damaged_message() {
    let folder = tempfile::tempdir().unwrap();
    let pager = Pager::new(folder.path().to_owned(), u64::MAX / 2);
    let shard = pager.for_shard().unwrap();
    let origins = [1, 2].map(|number| shard.store(&message(number, 100)).unwrap());
    write_all(&pager).unwrap();
    for file in pager.state.lock().files.values() {
        file.handle.get().unwrap().write_all_at(b"?", 50).unwrap();
    }
    let damaged = Err("a paging file is damaged".to_owned());
    assert_eq!(read(&pager, &origins), [damaged, Ok(message(2, 100))]);
}

#[test]
fn a_slow_queue_does_not_keep_the_space_of_a_fast_one() {
    for is_fan_out in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let pager = Pager::new(folder.path().to_owned(), u64::MAX / 2);
        let shard = pager.for_shard().unwrap();
        let mut fast = Vec::new();
        let mut slow = Vec::new();
        for number in 0..200 {
            for _ in 0..49 {
                fast.extend(shard.store_for_queue(QueueId(1), &message(0, 1000)));
            }
            let one = message(number, 1000);
            if is_fan_out {
                fast.extend(shard.store_for_queue(QueueId(1), &one));
            }
            slow.extend(shard.store_for_queue(QueueId(2), &one));
        }
        write_all(&pager).unwrap();
        shard.release(&fast);
        write_all(&pager).unwrap();
        assert!(pager.usage().used_bytes < 250_000);
        assert!(allocated_bytes(&pager) < 400_000);
        let expected: Vec<_> = (0..200).map(|number| Ok(message(number, 1000))).collect();
        assert_eq!(read(&pager, &slow), expected);
    }
}

#[test]
fn the_blocks_that_small_messages_keep_count_for_their_queue() {
    let pager = Pager::new(PathBuf::new(), u64::MAX / 2);
    let shard = pager.for_shard().unwrap();
    let store = |queue, bytes| shard.store_for_queue(QueueId(queue), &message(0, bytes));
    let mut large = Vec::new();
    let mut small = Vec::new();
    for _ in 0..1000 {
        large.extend(store(1, 8000));
        small.extend(store(1, 40));
        store(2, 1000).unwrap();
    }
    assert!(shard.unused_bytes(QueueId(1)) < 50_000);
    shard.release(&large);
    assert!((4_000_000..4_300_000).contains(&shard.unused_bytes(QueueId(1))));
    assert!(shard.unused_bytes(QueueId(2)) < 50_000);
    shard.release(&small);
    assert_eq!(shard.unused_bytes(QueueId(1)), 0);
}

#[test]
fn short_queues_share_blocks_and_a_fan_out_shares_records() {
    let pager = Pager::new(PathBuf::new(), u64::MAX / 2);
    let shard = pager.for_shard().unwrap();
    for queue in 0..1000 {
        shard
            .store_for_queue(QueueId(queue), &message(0, 100))
            .unwrap();
    }
    assert!(pager.usage().used_bytes < 150_000);
    for _ in 0..1000 {
        let one = message(0, 100);
        let origins = [1, 2, 3].map(|queue| shard.store_for_queue(QueueId(queue), &one).unwrap());
        assert_eq!(origins, [origins[0]; 3]);
    }
}

#[test]
fn interleaved_stores_writes_and_releases_damage_no_message() {
    let folder = tempfile::tempdir().unwrap();
    let pager = Pager::new(folder.path().to_owned(), u64::MAX / 2);
    let shard = pager.for_shard().unwrap();
    let mut state = 1_u32;
    let mut random = |end: usize| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 8) as usize % end
    };
    let mut stored = Vec::new();
    for number in (0..=u8::MAX).cycle().take(3000) {
        let one = message(number, random(6000));
        for _ in 0..=random(2) {
            let queue = QueueId(random(5) as u64);
            stored.push((
                shard.store_for_queue(queue, &one).unwrap(),
                Arc::clone(&one),
            ));
        }
        match random(6) {
            0 => pager.write_batch(&mut Vec::new(), &mut 0).unwrap(),
            1 => pager.reclaim_space(),
            _ => {}
        }
        while stored.len() > 20 {
            let (origin, expected) = stored.swap_remove(random(stored.len()));
            assert_eq!(read(&pager, &[origin]), [Ok(expected)]);
            shard.release(&[origin]);
        }
    }
}

#[test]
fn a_broadcast_that_is_paged_queue_by_queue_is_stored_once() {
    let folder = tempfile::tempdir().unwrap();
    let pager = Pager::new(folder.path().to_owned(), u64::MAX / 2);
    let shard = pager.for_shard().unwrap();
    let messages: Vec<_> = (0..100).map(|number| message(number, 2000)).collect();
    let store = |queue| -> Vec<_> {
        messages
            .iter()
            .map(|one| shard.store_for_queue(QueueId(queue), one).unwrap())
            .collect()
    };
    let first = store(1);
    for queue in 2..20 {
        assert_eq!(store(queue), first);
    }
}
