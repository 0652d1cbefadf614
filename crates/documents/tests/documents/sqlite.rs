//! The files of the SQLite sink.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use menzil_documents::Error;
use menzil_documents::sink::{Retention, Store};
use rusqlite::Connection;
use tempfile::TempDir;

use crate::stores::{append, name, stored};

#[test]
fn files_are_private_and_exist_only_with_collections() {
    let parent = TempDir::new().unwrap();
    let directory = parent.path().join("documents");
    let store = Store::sqlite(&directory);
    let sink = store.sink("/");
    sink.collections().unwrap();
    sink.sql("SELECT 1", &|_| true).unwrap();
    sink.drop_collection(&name("c")).unwrap();
    store.drop_vhost("/").unwrap();
    assert!(!directory.exists());

    append(&*sink, "c", &["1"]);
    let mode = |file| {
        fs::metadata(directory.join(file))
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    };
    let files = [
        "",
        "menzil.sqlite",
        "menzil.sqlite-wal",
        "menzil.sqlite-shm",
    ];
    assert_eq!(files.map(mode), [0o700, 0o600, 0o600, 0o600]);
    store.drop_vhost("/").unwrap();
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
}

#[test]
fn a_file_is_reopened_unless_its_version_is_newer() {
    let directory = TempDir::new().unwrap();
    let sink = || Store::sqlite(directory.path()).sink("/");
    append(&*sink(), "c", &["1", "2"]);
    assert_eq!(stored(&*sink(), "c").unwrap().len(), 2);
    assert_eq!(sink().open_collection(&name("c")).unwrap().last_id, 2);

    let db = Connection::open(directory.path().join("menzil.sqlite")).unwrap();
    db.execute_batch("PRAGMA user_version = 3").unwrap();
    for error in [
        sink().collections().err(),
        sink().open_collection(&name("c")).err(),
    ] {
        assert!(error.unwrap().to_string().contains("upgrade Menzil"));
    }
}

#[test]
fn names_that_differ_only_in_case_are_refused() {
    let directory = TempDir::new().unwrap();
    let sink = Store::sqlite(directory.path()).sink("/");
    append(&*sink, "pings", &["1"]);
    let error = sink.open_collection(&name("Pings"));
    assert!(matches!(error, Err(Error::Invalid(text)) if text.contains("ignores case")));
    sink.drop_collection(&name("Pings")).unwrap();
    assert_eq!(stored(&*sink, "pings").unwrap().len(), 1);
}

#[test]
fn deleted_documents_make_room_for_new_ones() {
    let directory = TempDir::new().unwrap();
    let sink = Store::sqlite(directory.path()).sink("/");
    let retention = Retention {
        documents_max: Some(100),
        ..Retention::default()
    };
    for _ in 0..100 {
        append(&*sink, "c", &vec![vec![b'x'; 1000]; 100]);
        sink.trim(&name("c"), retention).unwrap();
    }
    drop(sink);
    assert!(
        fs::metadata(directory.path().join("menzil.sqlite"))
            .unwrap()
            .len()
            < 500_000
    );
}
