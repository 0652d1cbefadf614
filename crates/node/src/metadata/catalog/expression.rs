//! The regular expression of a permission, compiled on first use.
//!
//! Invariant: a value substituted for a variable matches only itself.

use std::fmt::Write as _;
use std::sync::{Arc, Once, OnceLock};

use menzil_base::log;
use menzil_base::topic_pattern::has_wildcard;
use menzil_core::Pattern;
use menzil_model::Escaped;
use serde::{Deserialize, Serialize};

/// A regular expression in its original text, compiled on first use.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Expression {
    text: String,
    #[serde(skip)]
    compiled: OnceLock<Box<Pattern>>,
    /// Ensures that an exceeded backtracking limit is logged only once for all copies.
    #[serde(skip, default = "new_once")]
    backtracking_warning: Arc<Once>,
}

impl Expression {
    pub fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            compiled: OnceLock::new(),
            backtracking_warning: new_once(),
        }
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Validates the expression. The error names the field.
    pub(crate) fn check(&self, field: &str) -> Result<(), String> {
        if self.text.len() > TEXT_BYTES_MAX {
            return Err(format!(
                "{field}: invalid_regexp: it is longer than {TEXT_BYTES_MAX} bytes"
            ));
        }
        // Variables are not valid regular expressions, so each gets a placeholder value.
        let expanded = self.expand_variables([Some(b"x"); 3]);
        Pattern::new(expanded.text.as_bytes())
            .map(drop)
            .map_err(|error| format!("{field}: invalid_regexp: {error}"))
    }

    /// Whether the expression matches anywhere in `name`. The empty expression means `^$`.
    pub(crate) fn is_match(&self, name: &[u8]) -> bool {
        if self.text.is_empty() {
            return name.is_empty();
        }
        let compile = || Box::new(Pattern::stored(self.text.as_bytes()));
        let Some(is_match) = self.compiled.get_or_init(compile).try_match(name) else {
            self.backtracking_warning.call_once(|| {
                log::warn(
                    "access denied: a permission's pattern exceeded the backtracking limit; \
                     simplify the pattern",
                    &[("pattern", &self.text), ("name", &Escaped(name))],
                );
            });
            return false;
        };
        is_match
    }

    /// Whether it is one of the usual ways to say "everything".
    pub(crate) fn matches_everything(&self) -> bool {
        matches!(self.text.as_str(), ".*" | "^.*" | "^")
    }

    /// Whether it is one of the usual ways to grant nothing.
    pub(crate) fn matches_nothing(&self) -> bool {
        matches!(self.text.as_str(), "" | "^$")
    }

    pub(crate) fn has_variables(&self) -> bool {
        VARIABLES
            .iter()
            .any(|variable| self.text.contains(variable))
    }

    /// Substitutes the user, virtual host and client identifier for their variables, as literals. A
    /// missing value matches nothing. Neither does a value with a wildcard, because a client could
    /// otherwise name itself `#` and subscribe to everything.
    pub(crate) fn expand_variables(&self, values: [Option<&[u8]>; 3]) -> Self {
        let mut text = self.text.clone();
        for (variable, value) in VARIABLES.into_iter().zip(values) {
            let literal = match value {
                Some(value) if !has_wildcard(value) => hex_escaped(value),
                _ => NEVER_MATCHES.to_owned(),
            };
            text = replace_variable(&text, variable, &format!("(?:{literal})"));
        }
        Self {
            text,
            compiled: OnceLock::new(),
            backtracking_warning: Arc::clone(&self.backtracking_warning),
        }
    }
}

/// Escapes every byte, so that the result matches only `value`.
fn hex_escaped(value: &[u8]) -> String {
    let mut escaped = String::new();
    for byte in value {
        let _ = write!(escaped, r"\x{byte:02x}");
    }
    escaped
}

fn new_once() -> Arc<Once> {
    Arc::new(Once::new())
}

/// Replaces a variable by a group. Between `\Q` and `\E`, the quotation is closed around it.
fn replace_variable(text: &str, variable: &str, group: &str) -> String {
    let mut parts = text.split(variable);
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        if ends_quoted(&result) {
            result.push_str(r"\E");
            result.push_str(group);
            result.push_str(r"\Q");
        } else {
            result.push_str(group);
        }
        result.push_str(part);
    }
    result
}

/// Whether the text has a `\Q` without its `\E`.
fn ends_quoted(text: &str) -> bool {
    let mut rest = text.as_bytes();
    let mut is_quoted = false;
    loop {
        rest = match rest {
            [] => return is_quoted,
            [b'\\', b'Q', after @ ..] if !is_quoted => {
                is_quoted = true;
                after
            }
            [b'\\', b'E', after @ ..] if is_quoted => {
                is_quoted = false;
                after
            }
            // Outside a quotation, a backslash escapes the next byte.
            [b'\\', _, after @ ..] if !is_quoted => after,
            [_, after @ ..] => after,
        };
    }
}

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

const VARIABLES: [&str; 3] = ["{username}", "{vhost}", "{client_id}"];
/// A pattern that matches nothing, because it requires a byte before the start of the text.
const NEVER_MATCHES: &str = r"\x00\A";
const TEXT_BYTES_MAX: usize = 4096;
