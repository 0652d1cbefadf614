//! Tests of checksums, options, batch deletions and the store's messages.

use super::mock::{Mock, error};
use super::{assert_fails, open};
use crate::Backend;
use crate::ErrorKind::Refused;

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

#[test]
fn an_upload_has_a_signed_checksum_and_encryption_headers() {
    let mock = Mock::new();
    let store = mock.signed_store(&[
        ("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"),
        ("AWS_SSE_KMS_KEY_ID", "alias/a"),
    ]);
    mock.answer_with(200, "etag: 1\r\n", "");
    store.put("x", b"abc").unwrap();
    let request = &mock.requests()[0];
    for part in [
        "content-md5: kAFQmDzST7DWlj99KOF/cg==\r",
        "x-amz-server-side-encryption: aws:kms\r",
        "x-amz-server-side-encryption-aws-kms-key-id: alias/a\r",
        "SignedHeaders=content-md5%3Bhost%3Bx-amz-server-side-encryption%3Bx-amz-",
    ] {
        assert!(request.contains(part), "{request}");
    }
}

#[test]
fn options_are_checked_without_a_request() {
    let endpoint = ("AWS_ENDPOINT_URL", "http://localhost:1");
    let style = "AWS_S3_ADDRESSING_STYLE";
    let store = open("s3://bucket", &[endpoint, (style, "virtual")]).unwrap();
    let Backend::Bucket(bucket) = store.backend else {
        panic!("the store is a directory");
    };
    assert_eq!(
        bucket.signer.base_url().as_str(),
        "http://bucket.localhost:1/"
    );

    let address = ("AWS_ENDPOINT_URL", "http://127.0.0.1:1");
    assert_fails(
        open("s3://bucket", &[address, (style, "virtual")]),
        Refused,
        style,
    );
    for name in [
        style,
        "AWS_SERVER_SIDE_ENCRYPTION",
        "AWS_SSE_KMS_KEY_ID",
        "AWS_MAX_ATTEMPTS",
    ] {
        assert_fails(
            open("s3://bucket", &[endpoint, (name, "hidden")]),
            Refused,
            name,
        );
    }
}

#[test]
fn container_credentials_are_named_and_not_used() {
    let mock = Mock::new();
    let store = mock.store_with(&[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &mock.url)]);
    assert_fails(store.delete("x"), Refused, "container credentials");
    assert!(mock.requests().is_empty());
}

#[test]
fn deletions_are_batched_and_continue_after_a_refusal() {
    let mock = Mock::new();
    mock.answer(
        200,
        "<DeleteResult><Error><Key>a &amp;b/7</Key></Error></DeleteResult>",
    );
    mock.answer(403, &error("ObjectLocked"));
    mock.answer(200, "<?xml version=\"1.0\"?><DeleteResult xmlns=\"x\"/>");
    assert_fails(
        mock.store().delete_all(&numbers(1002)),
        Refused,
        "locks its objects",
    );
    let [first, single, second] = mock.requests().try_into().unwrap();
    assert!(first.starts_with("POST /bucket/?") && first.contains("content-md5: "));
    assert!(single.starts_with("DELETE /bucket/a%20%26b/7?"));
    assert_eq!(first.matches("<Key>a &amp;b/").count(), 1000);
    assert_eq!(second.matches("<Key>").count(), 2);
}

#[test]
fn a_store_without_batches_gets_single_deletions() {
    let mock = Mock::new();
    let store = mock.signed_store(&[("AWS_MAX_ATTEMPTS", "2")]);
    for refusal in [200, 400, 405, 501] {
        for status in [refusal, 403, 503, 204, 204] {
            mock.answer(status, "");
        }
        assert_fails(store.delete_all(&numbers(3)), Refused, "&b/0");
        assert_eq!(mock.requests().len(), 5);
    }
}

#[test]
fn an_error_has_the_message_without_secrets_and_fitting_advice() {
    let mock = Mock::new();
    let store = mock.store();
    let signature = format!("Bad hidden{}", "0a".repeat(32));
    for (code, message, part) in [
        (
            "InvalidObjectState",
            "Archived.",
            "(Archived): the object is in an archive",
        ),
        ("KMS.DisabledException", "Disabled", "KMS key is enabled"),
        ("AccessDenied", "Storage cap exceeded", "raise the quota"),
        ("SecondLevelDomainForbidden", "", "STYLE=virtual"),
        (
            "Other",
            "Bad\n'hidden-token' hidden-secret",
            "(Bad '***' ***)",
        ),
        (
            "Other",
            "Bad /x?X-Amz-Signature=1 hidden%2Dtoken",
            "(Bad *** ***)",
        ),
        ("Other", &signature, "(Bad ***)"),
    ] {
        let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
        mock.answer(403, &body);
        assert_fails(store.put("x", b"data"), Refused, part);
    }
}

#[test]
fn a_probe_requests_one_byte() {
    let mock = Mock::new();
    mock.answer_with(206, "", "a");
    mock.signed_store(&[]).probe("x").unwrap();
    assert!(mock.requests()[0].contains("range: bytes=0-0\r"));
}
