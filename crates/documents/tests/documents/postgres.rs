//! The PostgreSQL sink's URLs and connections.

mod system;

use std::fmt::Debug;

use menzil_documents::Error;
use menzil_documents::sink::Store;

#[track_caller]
fn assert_fails<T: Debug>(result: Result<T, Error>, expected: &str) {
    let text = result.unwrap_err().to_string();
    assert!(
        text.contains(expected) && !text.contains("secret"),
        "{text}"
    );
}

#[test]
fn a_wrong_url_is_refused_without_its_password() {
    for (url, expected) in [
        ("mysql://u:secret@h/d", "postgres://"),
        ("postgres://u:p@secret@h/d", "%40"),
        ("postgres://u:p?secret@h/d", "%3F"),
        ("postgres://u:secret@h:port/d", "HOST:PORT"),
        ("postgres://h/d?password=p&secret=1", "parameters"),
        ("postgres:///d", "no host"),
        ("postgres://u:secret@h/d?sslmode=yes", "verify-full"),
        ("postgres://u:secret@h/d?sslmode=verify-ca", "sslrootcert"),
        (
            "postgres://u:secret@h/d?sslrootcert=/missing%20file",
            "/missing file",
        ),
    ] {
        assert_fails(Store::postgres(url).map(drop), expected);
    }
}
