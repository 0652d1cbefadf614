//! AMQP URLs: `amqp[s]://[USER[:PASSWORD]@]HOST[:PORT][/VHOST][?QUERY]`.
//!
//! Invariant: no error contains a part of the URL. In a malformed one, any part may be the
//! password.

use percent_encoding::percent_decode_str;

const PORT: u16 = 5672;
const TLS_PORT: u16 = 5671;

/// The parts of a URL as they are written. The methods check and decode them.
///
/// It has no `Debug`, because it may contain a password.
pub struct AmqpUrl<'a> {
    /// Whether the scheme is `amqps`.
    pub is_tls: bool,
    /// `USER` or `USER:PASSWORD`, if the URL has a login.
    pub login: Option<&'a str>,
    /// `HOST` or `HOST:PORT`. It is empty in the URL by which a shovel refers to the local broker.
    pub address: &'a str,
    /// The path with its leading slash, or an empty string.
    pub path: &'a str,
    /// The query without its question mark, or an empty string.
    pub query: &'a str,
    syntax: Syntax,
}

/// Selects the meaning of `@` and `?` where they are not escaped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    /// The last `@` ends the login, and the next `?` begins the query.
    WithQuery,
    /// Everything after the first `/` is the virtual host, as in `menzil bench amqp --uri`.
    WithoutQuery,
}

/// Why a text is not an AMQP URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UrlError {
    /// The text has no `://`.
    MissingScheme,
    /// The scheme is neither `amqp` nor `amqps`.
    UnknownScheme,
    /// The host is empty.
    MissingHost,
    /// The host is neither a name nor an address.
    InvalidHost,
    /// The port is not a number from 1 to 65535.
    InvalidPort,
    /// A reserved character is not escaped, or the escapes do not form UTF-8.
    InvalidEscape,
}

impl<'a> AmqpUrl<'a> {
    /// Splits a URL into its parts, and checks only the scheme.
    pub fn split(url: &'a str, syntax: Syntax) -> Result<Self, UrlError> {
        let (scheme, rest) = url.split_once("://").ok_or(UrlError::MissingScheme)?;
        let is_tls = match scheme.to_ascii_lowercase().as_str() {
            "amqp" => false,
            "amqps" => true,
            _ => return Err(UrlError::UnknownScheme),
        };
        match syntax {
            Syntax::WithQuery => {
                let (login, after_login) = split_login(rest);
                let (location, query) = after_login.split_once('?').unwrap_or((after_login, ""));
                let (address, path) = split_before(location, '/');
                Ok(Self {
                    is_tls,
                    login,
                    address,
                    path,
                    query,
                    syntax,
                })
            }
            Syntax::WithoutQuery => {
                let (authority, path) = split_before(rest, '/');
                let (login, address) = split_login(authority);
                Ok(Self {
                    is_tls,
                    login,
                    address,
                    path,
                    query: "",
                    syntax,
                })
            }
        }
    }

    /// Returns the scheme in lowercase.
    pub fn scheme(&self) -> &'static str {
        if self.is_tls { "amqps" } else { "amqp" }
    }

    /// Returns the user and the password as written. Without a login, both are `guest`.
    pub fn raw_credentials(&self) -> (&'a str, &'a str) {
        let login = self.login.unwrap_or("guest:guest");
        login.split_once(':').unwrap_or((login, ""))
    }

    /// Returns the decoded user and password.
    pub fn credentials(&self) -> Result<(String, String), UrlError> {
        // If the login contains one of these characters, the `@` may really belong to the path or
        // the query. The password would then be sent to the wrong host.
        let has_delimiter = self
            .login
            .is_some_and(|login| login.contains(['/', '?', '#']));
        if has_delimiter && self.syntax == Syntax::WithQuery {
            return Err(UrlError::InvalidEscape);
        }
        let (user, password) = self.raw_credentials();
        Ok((decode_strictly(user)?, decode_strictly(password)?))
    }

    /// Returns the host, and the port or the scheme's default.
    pub fn host_and_port(&self) -> Result<(&'a str, u16), UrlError> {
        let default_port = if self.is_tls { TLS_PORT } else { PORT };
        split_address(self.address, default_port)
    }

    /// Returns the virtual host as written, which is empty if the URL names none.
    pub fn raw_vhost(&self) -> &'a str {
        self.path.strip_prefix('/').unwrap_or_default()
    }

    /// Returns the decoded virtual host, or `default` if the URL names none.
    pub fn vhost_or(&self, default: &str) -> Result<String, UrlError> {
        match self.raw_vhost() {
            "" => Ok(default.to_owned()),
            vhost => decode(vhost),
        }
    }

    /// Returns each `NAME=VALUE` of the query as written.
    pub fn raw_parameters(&self) -> impl DoubleEndedIterator<Item = &'a str> {
        self.query
            .split('&')
            .filter(|parameter| !parameter.is_empty())
    }

    /// Returns the name and the decoded value of each parameter.
    pub fn parameters(&self) -> Result<Vec<(&'a str, String)>, UrlError> {
        if self.query.contains('#') {
            return Err(UrlError::InvalidEscape);
        }
        let mut parameters = Vec::new();
        for parameter in self.raw_parameters() {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            parameters.push((name, decode_strictly(value)?));
        }
        Ok(parameters)
    }
}

/// Splits `HOST`, `HOST:PORT`, `[IPV6]` or `[IPV6]:PORT`. The host is returned without brackets.
pub fn split_address(address: &str, default_port: u16) -> Result<(&str, u16), UrlError> {
    let (host, after_host) = match address.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']').ok_or(UrlError::InvalidHost)?,
        None => split_before(address, ':'),
    };
    if host.is_empty() {
        return Err(UrlError::MissingHost);
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:%".contains(&byte);
    if !host.bytes().all(is_allowed) {
        return Err(UrlError::InvalidHost);
    }
    if after_host.is_empty() {
        return Ok((host, default_port));
    }

    let digits = after_host.strip_prefix(':').ok_or(UrlError::InvalidPort)?;
    match digits.parse() {
        Ok(0) | Err(_) => Err(UrlError::InvalidPort),
        Ok(port) => Ok((host, port)),
    }
}

fn split_login(text: &str) -> (Option<&str>, &str) {
    match text.rsplit_once('@') {
        Some((login, rest)) => (Some(login), rest),
        None => (None, text),
    }
}

/// Splits a text before the first `delimiter`, or at its end.
fn split_before(text: &str, delimiter: char) -> (&str, &str) {
    text.split_at(text.find(delimiter).unwrap_or(text.len()))
}

/// Decodes percent escapes. A `%` that begins no escape stands for itself.
fn decode(text: &str) -> Result<String, UrlError> {
    percent_decode_str(text)
        .decode_utf8()
        .map(String::from)
        .map_err(|_| UrlError::InvalidEscape)
}

/// Decodes percent escapes, and refuses a `%` that begins none.
fn decode_strictly(text: &str) -> Result<String, UrlError> {
    for after_percent in text.split('%').skip(1) {
        match after_percent.as_bytes() {
            [high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {}
            _ => return Err(UrlError::InvalidEscape),
        }
    }
    decode(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(text: &str, syntax: Syntax) -> Result<String, UrlError> {
        let url = AmqpUrl::split(text, syntax)?;
        let (user, password) = url.credentials()?;
        let (host, port) = url.host_and_port()?;
        let vhost = url.vhost_or("default")?;
        url.parameters()?;
        Ok(format!("{user} {password} {host} {port} {vhost}"))
    }

    #[test]
    fn every_spelling_has_its_value() {
        for (text, expected) in [
            ("amqp://h", "guest guest h 5672 default"),
            ("AMQPS://h/", "guest guest h 5671 default"),
            ("amqp://u@[::1]/v%20w", "u  ::1 5672 v w"),
            ("amqp://a%3Ab:p%2F:@x@[::1]:1/%2f", "a:b p/:@x ::1 1 /"),
            ("amqp://u:p@h//", "u p h 5672 /"),
            ("amqp://u:p@h/a/b#c", "u p h 5672 a/b#c"),
            ("amqp://u:p@h/100%", "u p h 5672 100%"),
        ] {
            for syntax in [Syntax::WithQuery, Syntax::WithoutQuery] {
                assert_eq!(describe(text, syntax).as_deref(), Ok(expected), "{text}");
            }
        }
    }

    #[test]
    fn the_syntax_selects_the_meaning_of_delimiters() {
        let url = AmqpUrl::split("amqp://h/v?&a=%26", Syntax::WithQuery).unwrap();
        assert_eq!(url.raw_vhost(), "v");
        assert_eq!(url.parameters(), Ok(vec![("a", "&".to_owned())]));

        let found = describe("amqp://u:p?#@h/v@w?a=1", Syntax::WithoutQuery);
        assert_eq!(found.as_deref(), Ok("u p?# h 5672 v@w?a=1"));
    }

    #[test]
    fn an_error_names_the_wrong_part() {
        for (text, error) in [
            ("h:5672", UrlError::MissingScheme),
            ("http://h", UrlError::UnknownScheme),
            ("amqp://", UrlError::MissingHost),
            ("amqp://[::1", UrlError::InvalidHost),
            ("amqp://h:0", UrlError::InvalidPort),
            ("amqp://u:p@h/v@w", UrlError::InvalidEscape),
            ("amqp://u:p%@h", UrlError::InvalidEscape),
            ("amqp://h/%ff", UrlError::InvalidEscape),
            ("amqp://h?a=1#b", UrlError::InvalidEscape),
        ] {
            assert_eq!(describe(text, Syntax::WithQuery), Err(error), "{text}");
        }
    }
}
