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
