//! Tests of the retry policy.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::mock::{CLOSE, Mock, error};
use super::{assert_fails, get};
use crate::ErrorKind::Unavailable;
use crate::{Backoff, Store};

const UNLIMITED: (&str, &str) = ("AWS_MAX_ATTEMPTS", "");

/// Returns what the observer is told of the first failure, at which the request is cancelled.
fn first_notice(store: Store) -> String {
    let notice = Arc::new(Mutex::new(String::new()));
    let written = Arc::clone(&notice);
    let retries = Arc::clone(store.retries());
    let store = store
        .with_observer(move |text| written.lock().push_str(text))
        .with_cancel(move || retries.error().is_some());
    assert_fails(store.delete("x"), Unavailable, "cannot delete");
    assert_eq!(store.retries().error(), None);
    notice.lock().clone()
}

fn seconds_in(notice: &str) -> u64 {
    notice.rsplit(' ').nth(1).unwrap().parse().unwrap()
}

#[test]
fn a_failure_after_the_status_200_is_retried() {
    let mock = Mock::new();
    let store = mock.signed_store(&[UNLIMITED]);
    mock.answer(200, &format!("<?xml version=\"1.0\"?>\n{}", error("Any")));
    mock.raw(&format!(
        "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nda{CLOSE}"
    ));
    mock.answer(200, "data");
    assert_eq!(get(&store, "x", 1000).unwrap(), b"data");

    mock.answer_with(200, "etag: 1\r\n", &error("InternalError"));
    mock.answer_with(200, "etag: 1\r\n", "");
    store.put("x", b"data").unwrap();

    let start = "<ListBucketResult><IsTruncated>false</IsTruncated>";
    mock.answer(200, start);
    mock.answer(200, &format!("{start}</ListBucketResult>"));
    store.list_directories().unwrap();
    assert_eq!(store.retries().count(), 4);
}

#[test]
fn only_an_endpoint_that_has_answered_is_retried_for_minutes() {
    let mock = Mock::new();
    (0..2).for_each(|_| mock.raw(CLOSE));
    let notice = first_notice(mock.signed_store(&[UNLIMITED]));
    assert!(notice.contains("AWS_ENDPOINT_URL") && seconds_in(&notice) <= 10);

    let store = mock.signed_store(&[UNLIMITED]);
    mock.answer(204, "");
    store.delete("x").unwrap();
    (0..2).for_each(|_| mock.raw(CLOSE));
    assert!(seconds_in(&first_notice(store)) > 60);
}

#[test]
fn a_request_is_not_repeated_before_retry_after() {
    let mock = Mock::new();
    let store = mock
        .signed_store(&[UNLIMITED])
        .with_patience(Duration::from_secs(20));
    for value in ["30", "Mon, 01 Jan 2001 00:00:30 GMT"] {
        let headers = format!("date: Mon, 01 Jan 2001 00:00:00 GMT\r\nretry-after: {value}\r\n");
        mock.answer_with(429, &headers, "");
        assert_eq!(store.delete("x").unwrap_err().retry_after.as_secs(), 30);
        assert_eq!(mock.requests().len(), 1);
    }
}

#[test]
fn pauses_grow_to_a_limit() {
    let mut backoff = Backoff::default();
    for ms_max in [100, 200, 400, 800, 1600, 2000, 2000] {
        assert!((ms_max / 2..=ms_max).contains(&backoff.next_pause(Duration::ZERO).as_millis()));
    }
    assert!((7..=8).contains(&backoff.next_pause(Duration::from_secs(7)).as_secs()));
    assert!((60..=61).contains(&backoff.next_pause(Duration::MAX).as_secs()));
}

#[test]
fn a_failure_of_sts_and_an_expired_session_are_retried() {
    let mock = Mock::new();
    let token = tempfile::NamedTempFile::new().unwrap();
    let store = mock.store_with(&[
        UNLIMITED,
        ("AWS_ROLE_ARN", "role"),
        (
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            token.path().to_str().unwrap(),
        ),
    ]);
    let session = "<AccessKeyId>a</AccessKeyId><SecretAccessKey>b</SecretAccessKey>\
                   <SessionToken>c</SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration>";
    mock.answer(400, &error("ThrottlingException"));
    mock.answer(200, session);
    mock.answer(400, &error("ExpiredToken"));
    mock.answer(200, session);
    mock.answer(204, "");
    store.delete("x").unwrap();
}
