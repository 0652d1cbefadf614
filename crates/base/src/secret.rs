//! A wrapper for passwords and keys. Invariant: logs, errors and `Debug` never show its content.

use std::fmt;

/// A password or other credential. It is never printed; only [`Secret::reveal`] gives its bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// Wraps `bytes`.
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self(bytes.into())
    }

    /// The bytes, for the code that verifies them.
    pub fn reveal(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Drop for Secret {
    /// Overwrites the bytes to keep them out of core dumps. This is best effort, because the
    /// optimiser may remove the writes.
    fn drop(&mut self) {
        self.0.fill(0);
        std::hint::black_box(&self.0);
    }
}

/// Whether the text has the scheme `http` or `https`.
pub fn is_http_url(text: &str) -> bool {
    let (scheme, _) = text.trim_start().split_once(':').unwrap_or_default();
    scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")
}

/// Returns the scheme, host and port of a URL, followed by `/***` if it also has a login, a path or
/// a query. Any of those can be a credential.
pub fn mask_http_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else {
        return "***".to_owned();
    };
    let (authority, tail) = rest
        .split_once(['/', '?', '#', '\\', ' '])
        .unwrap_or((rest, ""));
    if tail.contains('@') && authority.contains(':') {
        // The apparent host and port may be a user and the start of an unescaped password.
        return format!("{scheme}://***");
    }
    match authority.rsplit_once('@') {
        None if tail.is_empty() => url.to_owned(),
        None => format!("{scheme}://{authority}/***"),
        Some((_, address)) => format!("{scheme}://{address}/***"),
    }
}

/// Masks the passwords of a URI that is quoted in an error message: the one after the user name,
/// and the query parameter `password`. An HTTP URL that was given in place of a definition is
/// masked as by [`mask_http_url`].
pub fn mask_uri_passwords(text: &str) -> String {
    if let Some((before, rest)) = text.split_once('"')
        && (before.ends_with("string ") || before.ends_with("shovels is "))
        && let Some((url, after)) = rest.rsplit_once('"')
        && is_http_url(url)
    {
        return format!("{before}\"{}\"{after}", mask_http_url(url));
    }
    let text = mask_login_password(text).unwrap_or_else(|| text.to_owned());
    let mut parts = text.split("password=");
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let is_parameter = masked.ends_with(['?', '&']);
        masked.push_str("password=");
        if is_parameter {
            // The value ends at the next parameter, or else at the URI's closing quote.
            let end = part.find('&').or_else(|| part.rfind('"'));
            masked.push_str("***");
            if let Some(end) = end {
                masked.push_str(part.get(end..).unwrap_or_default());
            }
        } else {
            masked.push_str(part);
        }
    }
    masked
}

/// Masks the password in a quoted `SCHEME://USER:PASSWORD@HOST`. Returns `None` if there is none.
fn mask_login_password(text: &str) -> Option<String> {
    let first_quote = text.find('"')?;
    let last_quote = text.rfind('"')?;
    let user_start = first_quote + text.get(first_quote..)?.find("://")? + "://".len();
    let colon = user_start + text.get(user_start..)?.find(':')?;
    let at_sign = text.get(..last_quote)?.rfind('@')?;
    if at_sign <= colon {
        return None;
    }
    Some(format!(
        "{}***{}",
        text.get(..=colon)?,
        text.get(at_sign..)?
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_password_of_a_quoted_uri_is_masked() {
        assert_eq!(
            mask_uri_passwords(r#"string "amqp://u:a@\"b@h:1", expected a map"#),
            r#"string "amqp://u:***@h:1", expected a map"#
        );
        assert_eq!(
            mask_uri_passwords(r#""amqps://u:a@h?password=b&depth=1&password=c", not a map"#),
            r#""amqps://u:***@h?password=***&depth=1&password=***", not a map"#
        );
        for text in [
            r#""amqp://u@h:1""#,
            r#""x": write amqp://USER:PASSWORD@HOST"#,
        ] {
            assert_eq!(mask_uri_passwords(text), text);
        }
    }

    #[test]
    fn only_the_origin_of_an_http_url_is_shown() {
        for (url, shown) in [
            ("http://h:1/", "http://h:1/"),
            ("https://h/a@b", "https://h/***"),
            ("https://h?key", "https://h/***"),
            ("https://token@h:1", "https://h:1/***"),
            ("https://u:1/2@h", "https://***"),
            ("https:/h/path", "***"),
        ] {
            assert_eq!(mask_http_url(url), shown);
        }
    }

    #[test]
    fn printing_a_secret_shows_nothing_of_it() {
        let text = format!("{:?}", Some(Secret::new("hunter2")));
        assert!(!text.contains("hunter2"), "{text}");
    }
}
