//! Tests of a store in a directory.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::time::SystemTime;

use super::{assert_fails, get, keys, open};
use crate::ErrorKind::{NotFound, Refused, TooLarge};
use crate::Store;

fn store(root: &Path) -> Store {
    open(root.to_str().unwrap(), &[]).unwrap()
}

#[test]
fn objects_are_private_files_and_leave_no_empty_directory() {
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    store.put("a/b/1", b"first").unwrap();
    store.put("a/b/1", b"data").unwrap();
    assert_eq!(get(&store, "a/b/1", 4).unwrap(), b"data");
    assert_fails(get(&store, "a/b/1", 3), TooLarge, "a/b/1");
    assert_fails(get(&store, "a/b/2", 4), NotFound, "a/b/2");
    assert_fails(store.put("a/b", b"data"), Refused, "in the way");
    assert_fails(store.put("../a", b"data"), Refused, "not a valid key");
    let mode = |key| {
        fs::metadata(root.path().join(key))
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!(["a", "a/b", "a/b/1"].map(mode), [0o700, 0o700, 0o600]);
    store.delete("a/b/1").unwrap();
    store.delete("a/b/1").unwrap();
    assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
}

#[test]
fn a_missing_root_is_refused_and_never_created() {
    let parent = tempfile::tempdir().unwrap();
    let store = store(&parent.path().join("root"));
    assert_fails(store.put("a/1", b""), Refused, "does not exist");
    assert_fails(get(&store, "a/1", 1), Refused, "does not exist");
    assert_fails(store.delete("a/1"), Refused, "does not exist");
    assert_fails(keys(&store, "a/", ""), Refused, "does not exist");
    assert_fails(store.list_directories(), Refused, "does not exist");
    assert_eq!(fs::read_dir(&parent).unwrap().count(), 0);
}

#[test]
fn keys_are_listed_in_byte_order_from_any_start() {
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let all = [
        "a-1", "a/1-1", "a/1/1", "a/1/2", "a/10", "a/2/1", "a0", "b/1",
    ];
    for key in all {
        store.put(key, b"data").unwrap();
    }
    fs::write(root.path().join("a/Notes.txt"), "").unwrap();
    for prefix in ["", "a/", "a/1/", "c/"] {
        for after in all
            .into_iter()
            .chain(["", "a", "a/", "a/1", "a/1/", "a/1/15", "z"])
        {
            let expected: Vec<_> = all
                .iter()
                .filter(|key| key.starts_with(prefix) && **key > after)
                .map(|key| format!("{key} 4"))
                .collect();
            assert_eq!(
                keys(&store, prefix, after).unwrap(),
                expected,
                "{prefix} after {after}"
            );
        }
    }
    let mut calls = 0;
    store
        .list("", "", &mut |_, _| {
            calls += 1;
            calls < 3
        })
        .unwrap();
    assert_eq!(calls, 3);
    assert_eq!(store.list_directories().unwrap(), ["a", "b"]);
}

#[test]
fn only_stale_temporary_files_are_removed() {
    let root = tempfile::tempdir().unwrap();
    let files = [".menzil-upload-old", "Notes.txt", ".menzil-upload-new"]
        .map(|name| root.path().join(name));
    for file in &files[..2] {
        File::create(file)
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH)
            .unwrap();
    }
    File::create(&files[2]).unwrap();
    let store = store(root.path());
    store.put("a", b"").unwrap();
    assert_eq!(files.map(|file| file.exists()), [false, true, true]);
    assert_eq!(keys(&store, "", "").unwrap(), ["a 0"]);
}

#[test]
fn delete_does_not_follow_symbolic_links() {
    let root = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    let file = outside.path().join("1");
    fs::write(&file, "").unwrap();
    symlink(&outside, root.path().join("a")).unwrap();
    symlink(&file, root.path().join("b")).unwrap();
    assert_fails(store(root.path()).delete("a/1"), Refused, "symbolic link");
    store(root.path()).delete("b").unwrap();
    assert!(file.exists());
}

#[test]
fn a_put_survives_the_removal_of_its_directory_by_a_delete() {
    let root = tempfile::tempdir().unwrap();
    let store = &store(root.path());
    std::thread::scope(|scope| {
        for key in ["a/b/1", "a/b/2", "a/c/3"] {
            scope.spawn(move || {
                for _ in 0..20 {
                    store
                        .put(key, b"")
                        .and_then(|()| store.delete(key))
                        .unwrap();
                }
            });
        }
    });
    assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
}
