//! Tests of the sources of credentials, and of their renewal.

use std::fs;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use super::mock::{Mock, error};
use super::{assert_fails, open};
use crate::ErrorKind::{Refused, Unavailable};
use crate::Store;

/// Makes a request, and returns its access key and its region.
fn signed_with(mock: &Mock, store: &Store) -> String {
    mock.answer(204, "");
    store.delete("x").unwrap();
    let request = mock.requests().pop().unwrap();
    let scope: Vec<_> = request
        .split_once("X-Amz-Credential=")
        .unwrap()
        .1
        .split("%2F")
        .collect();
    format!("{} {}", scope[0], scope[2])
}

fn issue(sts: &Mock, key: &str, lifetime_seconds: i64) {
    let expiration = Timestamp::now() + SignedDuration::from_secs(lifetime_seconds);
    let document = format!(
        "<Credentials><AccessKeyId>{key}</AccessKeyId><SecretAccessKey>hidden</SecretAccessKey>\
         <SessionToken>hidden</SessionToken><Expiration>{expiration}</Expiration></Credentials>"
    );
    sts.answer(200, &document);
}

#[test]
fn sources_are_used_in_order() {
    let mock = Mock::new();
    let home = tempfile::tempdir().unwrap();
    let path = |name| home.path().join(name).display().to_string();
    let home = path("");
    let token = path("token");
    let mut variables = vec![
        ("HOME", home.as_str()),
        ("AWS_ACCESS_KEY_ID", ""),
        ("AWS_REGION", ""),
    ];
    let store = mock.store_with(&variables);
    assert_fails(store.delete("x"), Refused, &path(".aws/credentials"));

    let profile =
        |name, key| format!("[{name}]\naws_access_key_id={key}\naws_secret_access_key=hidden\n");
    fs::create_dir(path(".aws")).unwrap();
    fs::write(
        path(".aws/config"),
        profile("default", "config") + "[profile p]\nregion=r1",
    )
    .unwrap();
    assert_eq!(signed_with(&mock, &store), "config us-east-1");
    fs::write(
        path(".aws/credentials"),
        profile("default", "file") + &profile("p", "named"),
    )
    .unwrap();
    assert_eq!(signed_with(&mock, &store), "file us-east-1");

    variables.push(("AWS_PROFILE", "p"));
    assert_eq!(signed_with(&mock, &mock.store_with(&variables)), "named r1");

    fs::write(&token, "hidden").unwrap();
    variables.extend([
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token.as_str()),
        ("AWS_DEFAULT_REGION", "r2"),
    ]);
    assert_fails(
        mock.store_with(&variables).delete("x"),
        Refused,
        "without AWS_ROLE_ARN",
    );
    variables.push(("AWS_ROLE_ARN", "role"));
    issue(&mock, "web", 3600);
    assert_eq!(signed_with(&mock, &mock.store_with(&variables)), "web r2");

    variables.extend([("AWS_SECRET_ACCESS_KEY", "hidden"), ("AWS_REGION", "r3")]);
    assert_fails(
        mock.store_with(&variables).delete("x"),
        Refused,
        "without AWS_ACCESS_KEY_ID",
    );
    variables.push(("AWS_ACCESS_KEY_ID", "variable"));
    assert_eq!(
        signed_with(&mock, &mock.store_with(&variables)),
        "variable r3"
    );
}

#[test]
fn shared_files_are_read_as_editors_save_them() {
    let mock = Mock::new();
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = format!(
        "\u{feff}[ default ] ; a comment\r\n# region = wrong\r\n\r\n  Region\t=\u{a0}r1  # a comment\r\n\
         aws_access_key_id = \"key\"\r\naws_secret_access_key = hidden\r\naws_session_token =\r\n\
         endpoint_url = {}\r\ns3 =\r\n  region = wrong\r\n[other]\r\nregion = wrong",
        mock.url
    );
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [
        text.replace("\r\n", "\r").into_bytes(),
        text.into_bytes(),
        utf16,
    ] {
        fs::write(&file, bytes).unwrap();
        // The proxy keeps the request on loopback even if the endpoint is misread.
        let variables = [
            ("AWS_CONFIG_FILE", file.path().to_str().unwrap()),
            ("HTTPS_PROXY", &mock.url),
        ];
        assert_eq!(
            signed_with(&mock, &open("s3://bucket", &variables).unwrap()),
            "key r1"
        );
    }
}

#[test]
fn a_web_identity_is_cached_and_renewed() {
    let mock = Mock::new();
    let sts = Mock::new();
    let token = tempfile::NamedTempFile::new().unwrap();
    let store = mock.store_with(&[
        (
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            token.path().to_str().unwrap(),
        ),
        ("AWS_ROLE_ARN", "arn:role"),
        ("AWS_ENDPOINT_URL_STS", &sts.url),
    ]);
    fs::write(&token, "hidden-1\n").unwrap();
    sts.answer(400, &error("InvalidIdentityToken"));
    assert_fails(store.delete("x"), Refused, "InvalidIdentityToken");
    sts.answer(503, "");
    assert_fails(store.delete("x"), Unavailable, &sts.url);
    issue(&sts, "first", 0);
    assert_eq!(signed_with(&mock, &store), "first us-east-1");

    fs::write(&token, "hidden-2").unwrap();
    issue(&sts, "second", 3600);
    assert_eq!(signed_with(&mock, &store), "second us-east-1");
    assert_eq!(signed_with(&mock, &store), "second us-east-1");
    let requests = sts.requests();
    assert_eq!(requests.len(), 4);
    assert!(requests[2].starts_with("POST / HTTP") && requests[2].ends_with("Token=hidden-1"));
    assert!(
        requests[3]
            .ends_with("RoleArn=arn%3Arole&RoleSessionName=menzil&WebIdentityToken=hidden-2")
    );

    mock.answer(400, &error("ExpiredToken"));
    assert_fails(store.delete("x"), Unavailable, "AWS_ROLE_ARN");
    issue(&sts, "third", 3600);
    assert_eq!(signed_with(&mock, &store), "third us-east-1");
}

#[test]
fn valid_credentials_are_kept_while_their_renewal_fails() {
    let sts = Mock::new();
    let token = tempfile::NamedTempFile::new().unwrap();
    let variables = [
        (
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            token.path().to_str().unwrap(),
        ),
        ("AWS_ROLE_ARN", "role"),
        ("AWS_ENDPOINT_URL", &sts.url),
    ];
    let environment = super::environment(&variables);
    let config = environment.config().unwrap();
    let provider =
        crate::credentials::CredentialsProvider::new(environment, &config, "r1").unwrap();
    let start = Timestamp::now();
    let key_after = |minutes| {
        let found = provider.resolve(
            start + SignedDuration::from_mins(minutes),
            Duration::from_mins(1),
        );
        found.map(|found| found.credentials.key().to_owned())
    };
    issue(&sts, "first", 3600);
    assert_eq!(
        [0, 29].map(|minutes| key_after(minutes).unwrap()),
        ["first"; 2]
    );
    sts.answer(503, "");
    assert_eq!(
        [45, 45].map(|minutes| key_after(minutes).unwrap()),
        ["first"; 2]
    );
    assert_eq!(sts.requests().len(), 2);
    issue(&sts, "second", 7200);
    assert_eq!(key_after(46).unwrap(), "second");
    sts.answer(503, "");
    assert_fails(key_after(180), Unavailable, "503");
}
