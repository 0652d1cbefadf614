//! Checks, inspects and resolves HTTP URLs.

use hyper::Uri;

use crate::host::is_loopback;

/// Parses the URL in a setting. The error does not quote it, because it may contain a password.
pub fn parse_url(setting: &str, text: &str) -> Result<Uri, String> {
    parse(text).ok_or_else(|| {
        format!("{setting} must be a URL such as https://HOST/PATH, without credentials")
    })
}

/// Parses an absolute HTTP or HTTPS URL that has no credentials.
fn parse(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let is_http = matches!(url.scheme_str()?, "http" | "https");
    let has_credentials = url.authority()?.as_str().contains('@');
    (is_http && !has_credentials).then_some(url)
}

/// The URL that a `Location` header refers to (RFC 3986 §5.2). Dot segments are left to the server.
pub(super) fn resolve_redirect(base: &Uri, location: &str) -> Option<Uri> {
    let has_scheme = location.split(['/', '?']).next()?.contains(':');
    if has_scheme {
        return parse(location);
    }

    let scheme = base.scheme_str()?;
    let authority = base.authority()?;
    let path = base.path();
    let absolute = match location.as_bytes() {
        [b'/', b'/', ..] => format!("{scheme}:{location}"),
        [b'/', ..] => format!("{scheme}://{authority}{location}"),
        [b'?', ..] => format!("{scheme}://{authority}{path}{location}"),
        _ => {
            let (directory, _) = path.rsplit_once('/')?;
            format!("{scheme}://{authority}{directory}/{location}")
        }
    };
    parse(&absolute)
}

pub fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// Whether the host is `localhost` or a loopback address.
pub fn is_local(url: &Uri) -> bool {
    host(url) == "localhost" || host(url).parse().is_ok_and(is_loopback)
}

/// The host, without the brackets of an IPv6 address.
pub(super) fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

pub(super) fn port(url: &Uri) -> u16 {
    let default = if is_https(url) { 443 } else { 80 };
    url.port_u16().unwrap_or(default)
}

pub(super) fn is_same_origin(left: &Uri, right: &Uri) -> bool {
    left.scheme() == right.scheme() && left.authority() == right.authority()
}
