//! Tests of store URLs, endpoints and proxies.

use std::path::Path;

use super::mock::{CLOSE, Mock};
use super::{assert_fails, open};
use crate::ErrorKind::{Refused, Unavailable};

#[test]
fn locations_are_parsed() {
    for (location, name, is_directory) in [
        ("s3://bucket/", "s3://bucket", false),
        ("S3://my.bucket/a b/ü@1/", "s3://my.bucket/a b/ü@1", false),
        ("file:///var/a%20b", "/var/a b", true),
        ("backups/12:00", "backups/12:00", true),
    ] {
        let store = open(location, &[("AWS_ENDPOINT_URL", "http://127.0.0.1:1")]).unwrap();
        assert_eq!(store.to_string(), name);
        assert_eq!(store.directory(), is_directory.then_some(Path::new(name)));
    }
}

#[test]
fn bad_locations_and_variables_name_the_fix() {
    for (location, part) in [
        ("", "empty"),
        ("gs://key:hidden@bucket", "scheme"),
        ("https://host/bucket?hidden", "AWS_ENDPOINT_URL"),
        ("s3:/bucket", "two slashes"),
        ("s3://key:hidden@bucket", "AWS_ACCESS_KEY_ID"),
        ("s3://key:hidden/hidden@bucket", "AWS_ACCESS_KEY_ID"),
        ("s3://bucket?secret=hidden", "query"),
        ("s3://host:9000/bucket", "AWS_ENDPOINT_URL"),
        ("s3://Bucket", "lowercase"),
        ("s3:///prefix", "bucket name"),
        ("s3://bucket/../other", "prefix"),
        ("file://user:hidden@host/path", "three slashes"),
    ] {
        assert_fails(open(location, &[]), Refused, part);
    }
    for (name, value) in [
        ("AWS_ENDPOINT_URL", "localhost:9000"),
        ("AWS_ENDPOINT_URL_S3", "http://key:hidden@localhost"),
        ("AWS_REGION", "a.b/"),
        ("AWS_CA_BUNDLE", "/dev/null"),
        ("HTTPS_PROXY", "ftp://user:hidden@localhost"),
    ] {
        assert_fails(open("s3://bucket", &[(name, value)]), Refused, name);
    }
}

#[test]
fn https_goes_through_the_proxy_unless_the_host_is_excepted() {
    let proxy = Mock::new();
    let direct = Mock::new();
    let keys = [
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "hidden"),
        ("HTTPS_PROXY", &proxy.url),
    ];
    let endpoint = direct.url.replace("http", "https");
    let store = |exceptions| {
        let more = [
            ("AWS_ENDPOINT_URL", endpoint.as_str()),
            ("NO_PROXY", exceptions),
        ];
        let store = open("s3://bucket", &[&keys[..], &more].concat()).unwrap();
        store.with_timeout(std::time::Duration::from_millis(500))
    };
    proxy.raw(&format!("HTTP/1.1 403 X\r\n\r\n{CLOSE}"));
    assert_fails(
        store("example.test").delete("x"),
        Unavailable,
        "HTTPS_PROXY",
    );
    assert!(proxy.requests()[0].starts_with("CONNECT 127.0.0.1:"));
    assert_fails(
        store("example.test, 127.0.0.0/8").delete("x"),
        Unavailable,
        &endpoint,
    );
    assert_eq!(proxy.requests(), [""; 0]);
}

#[test]
fn the_bucket_is_in_the_host_name_only_at_amazon_and_without_dots() {
    for (bucket, variable, url) in [
        (
            "abc",
            ("AWS_REGION", "eu-west-1"),
            "https://abc.s3.eu-west-1.amazonaws.com/",
        ),
        (
            "a.b",
            ("AWS_REGION", "cn-north-1"),
            "https://s3.cn-north-1.amazonaws.com.cn/a.b/",
        ),
        (
            "abc",
            ("AWS_ENDPOINT_URL_S3", "http://localhost:9000/s3"),
            "http://localhost:9000/s3/abc/",
        ),
    ] {
        let bucket = crate::Bucket::new(bucket, String::new(), super::environment(&[variable]));
        assert_eq!(bucket.unwrap().signer.base_url().as_str(), url);
    }
}
