//! Tests of the S3 operations against a mock server.

use std::fmt::Write as _;
use std::time::Duration;

use super::mock::{CLOSE, Mock, error};
use super::{assert_fails, get, keys};
use crate::ErrorKind::{NotFound, Refused, TooLarge, Unavailable};

fn page(keys: &[&str], token: Option<&str>) -> String {
    let mut page = format!(
        "<ListBucketResult xmlns=\"x\"><IsTruncated>{}</IsTruncated>",
        token.is_some()
    );
    for key in keys {
        let key = format!("a &amp;b/{key}");
        if key.ends_with('/') {
            write!(
                page,
                "<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>"
            )
            .unwrap();
        } else {
            write!(page, "<Contents><Key>{key}</Key><Size>7</Size></Contents>").unwrap();
        }
    }
    if let Some(token) = token {
        write!(
            page,
            "<NextContinuationToken>{token}</NextContinuationToken>"
        )
        .unwrap();
    }
    page + "</ListBucketResult>\n"
}

#[test]
fn requests_are_signed_and_share_a_connection() {
    let mock = Mock::new();
    let store = mock.store();
    mock.answer_with(200, "etag: 1\r\n", "");
    store.put("x/1", b"data").unwrap();
    mock.answer(200, "data");
    assert_eq!(get(&store, "x/1", 4).unwrap(), b"data");
    mock.answer(204, "");
    store.delete("x/1").unwrap();
    mock.answer(404, &error("NoSuchKey"));
    store.delete("x/1").unwrap();
    mock.answer(404, &error("NoSuchKey"));
    assert_fails(get(&store, "x/1", 4), NotFound, "s3://bucket/a &b/x/1");
    let put = &mock.requests()[0];
    assert!(put.starts_with("PUT /bucket/a%20%26b/x/1?") && put.contains("X-Amz-Signature="));
    assert!(put.contains("content-length: 4\r\n") && put.ends_with("\r\n\r\ndata"));
    assert_eq!(mock.state.lock().connections, 1);
}

#[test]
fn a_listing_continues_across_pages_and_failures() {
    let mock = Mock::new();
    let store = mock.signed_store(&[("AWS_MAX_ATTEMPTS", "2")]);
    mock.answer(
        200,
        &page(&["x/10", "x/11", "x/2", "x/Notes.txt"], Some("t&#43;1")),
    );
    mock.answer(200, &page(&[], Some("t2")));
    mock.answer(503, "");
    mock.answer(200, &page(&["x/3"], None));
    assert_eq!(keys(&store, "x/", "x/11").unwrap(), ["x/2 7", "x/3 7"]);
    let requests = mock.requests();
    assert!(requests[0].contains("prefix=a%20%26b%2Fx%2F&start-after=a%20%26b%2Fx%2F1&"));
    assert!(requests[1].contains("continuation-token=t%2B1&"));
    assert!(requests[3].contains("continuation-token=t2&"));

    mock.answer(200, &page(&["x/1", "x/2"], Some("t")));
    store.list("x/", "", &mut |_, _| false).unwrap();
    assert_eq!(mock.requests().len(), 1);

    mock.answer(200, &page(&["x/", "file"], Some("t")));
    mock.answer(200, &page(&["y/"], None));
    assert_eq!(store.list_directories().unwrap(), ["x", "y"]);

    mock.answer(200, &page(&[], Some("same")));
    mock.answer(200, &page(&[], Some("same")));
    assert_fails(
        store.list_directories(),
        Refused,
        "not an answer of the S3 API",
    );
}

#[test]
fn other_answers_never_mean_empty_missing_or_stored() {
    let mock = Mock::new();
    let store = mock.store();
    let html = "content-type: text/html; charset=utf-8\r\netag: 1\r\n";
    for (status, headers, body, part) in [
        (200, html, "<html>hidden</html>", "AWS_ENDPOINT_URL"),
        (404, "", "Not Found", "AWS_ENDPOINT_URL"),
        (404, "", &error("NoSuchBucket"), "bucket does not exist"),
        (
            307,
            "location: /hidden\r\n",
            "",
            "redirects are not followed",
        ),
    ] {
        (0..5).for_each(|_| mock.answer_with(status, headers, body));
        assert_fails(store.put("x", b"data"), Refused, part);
        assert_fails(get(&store, "x", 100), Refused, part);
        assert_fails(store.delete("x"), Refused, part);
        assert_fails(keys(&store, "", ""), Refused, part);
        assert_fails(store.list_directories(), Refused, part);
    }
    mock.answer(200, "");
    assert_fails(store.put("x", b"data"), Refused, "200");
    for body in ["", &page(&[], None).replace("false", "true")] {
        mock.answer(200, body);
        assert_fails(store.list_directories(), Refused, "200");
    }
}

#[test]
fn errors_name_the_fix_and_no_secret() {
    let mock = Mock::new();
    let store = mock.store();
    for (status, headers, code, kind, part) in [
        (
            403,
            "",
            "SignatureDoesNotMatch",
            Refused,
            "AWS_SECRET_ACCESS_KEY",
        ),
        (403, "", "AccessDenied", Refused, "s3:PutObject"),
        (
            403,
            "date: Mon, 01 Jan 2001 00:00:00 GMT\r\n",
            "AccessDenied",
            Refused,
            "clock",
        ),
        (400, "", "ExpiredToken", Refused, "has expired"),
        (
            301,
            "x-amz-bucket-region: eu-west-1\r\n",
            "PermanentRedirect",
            Refused,
            "AWS_REGION=eu-west-1",
        ),
        (507, "", "XMinioStorageFull", Refused, "full"),
        (400, "", "\u{1b}[2J token=hidden", Refused, "answered 400:"),
        (400, "", "RequestTimeout", Unavailable, "RequestTimeout"),
        (429, "", "", Unavailable, "429"),
        (503, "", "SlowDown", Unavailable, mock.url.as_str()),
    ] {
        mock.answer_with(status, headers, &error(code));
        assert_fails(store.put("x", b"data"), kind, part);
    }
    mock.raw("hidden\r\n\r\n");
    assert_fails(store.put("x", b"data"), Unavailable, "not valid HTTP");
}

#[test]
fn a_body_must_be_complete_and_within_the_limit() {
    let mock = Mock::new();
    let store = mock.store();
    let chunked = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\ndata\r\n";
    for start in ["HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\ndata", chunked] {
        mock.raw(&format!("{start}{CLOSE}"));
        assert_fails(get(&store, "x", 100), Unavailable, "closed");
    }
    mock.answer(200, "data");
    assert_fails(get(&store, "x", 3), TooLarge, "3 bytes");
    mock.raw(&format!("{chunked}0\r\n\r\n"));
    assert_fails(get(&store, "x", 3), TooLarge, "3 bytes");
}

#[test]
fn only_unavailability_is_retried() {
    let mock = Mock::new();
    let store = mock.signed_store(&[("AWS_MAX_ATTEMPTS", "2")]);
    for status in [500, 502, 403] {
        mock.answer(status, "");
    }
    assert_fails(store.delete("x"), Unavailable, "502");
    assert_fails(store.delete("x"), Refused, "403");
    assert_eq!(mock.requests().len(), 3);
}

#[test]
fn a_stale_connection_is_replaced() {
    let mock = Mock::new();
    let store = mock.store();
    mock.answer(200, "1");
    mock.raw(CLOSE);
    mock.answer(200, "2");
    assert_eq!(get(&store, "x", 1).unwrap(), b"1");
    assert_eq!(get(&store, "x", 1).unwrap(), b"2");
}

#[test]
fn an_upload_that_is_refused_unread_reports_the_reason() {
    let mock = Mock::new();
    mock.state.lock().ignores_bodies = true;
    let body = error("AccessDenied");
    let answer = format!(
        "HTTP/1.1 403 X\r\ncontent-length: {}\r\n\r\n{body}{CLOSE}",
        body.len()
    );
    mock.raw(&answer);
    mock.raw(&answer);
    assert_fails(
        mock.store().put("x", &vec![0; 16 << 20]),
        Refused,
        "AccessDenied",
    );
}

#[test]
fn a_silent_store_times_out() {
    let mock = Mock::new();
    mock.raw("");
    let store = mock.store().with_timeout(Duration::from_millis(50));
    assert_fails(store.list_directories(), Unavailable, "timed out");
}
