//! Tests of format 2, on a store in a directory.

use std::fs;
use std::path::PathBuf;

use crate::archive::parts::{ConnectionSpeed, PartedUpload};
use crate::archive::{Archive, EXPANDED_BYTES_MAX};
use crate::block_uploads::BlockUploads;
use crate::error::Error;
use crate::names::{BaseName, LogName, LogPosition, new_writer_id, part_key};
use crate::packing::{self, Effort, Format, Layout};

const ID: &str = "00000000000000aa";
const OTHER_ID: &str = "00000000000000bb";

struct Site(PathBuf);

impl Site {
    fn new() -> Self {
        let root = std::env::temp_dir().join(format!("menzil-format-{}", new_writer_id()));
        fs::create_dir_all(root.join("store")).unwrap();
        fs::write(root.join("key"), "ab".repeat(32)).unwrap();
        Self(root)
    }

    fn open(&self, setting: u8, id: &str) -> Archive {
        let archive =
            Archive::open(self.0.join("store").to_str().unwrap(), &self.0.join("key")).unwrap();
        archive.choose_format(setting, id).unwrap();
        archive.with_patience(std::time::Duration::ZERO)
    }

    fn path(&self, key: &str) -> PathBuf {
        self.0.join("store").join(key)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn random(bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    getrandom::fill(&mut data).unwrap();
    data
}

fn log(number: u64) -> LogName {
    LogName {
        generation: 1,
        number,
        time_ms: 5,
        run: 9,
    }
}

fn get(archive: &Archive, key: &str) -> Result<Vec<u8>, Error> {
    let mut body = Vec::new();
    archive.get(key, &mut body).map(|()| body)
}

fn list(archive: &Archive, count_max: usize) -> Vec<(u64, u64)> {
    let mut logs = Vec::new();
    let mut visit = |log: LogName, bytes| {
        logs.push((log.number, bytes));
        logs.len() < count_max
    };
    archive
        .for_each_log(ID, LogPosition::default(), &mut visit)
        .unwrap();
    logs
}

#[test]
fn mixed_data_is_compressed_where_possible_and_read_back() {
    let sizes = [0, 1, 40, 65_535, 65_536, 200_000];
    for (noise, zeros) in sizes
        .iter()
        .flat_map(|noise| sizes.map(|zeros| (*noise, zeros)))
    {
        for repeats in [1, 2] {
            let original: Vec<_> = (0..repeats)
                .map(|_| [random(noise), vec![0; zeros]].concat())
                .collect();
            let original = original.concat();
            let mut body = original.clone();
            packing::pack("a", &mut body, Effort::Compress);
            assert!(body.len() < original.len() || body.starts_with(&original));
            assert!(body.len() < repeats * (noise + zeros.min(80_000)) + 100);
            assert!(matches!(
                Layout::take("a", &mut body),
                Some(Layout::Packed { .. })
            ));
            packing::unpack(&mut body, original.len()).unwrap();
            assert!(body == original, "{noise} {zeros}");
        }
    }
}

#[test]
fn a_malformed_body_never_exceeds_its_stated_size() {
    let mut packed = vec![7; 70_000];
    packing::pack("a", &mut packed, Effort::Compress);
    Layout::take("a", &mut packed).unwrap();
    for stated in [0, 100, 69_999, 70_001, 200_000] {
        assert_eq!(packing::unpack(&mut packed.clone(), stated), None);
    }
    for at in 0..packed.len() {
        let mut altered = packed.clone();
        altered[at] ^= 0x55;
        let _ = packing::unpack(&mut altered, 70_000);
        assert!(altered.len() <= 70_000);
    }
}

#[test]
fn an_object_that_expands_past_the_limit_is_neither_read_nor_written() {
    let site = Site::new();
    let archive = site.open(2, ID);
    let large = vec![0; EXPANDED_BYTES_MAX + 1];
    let mut body = large.clone();
    packing::pack("a", &mut body, Effort::Compress);
    archive.envelope.seal("a", &mut body).unwrap();
    archive.put_sealed("a", &body).unwrap();
    assert!(
        get(&archive, "a")
            .err()
            .unwrap()
            .to_string()
            .contains("16 MiB")
    );

    archive.put("b", &mut large.clone()).unwrap();
    assert!(get(&archive, "b").unwrap() == large);
}

#[test]
fn an_object_in_parts_appears_only_when_it_is_complete() {
    let site = Site::new();
    let archive = site.open(2, ID);
    let key = log(1).key(ID);
    let original = random(10_000);
    let mut sealed = original.clone();
    archive.seal(&key, &mut sealed, Effort::Compress).unwrap();
    archive.put_sealed(&log(0).key(ID), b"abc").unwrap();

    let obstacle = site.path(&part_key(&key, 1));
    fs::create_dir(&obstacle).unwrap();
    let mut upload = PartedUpload::new(&key, 3);
    let mut speed = ConnectionSpeed::default();
    assert!(upload.attempt(&archive, &sealed, &mut speed).is_err());
    assert_eq!(list(&archive, 9), [(0, 3)]);

    fs::remove_dir(&obstacle).unwrap();
    let total = upload.attempt(&archive, &sealed, &mut speed).unwrap();
    assert_eq!(list(&archive, 9), [(0, 3), (1, total)]);
    assert_eq!(list(&archive, 1), [(0, 3)]);
    assert_eq!(get(&archive, &key).unwrap(), original);

    fs::write(&obstacle, b"short").unwrap();
    assert!(matches!(get(&archive, &key), Err(Error::Damaged { .. })));
    fs::remove_file(&obstacle).unwrap();
    assert!(matches!(get(&archive, &key), Err(Error::Damaged { .. })));
}

#[test]
fn one_failed_block_fails_the_base() {
    let site = Site::new();
    let archive = site.open(2, ID);
    for failing in [0, 11] {
        fs::create_dir_all(site.path(&format!("{failing}/{failing}"))).unwrap();
        let mut uploads = BlockUploads::default();
        let started = (0..12).try_for_each(|index| {
            uploads
                .start(&archive, format!("{failing}/{index}"), &mut random(9))
                .map(drop)
        });
        assert!(started.and_then(|()| uploads.finish()).is_err());
    }
}

#[test]
fn only_the_setting_changes_the_format_of_a_store() {
    let site = Site::new();
    let formats = || [ID, OTHER_ID].map(|id| site.open(0, id).format());
    let write = |setting, key: String| {
        site.open(setting, ID)
            .put(&key, &mut b"{}".to_vec())
            .unwrap();
    };
    let base = BaseName {
        number: 1,
        generation: 1,
        first_log: 0,
        time_ms: 1,
        run: 9,
    };
    assert_eq!(formats(), [Format::Packed; 2]);
    write(1, base.key(ID));
    assert_eq!(formats(), [Format::Plain; 2]);
    write(2, log(0).key(ID));
    assert_eq!(formats(), [Format::Packed; 2]);
    write(1, log(0).key(OTHER_ID));
    assert_eq!(formats(), [Format::Packed, Format::Plain]);
    fs::write(site.0.join("key"), "cd".repeat(32)).unwrap();
    assert_eq!(formats(), [Format::Plain; 2]);
}
