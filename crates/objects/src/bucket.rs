//! The S3 operations. A request succeeds only if the answer is one that S3 would give, so that a
//! web server at the endpoint is not taken for an empty store or for a completed upload.

use std::time::Duration;

use jiff::Timestamp;
use rusty_s3::{S3Action as _, UrlStyle};
use ureq::http::Method;

use crate::credentials::{CredentialsProvider, ResolvedCredentials};
use crate::environment::{Environment, regional_endpoint};
use crate::http::{Client, TextResponse};
use crate::{Error, ErrorKind, xml};

const SIGNATURE_LIFETIME: Duration = Duration::from_mins(15);
/// A larger difference from the store's clock is reported as the cause of a refusal.
const CLOCK_SKEW_SECONDS_MAX: i64 = 300;

pub(crate) struct Bucket {
    pub(crate) signer: rusty_s3::Bucket,
    prefix: String,
    client: Client,
    /// The source of the credentials with which requests are signed.
    provider: CredentialsProvider,
}

/// One page of a listing.
pub(crate) struct Page {
    /// Keys below the store's prefix, and their sizes.
    pub(crate) entries: Vec<(String, u64)>,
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

        let signer = rusty_s3::Bucket::new(endpoint, style, name.to_owned(), region.clone())
            .map_err(|_| {
                Error::refused("the bucket name is not valid in a host name; check the URL")
            })?;
        // Error messages name the variable that sets the endpoint.
        let variable = environment
            .first_defined(&["AWS_ENDPOINT_URL_S3"])
            .map_or("AWS_ENDPOINT_URL", |(name, _)| name);
        Ok(Self {
            client: Client::new(signer.base_url(), variable, &environment)?,
            provider: CredentialsProvider::new(environment, &config, &region)?,
            signer,
            prefix,
        })
    }

    pub(crate) fn put(&self, key: &str, bytes: &[u8], timeout: Duration) -> Result<(), Error> {
        let identity = self.provider.resolve(Timestamp::now(), timeout)?;
        let key = self.full_key(key);
        let url = self
            .signer
            .put_object(Some(&identity.credentials), &key)
            .sign(SIGNATURE_LIFETIME);
        let content = Some(("application/octet-stream", bytes));
        let answer =
            self.client
                .read_text(self.client.send(&Method::PUT, &url, content, timeout)?)?;
        if answer.status() == 200
            && answer.header("etag").is_some()
            && answer.text.trim().is_empty()
        {
            return Ok(());
        }
        Err(self.refusal(&answer, &identity, "s3:PutObject"))
    }

    pub(crate) fn get(
        &self,
        key: &str,
        bytes_max: u64,
        into: &mut Vec<u8>,
        timeout: Duration,
    ) -> Result<(), Error> {
        let identity = self.provider.resolve(Timestamp::now(), timeout)?;
        let key = self.full_key(key);
        let url = self
            .signer
            .get_object(Some(&identity.credentials), &key)
            .sign(SIGNATURE_LIFETIME);
        let response = self.client.send(&Method::GET, &url, None, timeout)?;
        // An HTML page comes from a console or a proxy, and is not a stored object.
        if response.status() == 200 && response.body().mime_type() != Some("text/html") {
            return self.client.read_body(response.into_body(), bytes_max, into);
        }

        let answer = self.client.read_text(response)?;
        if is_missing(&answer) {
            return Err(Error::new(
                ErrorKind::NotFound,
                "the object does not exist (NoSuchKey)",
            ));
        }
        // Without `s3:ListBucket`, S3 answers 403 for a missing key, so the error names both.
        Err(self.refusal(&answer, &identity, "s3:GetObject and s3:ListBucket"))
    }

    pub(crate) fn delete(&self, key: &str, timeout: Duration) -> Result<(), Error> {
        let identity = self.provider.resolve(Timestamp::now(), timeout)?;
        let key = self.full_key(key);
        let url = self
            .signer
            .delete_object(Some(&identity.credentials), &key)
            .sign(SIGNATURE_LIFETIME);
        let answer =
            self.client
                .read_text(self.client.send(&Method::DELETE, &url, None, timeout)?)?;
        if (matches!(answer.status(), 200 | 204) && answer.text.trim().is_empty())
            || is_missing(&answer)
        {
            return Ok(());
        }
        Err(self.refusal(&answer, &identity, "s3:DeleteObject"))
    }

    /// Lists one page of the objects below `prefix` whose keys sort after `after`.
    pub(crate) fn list_objects(
        &self,
        prefix: &str,
        after: &str,
        token: Option<&str>,
        timeout: Duration,
    ) -> Result<Page, Error> {
        // SeaweedFS skips a directory whose name equals the start, so start a little earlier.
        let mut start = self.full_key(after);
        if !after.ends_with('/') {
            start.pop();
        }
        // Some stores refuse a start that is outside the prefix.
        let is_inside = after > prefix && after.starts_with(prefix);
        let option = (is_inside && token.is_none()).then_some(("start-after", start.as_str()));
        let mut page = self.page(prefix, option, token, timeout)?;
        page.entries
            .retain(|(key, _)| key.starts_with(prefix) && key.as_str() > after);
        Ok(page)
    }

    /// Lists the names of the directories directly below the store's prefix.
    pub(crate) fn list_directories(&self, timeout: Duration) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        let mut token = None;
        loop {
            let page = self.page("", Some(("delimiter", "/")), token.as_deref(), timeout)?;
            names.extend(page.directories);
            token = page.continuation_token;
            if token.is_none() {
                return Ok(names);
            }
        }
    }

    /// Requests one page of a listing. `option` is the name and value of a further query parameter.
    fn page(
        &self,
        prefix: &str,
        option: Option<(&str, &str)>,
        token: Option<&str>,
        timeout: Duration,
    ) -> Result<Page, Error> {
        let identity = self.provider.resolve(Timestamp::now(), timeout)?;
        let prefix = self.full_key(prefix);
        // ListObjectsV2 is a GET of the bucket; the library's own action needs an XML parser.
        let mut action = self.signer.get_object(Some(&identity.credentials), "");
        let query = action.query_mut();
        query.insert("list-type", "2");
        query.insert("prefix", prefix.as_str());
        if let Some((name, value)) = option {
            query.insert(name, value);
        }
        if let Some(token) = token {
            query.insert("continuation-token", token);
        }

        let url = action.sign(SIGNATURE_LIFETIME);
        let answer =
            self.client
                .read_text(self.client.send(&Method::GET, &url, None, timeout)?)?;
        // A page that repeats its continuation token would make the listing endless.
        if let Some(page) = self.parse_page(&answer.text)
            && answer.status() == 200
            && (page.continuation_token.is_none() || page.continuation_token.as_deref() != token)
        {
            return Ok(page);
        }
        Err(self.refusal(&answer, &identity, "s3:ListBucket"))
    }

    /// Parses a listing. Returns `None` if the document is malformed or incomplete.
    fn parse_page(&self, document: &str) -> Option<Page> {
        let document = document.trim_end().strip_suffix("</ListBucketResult>")?;
        let next = match xml::text(document, "IsTruncated")?.as_str() {
            "false" => None,
            _ => Some(xml::text(document, "NextContinuationToken")?),
        };
        let mut entries = Vec::new();
        for element in xml::elements(document, "Contents") {
            let key = self.relative_key(element, "Key")?;
            let size = xml::text(element, "Size")?.parse().ok()?;
            entries.push((key, size));
        }

        let mut directories = Vec::new();
        for element in xml::elements(document, "CommonPrefixes") {
            let prefix = self.relative_key(element, "Prefix")?;
            directories.push(prefix.trim_end_matches('/').to_owned());
        }

        Some(Page {
            entries,
            directories,
            continuation_token: next,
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

    /// Builds the error for an unexpected answer, with advice on its likely cause. `permission` is
    /// the IAM action that the request needs.
    fn refusal(
        &self,
        answer: &TextResponse<'_>,
        identity: &ResolvedCredentials,
        permission: &str,
    ) -> Error {
        let bucket = self.signer.name();
        let source = &identity.source;
        let code = answer.error_code();
        let region = answer
            .region()
            .filter(|region| region != self.signer.region());
        answer.to_error(&match (answer.status(), code.as_str(), region) {
            (_, "NoSuchBucket", _) => {
                format!("the bucket {bucket} does not exist; create it, or correct the URL")
            }
            (_, "ExpiredToken" | "TokenRefreshRequired", _) => {
                // Discarding the cached credentials makes the next request load them again.
                self.provider.discard_expired();
                format!("the session token has expired; renew the credentials from {source}")
            }
            (
                _,
                "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "InvalidTokenId",
                _,
            ) => {
                format!("the credentials are not accepted; check {source}")
            }
            (status, code, _) if status == 507 || code.contains("Quota") => {
                "the store is full; free some space, or raise the quota".to_owned()
            }
            (300..=400, _, Some(region)) => {
                format!("the bucket is in the region {region}; set AWS_REGION={region}")
            }
            (400 | 403, code, _) if code == "RequestTimeTooSkewed" || is_skewed(answer) => {
                "this machine's clock differs from the store's; correct the clock".to_owned()
            }
            (300..=399, ..) => {
                "redirects are not followed; check AWS_REGION and AWS_ENDPOINT_URL".to_owned()
            }
            (_, "", _) => "this is not an answer of the S3 API; check that AWS_ENDPOINT_URL names \
                           the API, and not a console or a proxy"
                .to_owned(),
            (401 | 403, ..) => {
                format!("check {source}, and allow {permission} on the bucket {bucket}")
            }
            _ => format!("check the URL, AWS_REGION, AWS_ENDPOINT_URL and {source}"),
        })
    }
}

fn is_missing(answer: &TextResponse<'_>) -> bool {
    answer.status() == 404 && answer.error_code() == "NoSuchKey"
}

/// Whether the store's clock differs too much from this machine's. S3 reports a URL that was signed
/// with a wrong clock only as `AccessDenied`.
fn is_skewed(answer: &TextResponse<'_>) -> bool {
    let date = answer
        .header("date")
        .and_then(|date| jiff::fmt::rfc2822::parse(date).ok());
    date.is_some_and(|date| {
        Timestamp::now()
            .duration_since(date.timestamp())
            .as_secs()
            .abs()
            > CLOCK_SKEW_SECONDS_MAX
    })
}
