//! Finds the credentials with which S3 requests are signed.
//!
//! The sources are tried in the same order as in the AWS SDKs: environment variables, a web
//! identity token, and then the files `~/.aws/credentials` and `~/.aws/config`. The instance
//! metadata and container credentials services are never contacted.

use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use rusty_s3::Credentials;
use ureq::http::Method;
use url::{Url, form_urlencoded};

use crate::environment::{Environment, Profile, read_error, regional_endpoint};
use crate::http::{Client, Content};
use crate::{Error, xml};

/// The time between attempts to renew credentials that are still valid.
const RENEWAL_INTERVAL: SignedDuration = SignedDuration::from_secs(30);
const NO_CREDENTIALS: &str = "no credentials were found (container credentials, as on ECS or with EKS Pod Identity, and \
     instance metadata are not used); set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

pub(crate) struct CredentialsProvider {
    environment: Environment,
    web_identity: Option<WebIdentity>,
}

/// Credentials, and where they came from.
pub(crate) struct ResolvedCredentials {
    pub(crate) credentials: Credentials,
    pub(crate) source: String,
}

/// A token file that the AWS Security Token Service (STS) exchanges for temporary credentials.
struct WebIdentity {
    token_file: PathBuf,
    endpoint: Url,
    client: Client,
    session: Mutex<Option<Session>>,
}

/// Temporary credentials that STS has issued.
#[derive(Clone)]
struct Session {
    credentials: Credentials,
    renew_at: Timestamp,
    expires_at: Timestamp,
}

impl CredentialsProvider {
    pub(crate) fn new(
        environment: Environment,
        config: &Profile,
        region: &str,
    ) -> Result<Self, Error> {
        let mut web_identity = None;
        if let Some(token_file) = environment.get("AWS_WEB_IDENTITY_TOKEN_FILE") {
            let endpoint = match environment.endpoint("AWS_ENDPOINT_URL_STS", config)? {
                Some(endpoint) => endpoint,
                None => regional_endpoint("sts", region)?,
            };
            web_identity = Some(WebIdentity {
                token_file: token_file.into(),
                client: Client::new(&endpoint, "AWS_ENDPOINT_URL_STS", &environment)?,
                endpoint,
                session: Mutex::new(None),
            });
        }

        Ok(Self {
            environment,
            web_identity,
        })
    }

    /// Returns the credentials of the first source that has any.
    pub(crate) fn resolve(
        &self,
        now: Timestamp,
        timeout: Duration,
    ) -> Result<ResolvedCredentials, Error> {
        let environment = &self.environment;
        if let Some(credentials) =
            read_access_keys("the environment", |name| environment.get(name))?
        {
            let source =
                "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN".to_owned();
            return Ok(ResolvedCredentials {
                credentials,
                source,
            });
        }
        if let Some(web_identity) = &self.web_identity {
            let credentials = web_identity.credentials(environment, now, timeout)?;
            let source = "the role in AWS_ROLE_ARN".to_owned();
            return Ok(ResolvedCredentials {
                credentials,
                source,
            });
        }

        // The files are small, so they are read for each request. Rotated keys then apply at once.
        let file = environment.credentials_file();
        let profile = environment.profile(&file).map_err(|error| {
            read_error(&file, "AWS_SHARED_CREDENTIALS_FILE", &error).with_context(NO_CREDENTIALS)
        })?;
        if let Some(found) = self.read_profile_keys(&profile, &file)? {
            return Ok(found);
        }

        let found = self.read_profile_keys(&environment.config()?, &environment.config_file())?;
        found.ok_or_else(|| {
            Error::refused(format!(
                "{NO_CREDENTIALS}, or AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN, or add keys to \
                 the profile [{}] in {}",
                environment.profile_name(),
                file.display()
            ))
        })
    }

    /// Discards temporary credentials that the store has reported as expired. Returns whether the
    /// next request gets new ones.
    pub(crate) fn discard_expired(&self) -> bool {
        let Some(web_identity) = &self.web_identity else {
            return false;
        };
        *web_identity.session.lock() = None;
        self.environment.get("AWS_ACCESS_KEY_ID").is_none()
    }

    /// Returns the access keys in `profile`, which was read from `file`, or `None` if it has none.
    fn read_profile_keys(
        &self,
        profile: &Profile,
        file: &Path,
    ) -> Result<Option<ResolvedCredentials>, Error> {
        let name = self.environment.profile_name();
        let source = format!("the profile [{name}] in {}", file.display());
        let setting = |name: &str| profile.get(&name.to_ascii_lowercase()).map(String::as_str);
        let Some(credentials) = read_access_keys(&source, setting)? else {
            return Ok(None);
        };
        Ok(Some(ResolvedCredentials {
            credentials,
            source,
        }))
    }
}

impl WebIdentity {
    /// Returns the role's temporary credentials, and renews them when that is due.
    fn credentials(
        &self,
        environment: &Environment,
        now: Timestamp,
        timeout: Duration,
    ) -> Result<Credentials, Error> {
        let mut session = self.session.lock();
        let Some(current) = session.as_mut().filter(|session| now < session.expires_at) else {
            // The lock stays held, because other threads have no valid credentials to use either.
            let new = self.assume_role(environment, timeout)?;
            return Ok(session.insert(new).credentials.clone());
        };
        let old_credentials = current.credentials.clone();
        if now < current.renew_at {
            return Ok(old_credentials);
        }

        // Postponing `renew_at` lets other threads use the old credentials during this renewal. If
        // it fails, the old credentials stay in use until the next attempt.
        current.renew_at = now + RENEWAL_INTERVAL;
        drop(session);
        Ok(match self.assume_role(environment, timeout) {
            Ok(new) => self.session.lock().insert(new).credentials.clone(),
            Err(_) => old_credentials,
        })
    }

    fn assume_role(&self, environment: &Environment, timeout: Duration) -> Result<Session, Error> {
        let role = environment.get("AWS_ROLE_ARN").ok_or_else(|| {
            Error::refused("AWS_WEB_IDENTITY_TOKEN_FILE is set without AWS_ROLE_ARN; set both")
        })?;
        let token = std::fs::read_to_string(&self.token_file)
            .map_err(|error| read_error(&self.token_file, "AWS_WEB_IDENTITY_TOKEN_FILE", &error))?;
        // Some editors begin a file with a byte order mark.
        let token = token.trim_start_matches('\u{feff}').trim();
        let name = environment.get("AWS_ROLE_SESSION_NAME").unwrap_or("menzil");
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("Action", "AssumeRoleWithWebIdentity")
            .append_pair("Version", "2011-06-15")
            .append_pair("RoleArn", role)
            .append_pair("RoleSessionName", name)
            .append_pair("WebIdentityToken", token)
            .finish();
        let content = Content {
            media_type: "application/x-www-form-urlencoded",
            headers: &[],
            bytes: form.as_bytes(),
        };
        let response = self
            .client
            .send(&Method::POST, &self.endpoint, Some(content), timeout)?;
        let response = self.client.read_text(response)?;
        parse_session(&response.text).ok_or_else(|| {
            let advice = format!(
                "no credentials were issued for the web identity; check the token in {}, \
                 AWS_ROLE_ARN, the role's trust policy and AWS_ENDPOINT_URL_STS",
                self.token_file.display()
            );
            response.to_error(&advice, &[token])
        })
    }
}

/// Parses a response from STS. The credentials are renewed after half of their lifetime.
fn parse_session(document: &str) -> Option<Session> {
    let field = |name| Some(xml::text(document, name)?.trim().to_owned());
    let now = Timestamp::now();
    let expires_at = field("Expiration")?.parse::<Timestamp>().ok()?;
    Some(Session {
        credentials: Credentials::new_with_token(
            field("AccessKeyId")?,
            field("SecretAccessKey")?,
            field("SessionToken")?,
        ),
        renew_at: now + expires_at.duration_since(now) / 2,
        expires_at,
    })
}

/// Reads access keys through `get`, which looks up a setting in `source`. An incomplete pair of
/// keys is an error, because continuing with the next source could select the wrong account.
fn read_access_keys<'a>(
    source: &str,
    get: impl Fn(&str) -> Option<&'a str>,
) -> Result<Option<Credentials>, Error> {
    let key_setting = "AWS_ACCESS_KEY_ID";
    let secret_setting = "AWS_SECRET_ACCESS_KEY";
    let (present, absent) = match (
        get(key_setting),
        get(secret_setting),
        get("AWS_SESSION_TOKEN"),
    ) {
        (None, None, _) => return Ok(None),
        (Some(key), Some(secret), None) => return Ok(Some(Credentials::new(key, secret))),
        (Some(key), Some(secret), Some(token)) => {
            return Ok(Some(Credentials::new_with_token(key, secret, token)));
        }
        (Some(_), None, _) => (key_setting, secret_setting),
        (None, Some(_), _) => (secret_setting, key_setting),
    };
    Err(Error::refused(format!(
        "{source} has {present} without {absent}; set both"
    )))
}
