//! Writes, reads, deletes and lists the objects in a bucket of an S3-compatible store.
//!
//! A misconfigured endpoint can be an ordinary web server that answers every request with status
//! 200. That must not look like an empty bucket or a completed upload, so each operation also
//! checks that the response has the form that S3 uses.

use std::time::{Duration, UNIX_EPOCH};

use base64ct::{Base64, Encoding as _};
use jiff::Timestamp;
use md5::{Digest as _, Md5};
use rusty_s3::{S3Action as _, UrlStyle};
use ureq::http::Method;

use crate::credentials::{CredentialsProvider, ResolvedCredentials};
use crate::environment::{Environment, regional_endpoint};
use crate::http::{Client, Content, TextResponse};
use crate::{Error, ErrorKind, Metadata, options, xml};

const SIGNATURE_LIFETIME: Duration = Duration::from_mins(15);
/// A larger difference from the store's clock is reported as the cause of a refusal.
const CLOCK_SKEW_SECONDS_MAX: i64 = 300;
const CHECK_KMS: &str = "check AWS_SERVER_SIDE_ENCRYPTION and AWS_SSE_KMS_KEY_ID, and that the \
                         KMS key is enabled and allows kms:GenerateDataKey and kms:Decrypt";
const FULL: &str = "the store is full or over its quota; free some space, or raise the quota";

pub(crate) struct Bucket {
    pub(crate) signer: rusty_s3::Bucket,
    /// The prefix from `s3://BUCKET/PREFIX`. Callers use keys that are relative to it.
    prefix: String,
    client: Client,
    encryption_headers: Vec<(&'static str, String)>,
    /// The source of the credentials with which requests are signed.
    provider: CredentialsProvider,
}

/// One page of a listing.
pub(crate) struct Page {
    /// Keys below the store's prefix, and their metadata.
    pub(crate) entries: Vec<(String, Metadata)>,
    directories: Vec<String>,
    /// The continuation token, unless this is the last page.
    pub(crate) continuation_token: Option<String>,
}

impl Bucket {
    pub(crate) fn new(name: &str, prefix: String, environment: Environment) -> Result<Self, Error> {
        let config = environment.config()?;
        let region = environment.region(&config)?;
        let (endpoint, style) = match environment.endpoint("AWS_ENDPOINT_URL_S3", &config)? {
            Some(endpoint) => (endpoint, UrlStyle::Path),
            // A name with these characters cannot be part of the host name, because Amazon's
            // wildcard certificate would not cover it.
            None if name.contains(['.', '_']) => {
                (regional_endpoint("s3", &region)?, UrlStyle::Path)
            }
            None => (regional_endpoint("s3", &region)?, UrlStyle::VirtualHost),
        };

        let style = options::addressing_style(&environment)?.unwrap_or(style);
        let signer = rusty_s3::Bucket::new(endpoint, style, name.to_owned(), region.clone())
            .map_err(|_| {
                Error::refused(
                    "the bucket and the endpoint do not form a host name; check the URL, or set \
                     AWS_S3_ADDRESSING_STYLE=path",
                )
            })?;
        // Error messages name the variable that sets the endpoint.
        let variable = environment
            .first_defined(&["AWS_ENDPOINT_URL_S3"])
            .map_or("AWS_ENDPOINT_URL", |(name, _)| name);
        Ok(Self {
            client: Client::new(signer.base_url(), variable, &environment)?,
            encryption_headers: options::encryption_headers(&environment)?,
            provider: CredentialsProvider::new(environment, &config, &region)?,
            signer,
            prefix,
        })
    }

    pub(crate) fn put(&self, key: &str, bytes: &[u8], timeout: Duration) -> Result<(), Error> {
        let resolved = self.provider.resolve(Timestamp::now(), timeout)?;
        let key = self.full_key(key);
        let checksum = content_md5(bytes);
        let mut headers = vec![("content-md5", checksum.as_str())];
        headers.extend(
            self.encryption_headers
                .iter()
                .map(|(name, value)| (*name, value.as_str())),
        );
        let mut action = self.signer.put_object(Some(&resolved.credentials), &key);
        for &(name, value) in &headers {
            action.headers_mut().insert(name, value);
        }
        let url = action.sign(SIGNATURE_LIFETIME);
        let content = Some(Content {
            media_type: "application/octet-stream",
            headers: &headers,
            bytes,
        });
        let response = self.client.send(&Method::PUT, &url, content, timeout)?;
        let response = self.client.read_text(response)?;

        let is_s3_response = response.header("etag").is_some() && response.text.trim().is_empty();
        if response.status() == 200 && is_s3_response {
            return Ok(());
        }
        Err(self.response_error(&response, &resolved, "s3:PutObject"))
    }

    pub(crate) fn get(
        &self,
        key: &str,
        bytes_max: u64,
        into: &mut Vec<u8>,
        timeout: Duration,
    ) -> Result<(), Error> {
        let resolved = self.provider.resolve(Timestamp::now(), timeout)?;
        let key = self.full_key(key);
        let url = self
            .signer
            .get_object(Some(&resolved.credentials), &key)
            .sign(SIGNATURE_LIFETIME);
        let response = self.client.send(&Method::GET, &url, None, timeout)?;
        // An HTML page comes from the store's web console or from a proxy, and is not a stored
        // object.
        if response.status() == 200 && response.body().mime_type() != Some("text/html") {
            return match self.client.read_object(response, bytes_max, into)? {
                None => Ok(()),
                Some(response) => Err(self.response_error(&response, &resolved, "s3:GetObject")),
            };
        }

        let response = self.client.read_text(response)?;
        if is_missing(&response) {
            return Err(Error::new(
                ErrorKind::NotFound,
                "the object does not exist (NoSuchKey)",
            ));
        }
        // Without `s3:ListBucket`, S3 answers 403 for a missing key, so the error names both
        // permissions.
        Err(self.response_error(&response, &resolved, "s3:GetObject and s3:ListBucket"))
    }

    pub(crate) fn probe(&self, key: &str, timeout: Duration) -> Result<(), Error> {
        let resolved = self.provider.resolve(Timestamp::now(), timeout)?;
        let key = self.full_key(key);
        let url = self
            .signer
            .get_object(Some(&resolved.credentials), &key)
            .sign(SIGNATURE_LIFETIME);
        let response =
            self.client
                .send_with_range(&Method::GET, &url, None, Some("bytes=0-0"), timeout)?;
        // A store that ignores the range sends the whole object, which is left unread.
        if response.status() == 200 {
            return Ok(());
        }
        let response = self.client.read_text(response)?;
        if response.status() == 206 {
            return Ok(());
        }
        Err(self.response_error(&response, &resolved, "s3:GetObject"))
    }

    pub(crate) fn delete(&self, key: &str, timeout: Duration) -> Result<(), Error> {
        let resolved = self.provider.resolve(Timestamp::now(), timeout)?;
        let key = self.full_key(key);
        let url = self
            .signer
            .delete_object(Some(&resolved.credentials), &key)
            .sign(SIGNATURE_LIFETIME);
        let response = self.client.send(&Method::DELETE, &url, None, timeout)?;
        let response = self.client.read_text(response)?;

        let is_deleted = matches!(response.status(), 200 | 204) && response.text.trim().is_empty();
        if is_deleted || is_missing(&response) {
            return Ok(());
        }
        Err(self.response_error(&response, &resolved, "s3:DeleteObject"))
    }

    /// Deletes several objects with one request, and returns the keys that were not deleted.
    pub(crate) fn delete_batch(
        &self,
        keys: &[String],
        timeout: Duration,
    ) -> Result<Vec<String>, Error> {
        let mut document = "<Delete><Quiet>true</Quiet>".to_owned();
        for key in keys {
            document.extend([
                "<Object><Key>",
                &xml::escape(&self.full_key(key)),
                "</Key></Object>",
            ]);
        }
        document.push_str("</Delete>");
        let checksum = content_md5(document.as_bytes());
        let headers = [("content-md5", checksum.as_str())];

        let resolved = self.provider.resolve(Timestamp::now(), timeout)?;
        let url = rusty_s3::signing::sign(
            &Timestamp::now(),
            rusty_s3::Method::Post,
            self.signer.base_url().clone(),
            resolved.credentials.key(),
            resolved.credentials.secret(),
            resolved.credentials.token(),
            self.signer.region(),
            SIGNATURE_LIFETIME.as_secs(),
            std::iter::once(("delete", "")),
            headers.into_iter(),
        );
        let content = Some(Content {
            media_type: "application/xml",
            headers: &headers,
            bytes: document.as_bytes(),
        });
        let response = self.client.send(&Method::POST, &url, content, timeout)?;
        let response = self.client.read_text(response)?;
        match self.parse_undeleted(&response.text, keys) {
            Some(undeleted) if response.status() == 200 => Ok(undeleted),
            Some(_) | None => Err(self.response_error(&response, &resolved, "s3:DeleteObject")),
        }
    }

    /// Returns `None` if the document is incomplete, or names a key that is not among `keys`.
    fn parse_undeleted(&self, document: &str, keys: &[String]) -> Option<Vec<String>> {
        if xml::root(document) != "DeleteResult" || !xml::is_complete(document) {
            return None;
        }
        xml::elements(document, "Error")
            .into_iter()
            .map(|error| {
                self.relative_key(error, "Key")
                    .filter(|key| keys.contains(key))
            })
            .collect()
    }

    /// Lists one page of the objects below `prefix` whose keys sort after `after`.
    pub(crate) fn list_objects(
        &self,
        prefix: &str,
        after: &str,
        token: Option<&str>,
        timeout: Duration,
    ) -> Result<Page, Error> {
        // SeaweedFS skips a directory whose name equals `start-after`. Removing the last character
        // starts the listing earlier, and the extra keys are filtered out below.
        let mut start_after = self.full_key(after);
        if !after.ends_with('/') {
            start_after.pop();
        }
        // Some stores refuse a `start-after` that is outside the prefix.
        let is_inside_prefix = after > prefix && after.starts_with(prefix);
        let is_first_page = token.is_none();
        let extra_parameter =
            (is_inside_prefix && is_first_page).then_some(("start-after", start_after.as_str()));

        let mut page = self.request_page(prefix, extra_parameter, token, timeout)?;
        page.entries
            .retain(|(key, _)| key.starts_with(prefix) && key.as_str() > after);
        Ok(page)
    }

    /// Lists the names of the directories directly below the store's prefix.
    pub(crate) fn list_directories(&self, timeout: Duration) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        let mut token = None;
        loop {
            let page =
                self.request_page("", Some(("delimiter", "/")), token.as_deref(), timeout)?;
            names.extend(page.directories);
            token = page.continuation_token;
            if token.is_none() {
                return Ok(names);
            }
        }
    }

    /// Requests one page of a listing. `token` is the continuation token of the previous page.
    fn request_page(
        &self,
        prefix: &str,
        extra_parameter: Option<(&str, &str)>,
        token: Option<&str>,
        timeout: Duration,
    ) -> Result<Page, Error> {
        let resolved = self.provider.resolve(Timestamp::now(), timeout)?;
        let prefix = self.full_key(prefix);
        // ListObjectsV2 is a GET of the bucket itself, so it is signed as a GET of the empty key.
        // The listing action of `rusty_s3` would add an XML parser to the dependencies.
        let mut action = self.signer.get_object(Some(&resolved.credentials), "");
        let query = action.query_mut();
        query.insert("list-type", "2");
        query.insert("prefix", prefix.as_str());
        if let Some((name, value)) = extra_parameter {
            query.insert(name, value);
        }
        if let Some(token) = token {
            query.insert("continuation-token", token);
        }

        let url = action.sign(SIGNATURE_LIFETIME);
        let response = self.client.send(&Method::GET, &url, None, timeout)?;
        let response = self.client.read_text(response)?;
        if let Some(page) = self.parse_page(&response.text)
            && response.status() == 200
        {
            // A page that repeats its continuation token would make the listing endless.
            let repeats_token = token.is_some() && page.continuation_token.as_deref() == token;
            if !repeats_token {
                return Ok(page);
            }
        }
        Err(self.response_error(&response, &resolved, "s3:ListBucket"))
    }

    /// Parses a listing. Returns `None` if the document is malformed or incomplete.
    fn parse_page(&self, document: &str) -> Option<Page> {
        let document = document.trim_end().strip_suffix("</ListBucketResult>")?;
        let continuation_token = match xml::text(document, "IsTruncated")?.as_str() {
            "false" => None,
            _ => Some(xml::text(document, "NextContinuationToken")?),
        };
        let mut entries = Vec::new();
        for element in xml::elements(document, "Contents") {
            let key = self.relative_key(element, "Key")?;
            let bytes = xml::text(element, "Size")?.parse().ok()?;
            let modified = xml::text(element, "LastModified")
                .and_then(|text| text.parse::<Timestamp>().ok())
                .and_then(|time| UNIX_EPOCH.checked_add(time.as_duration().try_into().ok()?));
            entries.push((key, Metadata { bytes, modified }));
        }

        let mut directories = Vec::new();
        for element in xml::elements(document, "CommonPrefixes") {
            let prefix = self.relative_key(element, "Prefix")?;
            directories.push(prefix.trim_end_matches('/').to_owned());
        }

        Some(Page {
            entries,
            directories,
            continuation_token,
        })
    }

    /// Returns the key in the child element `name`, without the store's prefix.
    fn relative_key(&self, element: &str, name: &str) -> Option<String> {
        let key = xml::text(element, name)?;
        key.strip_prefix(&self.prefix).map(str::to_owned)
    }

    fn full_key(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    /// Builds the error for an unexpected response, with advice on its likely cause. `permission`
    /// is the IAM action that the request needs.
    fn response_error(
        &self,
        response: &TextResponse<'_>,
        resolved: &ResolvedCredentials,
        permission: &str,
    ) -> Error {
        let credentials = &resolved.credentials;
        let secrets = [
            credentials.token().unwrap_or_default(),
            credentials.secret(),
            credentials.key(),
        ];
        let advice = self.advice(response, &resolved.source, permission);
        let mut error = response.to_error(&advice, &secrets);
        error.is_object_unreadable = response.error_code() == "InvalidObjectState";
        error.is_kms_failure = advice == CHECK_KMS;
        error.is_download_denied = permission.starts_with("s3:GetObject")
            && response.error_code() == "AccessDenied"
            && advice_on_feature("", &response.message()).is_none();
        if is_expiry(&response.error_code()) && self.provider.discard_expired() {
            error.kind = ErrorKind::Unavailable;
        }
        error
    }

    /// Says how to correct a refusal. `source` is the origin of the credentials.
    fn advice(&self, response: &TextResponse<'_>, source: &str, permission: &str) -> String {
        let bucket = self.signer.name();
        let code = response.error_code();
        let other_region = response
            .region()
            .filter(|region| region != self.signer.region());
        match (response.status(), code.as_str(), other_region) {
            (_, "NoSuchBucket", _) => {
                format!("the bucket {bucket} does not exist; create it, or correct the URL")
            }
            (_, code, _) if is_expiry(code) => {
                format!("the session token has expired; renew the credentials from {source}")
            }
            (
                _,
                "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "InvalidTokenId",
                _,
            ) => {
                format!("the credentials are not accepted; check {source}")
            }
            (507, ..) => FULL.to_owned(),
            (300..=400, _, Some(region)) => {
                format!("the bucket is in the region {region}; set AWS_REGION={region}")
            }
            (400 | 403, code, _) if code == "RequestTimeTooSkewed" || is_clock_skewed(response) => {
                "this machine's clock differs from the store's; correct the clock".to_owned()
            }
            (300..=399, ..) => {
                "redirects are not followed; check AWS_REGION and AWS_ENDPOINT_URL".to_owned()
            }
            (_, "", _) => "this is not an answer of the S3 API; check that AWS_ENDPOINT_URL names \
                           the API, and not a console or a proxy"
                .to_owned(),
            (status, code, _) => match advice_on_feature(code, &response.message()) {
                Some(advice) => advice.to_owned(),
                None if matches!(status, 401 | 403) => {
                    format!("check {source}, and allow {permission} on the bucket {bucket}")
                }
                None => "check the bucket's settings, the URL, AWS_REGION and AWS_ENDPOINT_URL"
                    .to_owned(),
            },
        }
    }
}

/// Recognises a refusal that a feature of the bucket causes. Stores use general codes such as
/// `AccessDenied` for most of these, so the message is searched too.
fn advice_on_feature(code: &str, message: &str) -> Option<&'static str> {
    let text = format!("{code} {message}").to_ascii_lowercase();
    let mentions = |terms: &[&str]| terms.iter().any(|term| text.contains(term));
    let advice = if code == "InvalidObjectState" {
        "the object is in an archive storage class; restore it in the store, and remove the \
         lifecycle rule that archives the backup"
    } else if code.starts_with("KMS")
        || mentions(&["kms:", "kms ", "side encryption", "side-encryption"])
    {
        CHECK_KMS
    } else if mentions(&[
        "object lock",
        "objectlock",
        "worm ",
        "retention policy",
        "legal hold",
    ]) {
        "the bucket locks its objects; keep backups for at least as long as the lock lasts"
    } else if code.contains("Quota") || mentions(&[" quota", "cap exceeded", "storage cap"]) {
        FULL
    } else if mentions(&[
        "virtual host",
        "virtual-host",
        "secondleveldomain",
        "pathstyle",
    ]) {
        "set AWS_S3_ADDRESSING_STYLE=virtual"
    } else {
        return None;
    };
    Some(advice)
}

/// The checksum with which the store verifies a body. Buckets with Object Lock require it.
fn content_md5(bytes: &[u8]) -> String {
    Base64::encode_string(&Md5::digest(bytes))
}

fn is_expiry(code: &str) -> bool {
    matches!(code, "ExpiredToken" | "TokenRefreshRequired")
}

fn is_missing(response: &TextResponse<'_>) -> bool {
    response.status() == 404 && response.error_code() == "NoSuchKey"
}

/// Whether the store's clock differs too much from this machine's. S3 reports a URL that was signed
/// with a wrong clock only as `AccessDenied`.
fn is_clock_skewed(response: &TextResponse<'_>) -> bool {
    response.time("date").is_some_and(|date| {
        let skew = Timestamp::now().duration_since(date);
        skew.as_secs().abs() > CLOCK_SKEW_SECONDS_MAX
    })
}
