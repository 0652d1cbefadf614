//! The rule that `HTTPS_PROXY` and `NO_PROXY` set for outgoing HTTPS requests.

use std::net::IpAddr;

use ipnet::IpNet;

/// A proxy, and the hosts that are reached without it. It has no `Debug`, because the URL may
/// contain a password.
pub struct ProxyRule {
    /// The name of the variable that has the URL.
    pub variable: &'static str,
    /// The proxy's URL. The HTTP client checks whether it supports the scheme.
    pub url: String,
    /// The value of `NO_PROXY`.
    exceptions: String,
}

impl ProxyRule {
    /// Reads the variables through `lookup`, and returns `None` if they name no proxy. A lowercase
    /// variable takes precedence, and an empty one counts as unset.
    pub fn from_variables(lookup: &dyn Fn(&str) -> Option<String>) -> Option<Self> {
        let (variable, url) = first_set(["https_proxy", "HTTPS_PROXY"], lookup)?;
        let (_, exceptions) = first_set(["no_proxy", "NO_PROXY"], lookup).unwrap_or_default();
        Some(Self {
            variable,
            url,
            exceptions,
        })
    }

    /// Whether a connection to this host and port goes through the proxy.
    pub fn applies_to(&self, host: &str, port: u16) -> bool {
        let host = normalize(host);
        let port_suffix = format!(":{port}");
        // An entry with another port keeps its suffix, and therefore matches no host.
        !self
            .exceptions
            .split(',')
            .flat_map(str::split_whitespace)
            .map(|entry| entry.strip_suffix(&port_suffix).unwrap_or(entry))
            .any(|entry| covers(entry, &host))
    }
}

/// Returns the name and value of the first variable that is not empty.
fn first_set(
    names: [&'static str; 2],
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Option<(&'static str, String)> {
    for name in names {
        let value = lookup(name).unwrap_or_default();
        if !value.trim().is_empty() {
            return Some((name, value.trim().to_owned()));
        }
    }
    None
}

/// Whether an entry of `NO_PROXY` is `*`, the host itself, or a network or domain that contains it.
fn covers(entry: &str, host: &str) -> bool {
    let name = normalize(entry);
    if entry == "*" || name == host {
        return true;
    }
    match host.parse::<IpAddr>() {
        Ok(address) => entry
            .parse::<IpNet>()
            .is_ok_and(|network| network.contains(&address)),
        Err(_) => host.ends_with(&format!(".{name}")),
    }
}

/// Returns a name in lowercase, without a wildcard, outer dots or the brackets of an IPv6 address.
fn normalize(name: &str) -> String {
    name.trim_matches(['*', '.', '[', ']']).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(variables: &[(&str, &str)]) -> Option<ProxyRule> {
        ProxyRule::from_variables(&|wanted| {
            let (_, value) = variables.iter().find(|(name, _)| *name == wanted)?;
            Some((*value).to_owned())
        })
    }

    #[test]
    fn a_lowercase_variable_takes_precedence_unless_it_is_empty() {
        for (lowercase, url) in [("a.test", "a.test"), (" ", "b.test")] {
            let rule = rule(&[("https_proxy", lowercase), ("HTTPS_PROXY", "b.test")]).unwrap();
            assert_eq!(rule.url, url);
        }
        assert!(rule(&[]).is_none());
    }

    #[test]
    fn no_proxy_lists_domains_addresses_and_networks() {
        for (exceptions, host, applies) in [
            ("", "id.example.org", true),
            ("", "id.example.org.", true),
            ("*", "id.example.org", false),
            ("a.test, Example.org", "ID.example.org", false),
            ("a.test example.org.", "example.org.", false),
            (".example.org", "example.org", false),
            ("*.example.org", "id.example.org", false),
            ("example.org", "counterexample.org", true),
            ("example.org:443", "example.org", false),
            ("example.org:8443", "example.org", true),
            ("192.0.2.0/24", "192.0.2.7", false),
            ("2.7", "192.0.2.7", true),
            ("2001:db8::1", "[2001:db8::1]", false),
            ("[2001:db8::1]:443", "[2001:db8::1]", false),
        ] {
            let rule = rule(&[("HTTPS_PROXY", "proxy.test"), ("NO_PROXY", exceptions)]).unwrap();
            assert_eq!(rule.applies_to(host, 443), applies, "{exceptions} {host}");
        }
    }
}
