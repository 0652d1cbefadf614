//! Parses the location of a store. Errors repeat no part of it that could be a secret.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use percent_encoding::percent_decode_str;

use crate::Error;

const FORMS: &str = "use s3://BUCKET/PREFIX, file:///PATH or the path of a directory";

pub(crate) enum Location {
    /// An S3 bucket and a key prefix, which is empty or ends with a slash. As in the AWS CLI, the
    /// prefix is not percent-decoded.
    Bucket {
        bucket: String,
        prefix: String,
    },
    Directory(PathBuf),
}

impl Location {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let (scheme, rest) = text.split_once(':').unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let result = match (scheme.as_str(), rest.strip_prefix("//")) {
            _ if text.trim().is_empty() => Err(format!("is empty; {FORMS}")),
            _ if text.contains(char::is_control) => {
                Err("has a control character; remove it".into())
            }
            ("s3" | "file", Some(rest)) if rest.contains(['?', '#']) => Err(
                "has a query or a fragment; remove it, and set options with variables such as \
                 AWS_REGION and AWS_ENDPOINT_URL"
                    .into(),
            ),
            ("s3", Some(rest)) => Self::parse_bucket(rest),
            ("file", Some(rest)) => Self::parse_file(rest),
            ("s3" | "file", None) => Err(format!("needs two slashes after {scheme}:; {FORMS}")),
            ("http" | "https", Some(_)) => Err(format!(
                "cannot start with {scheme}://; use s3://BUCKET/PREFIX, and set AWS_ENDPOINT_URL \
                 to the address of the store"
            )),
            _ if text.contains("://") => Err(format!("has an unsupported scheme; {FORMS}")),
            _ => Ok(Self::Directory(text.into())),
        };
        result.map_err(|reason| Error::refused(format!("the URL {reason}")))
    }

    /// Parses the text after `s3://`. An error completes a sentence that begins with "the URL".
    fn parse_bucket(rest: &str) -> Result<Self, String> {
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        // In `s3://KEY:SECRET@BUCKET`, the secret may contain a slash. The `@` is therefore looked
        // for in the whole text, and not only before the first slash.
        if !is_bucket_name(bucket) && rest.contains('@') {
            return Err(
                "contains credentials; remove them, and set AWS_ACCESS_KEY_ID and \
                        AWS_SECRET_ACCESS_KEY"
                    .into(),
            );
        }
        if bucket.contains(':') {
            return Err(
                "has a colon in its bucket name; use s3://BUCKET/PREFIX, and set \
                        AWS_ENDPOINT_URL to the address of the store"
                    .into(),
            );
        }
        if !is_bucket_name(bucket) {
            return Err(format!(
                "has the invalid bucket name {bucket:?}; use s3://BUCKET/PREFIX with a name of 3 \
                 to 63 lowercase letters, digits, hyphens and dots"
            ));
        }

        let is_invalid_segment = |segment: &str| matches!(segment, "" | "." | "..");
        let prefix = match prefix.trim_end_matches('/') {
            "" => String::new(),
            prefix if prefix.split('/').any(is_invalid_segment) => {
                return Err("has `//`, `.` or `..` in its prefix; remove that part".into());
            }
            prefix => format!("{prefix}/"),
        };
        let bucket = bucket.to_owned();
        Ok(Self::Bucket { bucket, prefix })
    }

    /// Parses the text after `file://`. An error completes a sentence that begins with "the URL".
    fn parse_file(rest: &str) -> Result<Self, String> {
        let path = rest.strip_prefix("localhost").unwrap_or(rest);
        if !path.starts_with('/') {
            return Err("names no absolute path; use file:///PATH with three slashes".into());
        }
        let path = OsString::from_vec(percent_decode_str(path).collect());
        Ok(Self::Directory(path.into()))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bucket { bucket, prefix } => {
                formatter.write_str(format!("s3://{bucket}/{prefix}").trim_end_matches('/'))
            }
            Self::Directory(root) => write!(formatter, "{}", root.display()),
        }
    }
}

/// Whether the name follows Amazon's rules. Underscores are accepted, because other stores allow
/// them.
fn is_bucket_name(name: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    (3..=63).contains(&name.len())
        && name
            .chars()
            .all(|c| is_alphanumeric(c) || "-._".contains(c))
        && name
            .split('.')
            .all(|label| label.starts_with(is_alphanumeric) && label.ends_with(is_alphanumeric))
}
