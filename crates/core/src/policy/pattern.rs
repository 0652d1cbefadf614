//! The pattern of a policy, a permission or a list filter: a PCRE expression over the bytes of a
//! name, with the meaning that it has in RabbitMQ.
//!
//! There are two regex engines: one runs in linear time, and the other backtracks up to a limit.
//! The module `translate` rewrites PCRE syntax into a subset that both read alike, and refuses what
//! it cannot express. The module `engine` chooses the linear engine if the pattern allows it.
//!
//! Invariant: whether a name matches, or exceeds the backtracking limit, depends only on the
//! pattern and the name, so recovery arrives at the same policies as the running broker did.

mod class;
mod engine;
mod escape;
mod group;
mod inclusion;
mod legacy;
mod set;
#[cfg(test)]
mod tests;
mod translate;

use std::sync::Arc;

use regex_lite::Regex;

use self::engine::{Engine, decode_latin1};
pub use self::inclusion::Inclusion;

/// A compiled pattern.
#[derive(Clone, Debug)]
pub enum Pattern {
    /// Matches every name.
    Always,
    /// Matches no name.
    Never,
    /// A regular expression in the legacy syntax of Menzil 0.1.0.
    Found(Regex),
    /// An expression with look-around in the syntax of Menzil 0.1.0.
    Ahead {
        /// The look-around part.
        ahead: Regex,
        /// Whether `ahead` must match (true) or must not match (false).
        is_wanted: bool,
        /// The rest of the expression.
        rest: Regex,
    },
    /// A PCRE expression.
    Pcre(Arc<Engine>),
}

/// Maximum length of a pattern, as in RabbitMQ.
pub(crate) const PATTERN_BYTES_MAX: usize = 1024;

impl Pattern {
    /// Compiles a pattern, or returns an error message.
    pub fn new(pattern: &[u8]) -> Result<Self, String> {
        Self::compile(pattern, false)
    }

    /// As [`Pattern::new`], ignoring the case of letters.
    pub fn caseless(pattern: &[u8]) -> Result<Self, String> {
        Self::compile(pattern, true)
    }

    /// Compiles a stored pattern that this or an earlier version has accepted. If it does not
    /// compile, it matches no name.
    pub fn stored(pattern: &[u8]) -> Self {
        // A pattern that is refused today may be valid in the syntax of Menzil 0.1.0.
        let is_caseless = false;
        let compiled = Self::new(pattern)
            .ok()
            .or_else(|| legacy::compile_legacy_pattern(pattern, is_caseless));
        compiled.unwrap_or(Self::Never)
    }

    fn compile(pattern: &[u8], is_caseless: bool) -> Result<Self, String> {
        if matches!(pattern, b"" | b".*" | b"^" | b"^.*") {
            return Ok(Self::Always);
        }
        match Engine::new(pattern, is_caseless) {
            Ok(engine) => Ok(Self::Pcre(Arc::new(engine))),
            // `(?R)` is recursion in PCRE but a flag in the syntax of Menzil 0.1.0, so do not fall
            // back to that syntax.
            Err(error) if decode_latin1(pattern).contains("(?R)") => Err(error),
            Err(error) => legacy::compile_legacy_pattern(pattern, is_caseless).ok_or(error),
        }
    }

    /// Whether a name matches. A name that exceeds the backtracking limit counts as not matching.
    pub fn is_match(&self, name: &[u8]) -> bool {
        self.try_match(name) == Some(true)
    }

    /// Returns whether a name matches, or `None` if the backtracking limit is exceeded.
    pub fn try_match(&self, name: &[u8]) -> Option<bool> {
        Some(match self {
            Self::Always => true,
            Self::Never => false,
            Self::Found(regex) => regex.is_match(&decode_latin1(name)),
            Self::Ahead {
                ahead,
                is_wanted,
                rest,
            } => {
                let name = decode_latin1(name);
                ahead.is_match(&name) == *is_wanted && rest.is_match(&name)
            }
            Self::Pcre(engine) => engine.try_match(name)?,
        })
    }

    pub(crate) fn needs_backtracking(&self) -> bool {
        matches!(self, Self::Pcre(engine) if engine.needs_backtracking())
    }
}
