//! Tests of the verification, on a store in a directory and without threads.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use menzil_base::clock::system_ms;
use parking_lot::Mutex;

use super::compare::Cursors;
use super::read::{Reader, time_for};
use super::{Connection, Inventory, Verification};
use crate::archive::Archive;
use crate::builder::BaseBuilder;
use crate::format::{Block, State};
use crate::names::{BaseName, LogName, LogPosition, block_key, new_writer_id};

const ID: &str = "00000000000000aa";

struct Site {
    root: PathBuf,
    archive: Archive,
    inventory: Mutex<Inventory>,
    cursors: Mutex<Cursors>,
}

impl Site {
    fn new() -> Self {
        let root = std::env::temp_dir().join(format!("menzil-verify-{}", new_writer_id()));
        fs::create_dir(&root).unwrap();
        let site = Self {
            archive: Archive::open(root.to_str().unwrap(), Path::new("")).unwrap(),
            root,
            inventory: Mutex::default(),
            cursors: Mutex::default(),
        };
        site.restart();
        site
    }

    fn restart(&self) {
        let mut inventory = self.inventory.lock();
        let json = serde_json::to_vec(&inventory.record).unwrap();
        let end = inventory
            .known_log_end(ID)
            .max(LogPosition::generation_start(1));
        *inventory = Inventory::default();
        inventory.load(serde_json::from_slice(&json).unwrap(), true);
        inventory.connect(ID, &self.archive.list_bases(ID, None).unwrap(), end);
    }

    /// Uploads a base that has one block.
    fn base(&self, reusable: &[Block]) -> (BaseName, Vec<Block>) {
        let mut inventory = self.inventory.lock();
        let name = BaseName {
            number: inventory.next_base_number(),
            generation: 1,
            first_log: inventory.known_log_end(ID).number,
            time_ms: 5,
            run: 9,
        };
        let mut builder = BaseBuilder::new(&self.archive, ID, name.number, &|_| Ok(()));
        builder.reuse_blocks(reusable, &|_| Ok(None));
        builder.add_file("file".to_owned(), b"data").unwrap();
        let manifest = builder
            .finish(&name, State::default(), BTreeMap::new())
            .unwrap();
        inventory.add_base(&self.archive, name, &manifest);
        (name, manifest.blocks)
    }

    /// Adds a log object that can be listed, but not read.
    fn log(&self) -> PathBuf {
        let mut inventory = self.inventory.lock();
        let name = LogName {
            generation: 1,
            number: inventory.known_log_end(ID).number,
            time_ms: 5,
            run: 9,
        };
        let path = self.root.join(name.key(ID));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "log").unwrap();
        inventory.add_log(name, 3);
        path
    }

    fn alter(&self, block: &Block) {
        let path = self.root.join(block_key(ID, &block.name));
        let mut bytes = fs::read(&path).unwrap();
        bytes[0] ^= 1;
        fs::write(path, bytes).unwrap();
    }

    fn connection(&self) -> Connection<'_> {
        Connection {
            archive: &self.archive,
            inventory: &self.inventory,
            id: ID.to_owned(),
            number: 1,
        }
    }

    fn compare(&self) -> Verification {
        self.connection().compare(&mut self.cursors.lock()).unwrap();
        self.inventory.lock().describe()
    }

    /// Returns the number of objects that were read.
    fn read_all(&self) -> usize {
        self.compare();
        let mut reader = Reader::default();
        std::iter::from_fn(|| reader.read_next(&self.connection()).unwrap()).count()
    }

    fn kept(&self, wanted: &BaseName) -> Option<BaseName> {
        self.inventory.lock().oldest_base_to_keep(wanted)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.root);
    }
}

#[test]
fn a_block_is_read_once_in_thirty_days() {
    let site = Site::new();
    let (_, blocks) = site.base(&[]);
    assert_eq!(site.read_all(), 1);
    site.restart();
    site.base(&blocks);
    for (days, count) in [(29, 0), (31, 1)] {
        site.inventory
            .lock()
            .restart_reading_if_due(system_ms() + days * 86_400_000);
        assert_eq!(site.read_all(), count);
    }
}

#[test]
fn the_rate_limits_both_bytes_and_requests() {
    assert_eq!(time_for(8 << 20, 1 << 20), Duration::from_secs(8));
    assert_eq!(time_for(1, 1 << 20), Duration::from_secs(1) / 64);
}

#[test]
fn damage_survives_a_restart_and_a_base_that_reused_the_block() {
    let site = Site::new();
    let (_, blocks) = site.base(&[]);
    site.alter(&blocks[0]);
    site.read_all();
    site.restart();
    assert!(
        site.inventory
            .lock()
            .damaged_blocks()
            .contains(&blocks[0].name)
    );
    site.base(&blocks);
    let status = site.compare();
    assert!(status.damage.is_some() && status.restorable_ms.is_none());

    let (repair, _) = site.base(&[]);
    let status = site.compare();
    assert!(status.damage.is_none() && status.restorable_ms.is_some());
    assert!(status.older_damage.is_some());
    site.inventory.lock().expire_before(&repair);
    assert_eq!(site.compare().older_damage, None);
}

#[test]
fn a_good_base_is_kept_until_a_later_one_has_been_read_intact() {
    let site = Site::new();
    let (good, _) = site.base(&[]);
    site.read_all();
    let (bad, blocks) = site.base(&[]);
    site.alter(&blocks[0]);
    site.compare();
    assert_eq!(site.kept(&bad), Some(good));
    site.read_all();
    assert_eq!(site.kept(&bad), None);
    let (repair, _) = site.base(&[]);
    site.compare();
    assert_eq!(site.kept(&repair), None);
    site.read_all();
    assert_eq!(site.kept(&bad), Some(good));
    assert_eq!(site.kept(&repair), Some(repair));
}

#[test]
fn a_log_object_that_was_truncated_during_a_stop_is_noticed() {
    let site = Site::new();
    site.base(&[]);
    let logs = [site.log(), site.log()];
    site.compare();
    site.restart();
    assert_eq!(site.compare().damage, None);
    site.restart();
    fs::write(&logs[0], "l").unwrap();
    assert!(site.compare().damage.is_some());
}

#[test]
fn a_long_older_log_is_compared_in_steps() {
    let site = Site::new();
    site.base(&[]);
    let logs: Vec<_> = (0..1000).map(|_| site.log()).collect();
    site.base(&[]);
    fs::remove_file(&logs[900]).unwrap();
    assert_eq!(site.compare().older_damage, None);
    let status = site.compare();
    assert!(status.older_damage.is_some() && status.damage.is_none());

    fs::write(&logs[900], "log").unwrap();
    site.compare();
    assert_eq!(site.compare().older_damage, None);
}

#[test]
fn the_size_of_a_block_of_0_3_0_follows_from_its_trailer() {
    let site = Site::new();
    let key = site.root.join("key");
    fs::write(&key, "ab".repeat(32)).unwrap();
    let block: Block = serde_json::from_str(r#"{"name": "", "pieces": []}"#).unwrap();
    for key in [Path::new(""), &key] {
        let archive = Archive::open(site.root.to_str().unwrap(), key).unwrap();
        let mut body = Vec::new();
        archive.envelope.seal("key", &mut body).unwrap();
        assert_eq!(archive.stored_bytes(&block), body.len() as u64);
    }
}

#[test]
fn a_member_is_restorable_only_as_far_as_its_log() {
    let site = Site::new();
    let (base, _) = site.base(&[]);
    let mut inventory = site.inventory.lock();
    inventory.uploaded_until_ms = base.time_ms - 1;
    assert_eq!(inventory.covered_until_ms(), base.time_ms);
    inventory.is_member = true;
    assert_eq!(inventory.covered_until_ms(), base.time_ms - 1);
}

#[test]
fn a_member_reports_no_time_until_its_log_has_one() {
    let site = Site::new();
    site.base(&[]);
    site.inventory.lock().is_member = true;
    site.inventory.lock().uploaded_until_ms = 0;
    let status = site.compare();
    assert!(status.verified_ms.is_some());
    assert_eq!(status.restorable_ms, None);
}
