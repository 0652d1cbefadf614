//! The regular expression of a permission, compiled on first use.
//!
//! Invariant: a value substituted for a variable matches only itself.

use std::sync::OnceLock;

use menzil_base::topic_pattern::has_wildcard;
use menzil_core::Pattern;
use serde::{Deserialize, Serialize};

/// As it was written; compiled when it is first needed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Expression {
    text: String,
    #[serde(skip)]
    compiled: OnceLock<Box<Pattern>>,
}

impl Expression {
    pub fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            compiled: OnceLock::new(),
        }
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// The error names the field.
    pub(crate) fn check(&self, field: &str) -> Result<(), String> {
        if self.text.len() > BYTES_MAX {
            return Err(format!(
                "{field}: invalid_regexp: it is longer than {BYTES_MAX} bytes"
            ));
        }
        let compiled = self.filled([Some(b"x"); 3]).compile();
        compiled
            .map(drop)
            .map_err(|why| format!("{field}: invalid_regexp: {why}"))
    }

    /// Whether it is found anywhere in the name. The empty one stands for `^$`.
    pub(crate) fn is_match(&self, name: &[u8]) -> bool {
        if self.text.is_empty() {
            return name.is_empty();
        }
        let compile = || Box::new(self.compile().unwrap_or(Pattern::Never));
        self.compiled.get_or_init(compile).is_match(name)
    }

    /// Whether it is one of the usual ways to say "everything".
    pub(crate) fn is_everything(&self) -> bool {
        matches!(self.text.as_str(), ".*" | "^.*" | "^")
    }

    /// Whether it is one of the usual ways to grant nothing.
    pub(crate) fn is_nothing(&self) -> bool {
        matches!(self.text.as_str(), "" | "^$")
    }

    pub(crate) fn has_variables(&self) -> bool {
        VARIABLES
            .iter()
            .any(|variable| self.text.contains(variable))
    }

    /// With user, virtual host and client identifier in the places of their variables, each standing
    /// for itself. One that is missing matches nothing; nor does one with a wildcard, or a client
    /// could call itself `#`.
    pub(crate) fn filled(&self, values: [Option<&[u8]>; 3]) -> Self {
        let mut text = self.text.clone();
        for (variable, value) in VARIABLES.into_iter().zip(values) {
            let value = value.filter(|value| !has_wildcard(value));
            let literal = value.map_or_else(
                || r"\b\B".to_owned(),
                |value| {
                    value
                        .iter()
                        .map(|byte| format!(r"\x{byte:02x}"))
                        .collect::<Vec<_>>()
                        .concat()
                },
            );
            text = text.replace(variable, &format!("(?:{literal})"));
        }
        Self::new(text)
    }

    fn compile(&self) -> Result<Pattern, String> {
        Pattern::new(self.text.as_bytes())
    }
}

impl PartialEq for Expression {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

const VARIABLES: [&str; 3] = ["{username}", "{vhost}", "{client_id}"];
const BYTES_MAX: usize = 4096;
