//! Reads the variables that choose a bucket's addressing style and server-side encryption.

use rusty_s3::UrlStyle;

use crate::Error;
use crate::environment::Environment;

/// The addressing style, unless it is left to the default.
pub(crate) fn addressing_style(environment: &Environment) -> Result<Option<UrlStyle>, Error> {
    match environment.get("AWS_S3_ADDRESSING_STYLE") {
        None | Some("auto") => Ok(None),
        Some("path") => Ok(Some(UrlStyle::Path)),
        Some("virtual") => Ok(Some(UrlStyle::VirtualHost)),
        Some(_) => Err(Error::refused(
            "AWS_S3_ADDRESSING_STYLE is malformed; set it to auto, path or virtual",
        )),
    }
}

/// The headers with which an upload asks the store to encrypt the object.
pub(crate) fn encryption_headers(
    environment: &Environment,
) -> Result<Vec<(&'static str, String)>, Error> {
    const ALGORITHM: &str = "x-amz-server-side-encryption";
    const KEY: &str = "x-amz-server-side-encryption-aws-kms-key-id";
    let algorithm = environment.get("AWS_SERVER_SIDE_ENCRYPTION");
    match (algorithm, environment.get("AWS_SSE_KMS_KEY_ID")) {
        (None, None) => Ok(Vec::new()),
        (Some(name @ ("AES256" | "aws:kms" | "aws:kms:dsse")), None) => {
            Ok(vec![(ALGORITHM, name.to_owned())])
        }
        (_, Some(key)) if !key.bytes().all(|byte| byte.is_ascii_graphic()) => Err(Error::refused(
            "AWS_SSE_KMS_KEY_ID is malformed; set it to the ID, alias or ARN of a key",
        )),
        (Some(name @ ("aws:kms" | "aws:kms:dsse")), Some(key)) => {
            Ok(vec![(ALGORITHM, name.to_owned()), (KEY, key.to_owned())])
        }
        (_, Some(_)) => Err(Error::refused(
            "AWS_SSE_KMS_KEY_ID needs AWS_SERVER_SIDE_ENCRYPTION=aws:kms; set both",
        )),
        (Some(_), None) => Err(Error::refused(
            "AWS_SERVER_SIDE_ENCRYPTION is malformed; set it to AES256, aws:kms or aws:kms:dsse",
        )),
    }
}
