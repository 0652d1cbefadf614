//! Permissions and tags written as RabbitMQ scopes: `read:VHOST/NAME/KEY` and `tag:monitoring`.
//!
//! In each part, `*` matches anything, `%2F` is `/`, and `{word}` is the virtual host or an
//! attribute of the user. Invariant: a substituted value is never treated as a pattern. A topic
//! exchange does treat a binding key as a pattern. A value that contains a wildcard therefore
//! matches nothing in the `KEY` part.

use std::sync::Arc;

use menzil_base::topic_pattern::has_wildcard;
use menzil_core::resume::{put_list, read_list};
use menzil_model::Name;
use menzil_model::wire::{Reader, Writer as _};
use percent_encoding::percent_decode_str;

use crate::auth::access::{Authority, AuthorityKind, Identity, PermissionCheck, Right, Subject};

/// Resolves a `{word}` variable in a scope.
pub(crate) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Builds an identity from scopes. A scope that is malformed or has an unknown variable grants
/// nothing.
pub(crate) fn identity(name: Name, scopes: &[&str], variables: Variables<'_>) -> Identity {
    let tags = scopes.iter().filter_map(|scope| scope.strip_prefix("tag:"));
    let grants = scopes
        .iter()
        .filter_map(|scope| Grant::parse(scope, variables));
    Identity::new(name, tags.collect(), Arc::new(Grants(grants.collect())))
}

/// The inverse of [`Authority::encode`] for [`AuthorityKind::Scopes`].
pub(super) fn restore(kind: AuthorityKind, encoded: &[u8]) -> Option<Arc<dyn Authority>> {
    if kind != AuthorityKind::Scopes {
        return None;
    }
    let grants = read_list(&mut Reader::new(encoded), Grant::decode)?;
    Some(Arc::new(Grants(grants)))
}

/// Validates a scope given in a setting.
pub(super) fn check(setting: &str, scope: &str) -> Result<(), String> {
    // Only the syntax is checked, so every variable resolves to an empty string.
    if scope.starts_with("tag:") || Grant::parse(scope, &|_| Some(String::new())).is_some() {
        return Ok(());
    }
    Err(format!(
        "{setting} has {scope:?}: a scope is tag:NAME, or configure, write or read with :VHOST/NAME or :VHOST/NAME/KEY"
    ))
}

/// Whether `text` matches a pattern without variables.
pub(super) fn matches(pattern: &str, text: &str) -> bool {
    // No variable resolves, and the name of the virtual host is empty.
    Pattern::parse(pattern, &|_| None).is_some_and(|pattern| pattern.matches(text.as_bytes(), b""))
}

struct Grants(Vec<Grant>);

/// A parsed scope, which grants one right on everything that its three patterns match.
struct Grant {
    right: Right,
    vhost: Pattern,
    name: Pattern,
    key: Pattern,
}

/// A wildcard pattern, stored as the pieces between its `*` characters.
struct Pattern {
    pieces: Vec<Piece>,
}

/// The text between two `*` characters, split into literal fragments at each `{vhost}`. The name of
/// the virtual host must appear between the fragments.
struct Piece {
    fragments: Vec<Vec<u8>>,
}

impl Grants {
    fn in_vhost<'a>(&'a self, vhost: &'a [u8]) -> impl Iterator<Item = &'a Grant> {
        self.0
            .iter()
            .filter(move |grant| grant.vhost.matches(vhost, vhost))
    }

    fn for_resource<'a>(
        &'a self,
        vhost: &'a [u8],
        name: &'a [u8],
    ) -> impl Iterator<Item = &'a Grant> {
        self.in_vhost(vhost)
            .filter(move |grant| grant.name.matches(name, vhost))
    }
}

impl Authority for Grants {
    fn encode(&self, out: &mut Vec<u8>) -> Option<AuthorityKind> {
        put_list(&self.0, Grant::encode, out);
        Some(AuthorityKind::Scopes)
    }

    fn is_local(&self) -> bool {
        true
    }

    fn try_check(&self, check: PermissionCheck<'_>) -> Option<bool> {
        let PermissionCheck { vhost, subject, .. } = check;
        Some(match subject {
            Subject::VirtualHost => self.in_vhost(vhost).next().is_some(),
            Subject::Queue(name, right) | Subject::Exchange(name, right) => self
                .for_resource(vhost, name)
                .any(|grant| grant.right == right),
            Subject::Topic {
                exchange,
                key,
                right,
            } => self
                .for_resource(vhost, exchange)
                .any(|grant| grant.right == right && grant.key.matches_key(key, vhost)),
        })
    }

    fn allows_everything(&self, vhost: &[u8]) -> bool {
        RIGHTS.into_iter().all(|right| {
            self.in_vhost(vhost).any(|grant| {
                grant.right == right
                    && grant.name.matches_everything()
                    && grant.key.matches_everything()
            })
        })
    }

    fn allows_some_name(&self, vhost: &[u8], right: Right) -> bool {
        self.in_vhost(vhost).any(|grant| grant.right == right)
    }

    fn allows_every_topic(&self, vhost: &[u8], exchange: &[u8]) -> bool {
        [Right::Write, Right::Read].into_iter().all(|right| {
            self.for_resource(vhost, exchange)
                .any(|grant| grant.right == right && grant.key.matches_everything())
        })
    }
}

impl Grant {
    fn parse(scope: &str, variables: Variables<'_>) -> Option<Self> {
        let (right, parts) = scope.split_once(':')?;
        let mut parts = parts.split('/');
        let key_variables =
            |word: &str| variables(word).filter(|value| !has_wildcard(value.as_bytes()));
        let grant = Self {
            right: RIGHTS
                .into_iter()
                .find(|candidate| candidate.name() == right)?,
            vhost: Pattern::parse(parts.next()?, variables)?,
            name: Pattern::parse(parts.next()?, variables)?,
            key: Pattern::parse(parts.next().unwrap_or("*"), &key_variables)?,
        };
        parts.next().is_none().then_some(grant)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_short_string(self.right.name().as_bytes());
        for pattern in [&self.vhost, &self.name, &self.key] {
            pattern.encode(out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let right = reader.short_string().ok()?;
        Some(Self {
            right: RIGHTS
                .into_iter()
                .find(|candidate| candidate.name().as_bytes() == right)?,
            vhost: Pattern::decode(reader)?,
            name: Pattern::decode(reader)?,
            key: Pattern::decode(reader)?,
        })
    }
}

impl Pattern {
    /// Encodes the pattern. It writes the pieces instead of the text, so that a substituted value
    /// stays a literal.
    fn encode(&self, out: &mut Vec<u8>) {
        put_list(&self.pieces, Piece::encode, out);
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let pieces = read_list(reader, Piece::decode)?;
        Some(Self { pieces })
    }

    fn parse(text: &str, variables: Variables<'_>) -> Option<Self> {
        let pieces = text
            .split('*')
            .map(|piece| Piece::parse(piece, variables))
            .collect::<Option<_>>()?;
        Some(Self { pieces })
    }

    /// Whether the pattern consists only of `*` characters.
    fn matches_everything(&self) -> bool {
        self.pieces.len() > 1 && self.pieces.iter().all(|piece| piece.fragments == [b""])
    }

    /// Whether a routing or binding key matches. A pattern with `{vhost}` matches no key if the
    /// name of the virtual host contains a wildcard.
    fn matches_key(&self, key: &[u8], vhost: &[u8]) -> bool {
        let has_vhost_variable = self.pieces.iter().any(|piece| piece.fragments.len() > 1);
        !(has_vhost_variable && has_wildcard(vhost)) && self.matches(key, vhost)
    }

    /// Whether `text` matches the pattern, with `vhost` as the value of `{vhost}`.
    fn matches(&self, text: &[u8], vhost: &[u8]) -> bool {
        let mut pieces = self.pieces.iter();
        let Some(mut rest) = pieces
            .next()
            .and_then(|first| first.strip_from(text, vhost))
        else {
            return false;
        };
        let Some(last) = pieces.next_back() else {
            return rest.is_empty();
        };

        // The earliest match of each piece leaves the most text for the rest, so no backtracking is
        // needed.
        for piece in pieces {
            match suffixes(rest).find_map(|suffix| piece.strip_from(suffix, vhost)) {
                Some(after) => rest = after,
                None => return false,
            }
        }
        // The last piece must match at the very end of the text.
        suffixes(rest)
            .rev()
            .any(|suffix| last.strip_from(suffix, vhost) == Some(&[]))
    }
}

impl Piece {
    fn parse(text: &str, variables: Variables<'_>) -> Option<Self> {
        let fragments = text
            .split("{vhost}")
            .map(|fragment| parse_fragment(fragment, variables))
            .collect::<Option<_>>()?;
        Some(Self { fragments })
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_list(
            &self.fragments,
            |bytes, out| out.put_long_string(bytes),
            out,
        );
    }

    fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let fragments = read_list(reader, |reader| Some(reader.long_string().ok()?.to_vec()))?;
        Some(Self { fragments })
    }

    /// Returns the rest of `text` if it starts with this piece.
    fn strip_from<'t>(&self, text: &'t [u8], vhost: &[u8]) -> Option<&'t [u8]> {
        let mut rest = text;
        for (index, fragment) in self.fragments.iter().enumerate() {
            if index > 0 {
                rest = rest.strip_prefix(vhost)?;
            }
            rest = rest.strip_prefix(fragment.as_slice())?;
        }
        Some(rest)
    }
}

/// Percent-decodes text and substitutes its variables. Returns `None` for an invalid variable.
fn parse_fragment(mut text: &str, variables: Variables<'_>) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some((before, rest)) = text.split_once('{') {
        let (word, rest) = rest.split_once('}')?;
        bytes.extend(percent_decode_str(before));
        bytes.extend(variables(word)?.bytes());
        text = rest;
    }
    bytes.extend(percent_decode_str(text));
    Some(bytes)
}

fn suffixes(text: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    (0..=text.len()).filter_map(move |at| text.get(at..))
}

const RIGHTS: [Right; 3] = [Right::Configure, Right::Write, Right::Read];
