//! The HTTP backend, compatible with `rabbitmq_auth_backend_http`. It sends a form to a web
//! service, which answers `allow` (with tags, for a login) or `deny`. Any other response is a
//! failure.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::Uri;
use menzil_base::clock::Clock;
use menzil_base::config::Settings;
use menzil_base::http_client::{self, HttpClient, RequestError, RequestLimiter};
use menzil_base::login::LoginRefused::{self, Credentials};
use menzil_base::tls::ClientOptions;
use menzil_core::resume::read_name;
use menzil_model::Name;
use menzil_model::wire::{Reader, Writer as _};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::{Backend, Credential, LoginFuture, LoginRequest};
use crate::auth::access::{
    Authority, AuthorityKind, Identity, Lookup, PermissionCheck, Right, Subject,
};
use crate::auth::users::Tags;

/// The client of the authentication web service.
pub(super) struct HttpBackend {
    http: HttpClient,
    limiter: RequestLimiter,
    uses_get: bool,
    login_url: Uri,
    vhost_url: Option<Uri>,
    resource_url: Option<Uri>,
    topic_url: Option<Uri>,
}

/// A user whom the web service has accepted.
struct AcceptedUser {
    service: Arc<HttpBackend>,
    name: Name,
    tags: String,
    address: IpAddr,
}

type Form<'a> = Vec<(&'static str, &'a [u8])>;

impl HttpBackend {
    pub(super) fn new(settings: &Settings) -> Result<Arc<Self>, String> {
        let config = &settings.auth_http;
        let url = |key: &str, text: Option<&str>| {
            text.map(|text| http_client::parse_url(&format!("auth_http.{key}"), text))
                .transpose()
        };

        check_permission_urls(settings)?;

        let tls = ClientOptions {
            table: "auth_http",
            ca: config.ca.as_deref(),
            certificate: config.certificate.as_deref(),
            key: config.key.as_deref(),
            key_password: config.key_password.as_deref(),
        };
        Ok(Arc::new(Self {
            http: HttpClient::with_pool(tls.config(settings)?, settings),
            limiter: RequestLimiter::new("http", settings),
            uses_get: match config.http_method.as_deref() {
                None | Some("post") => false,
                Some("get") => true,
                Some(_) => return Err("auth_http.http_method must be \"post\" or \"get\"".into()),
            },
            login_url: http_client::parse_url(
                "auth_http.user_path",
                config.user_path.as_deref().unwrap_or_default(),
            )?,
            vhost_url: url("vhost_path", config.vhost_path.as_deref())?,
            resource_url: url("resource_path", config.resource_path.as_deref())?,
            topic_url: url("topic_path", config.topic_path.as_deref())?,
        }))
    }

    /// Sends a form to the service, and returns the tags that follow `allow`. The response `deny`
    /// becomes the error `Credentials`.
    async fn request_decision(&self, url: &Uri, form: Form<'_>) -> Result<Tags, LoginRefused> {
        let pairs: Vec<String> = form
            .iter()
            .map(|(key, value)| format!("{key}={}", percent_encode(value, NON_ALPHANUMERIC)))
            .collect();
        self.limiter
            .run(self.submit(url, pairs.join("&")))
            .await?
            .ok_or(Credentials)
    }

    /// Sends an encoded form. Returns the tags for `allow`, and `None` for `deny`.
    async fn submit(&self, url: &Uri, form: String) -> Result<Option<Tags>, RequestError> {
        let body = if self.uses_get {
            let separator = if url.query().is_some() { '&' } else { '?' };
            self.http
                .fetch(&format!("{url}{separator}{form}").parse()?, None)
                .await?
        } else {
            self.http.fetch(url, Some(form)).await?
        };
        let text = str::from_utf8(&body)?.to_ascii_lowercase();
        let mut words = text.split_ascii_whitespace();
        match words.next() {
            Some("allow") => Ok(Some(words.collect())),
            Some("deny") => Ok(None),
            _ => Err("the response is neither allow nor deny".into()),
        }
    }
}

impl Backend for Arc<HttpBackend> {
    fn identify<'a>(&'a self, _: &'a Clock, request: LoginRequest<'a>) -> LoginFuture<'a> {
        Box::pin(async move {
            if request.user.is_empty() {
                return Err(Credentials);
            }
            let name = Name::new(request.user).ok_or(Credentials)?;
            let mut form = vec![("username", request.user)];
            match request.credential {
                // Many form parsers treat an empty field as absent, and an absent password means
                // "already authenticated".
                Credential::Password(password) if password.reveal().is_empty() => {
                    return Err(Credentials);
                }
                Credential::Password(password) => form.push(("password", password.reveal())),
                Credential::Preauthenticated => {}
            }
            if let Some(mqtt) = request.mqtt {
                form.extend([("vhost", mqtt.vhost), ("client_id", mqtt.client_id)]);
            }
            let tags = self.request_decision(&self.login_url, form).await?;
            let user = AcceptedUser {
                service: Self::clone(self),
                name: name.clone(),
                tags: tags.names().join(" "),
                address: request.peer.to_canonical(),
            };
            Ok(Identity::new(name, tags, Arc::new(user)))
        })
    }

    fn restore(&self, kind: AuthorityKind, encoded: &[u8]) -> Option<Arc<dyn Authority>> {
        if kind != AuthorityKind::Http {
            return None;
        }
        let reader = &mut Reader::new(encoded);
        Some(Arc::new(AcceptedUser {
            service: Self::clone(self),
            name: read_name(reader)?,
            tags: str::from_utf8(reader.long_string().ok()?).ok()?.to_owned(),
            address: str::from_utf8(reader.rest()).ok()?.parse().ok()?,
        }))
    }
}

impl Authority for AcceptedUser {
    fn encode(&self, out: &mut Vec<u8>) -> Option<AuthorityKind> {
        out.put_short_string(self.name.as_bytes());
        out.put_long_string(self.tags.as_bytes());
        out.put(self.address.to_string().as_bytes());
        Some(AuthorityKind::Http)
    }

    fn try_check(&self, check: PermissionCheck<'_>) -> Option<bool> {
        // Without `topic_path`, every topic is allowed. All other checks need a request.
        match check.subject {
            Subject::Topic { .. } if self.service.topic_url.is_none() => Some(true),
            Subject::VirtualHost
            | Subject::Queue(..)
            | Subject::Exchange(..)
            | Subject::Topic { .. } => None,
        }
    }

    fn look_up<'a>(&'a self, check: PermissionCheck<'a>) -> Lookup<'a> {
        Box::pin(async move {
            let service = &self.service;
            let user = self.name.as_bytes();
            let ip = self.address.to_string();
            let (url, mut form) = match check.subject {
                Subject::VirtualHost => (&service.vhost_url, vec![("ip", ip.as_bytes())]),
                Subject::Queue(name, right) => {
                    (&service.resource_url, resource_form(b"queue", name, right))
                }
                Subject::Exchange(name, right) => (
                    &service.resource_url,
                    resource_form(b"exchange", name, right),
                ),
                Subject::Topic {
                    exchange,
                    key,
                    right,
                } => {
                    let mut form = resource_form(b"topic", exchange, right);
                    form.extend([
                        ("routing_key", key),
                        ("variable_map.username", user),
                        ("variable_map.vhost", check.vhost),
                    ]);
                    form.extend(check.client_id.map(|id| ("variable_map.client_id", id)));
                    (&service.topic_url, form)
                }
            };
            form.extend([
                ("username", user),
                ("vhost", check.vhost),
                ("tags", self.tags.as_bytes()),
            ]);
            form.extend(check.client_id.map(|id| ("client_id", id)));
            let Some(url) = url else { return Some(false) };
            match service.request_decision(url, form).await {
                Err(LoginRefused::Unreachable) => None,
                answer => Some(answer.is_ok()),
            }
        })
    }

    fn allows_every_topic(&self, _: &[u8], _: &[u8]) -> bool {
        self.service.topic_url.is_none()
    }
}

/// Checks that the URLs for permission checks are set, if this backend provides permissions.
fn check_permission_urls(settings: &Settings) -> Result<(), String> {
    // An entry is `AUTHENTICATION+AUTHORIZATION` or one name, so its end says which backend
    // provides permissions.
    let provides_permissions = settings
        .auth_backends
        .iter()
        .chain(&settings.http_auth_backends)
        .any(|entry| entry.ends_with("http"));
    let config = &settings.auth_http;
    let has_urls = config.vhost_path.is_some() && config.resource_path.is_some();
    if provides_permissions && !has_urls {
        return Err(
            "[auth_http] needs vhost_path and resource_path, unless another backend provides \
             permissions, as in \"http+internal\""
                .into(),
        );
    }
    Ok(())
}

fn resource_form<'a>(resource: &'a [u8], name: &'a [u8], right: Right) -> Form<'a> {
    vec![
        ("resource", resource),
        ("name", name),
        ("permission", right.name().as_bytes()),
    ]
}
