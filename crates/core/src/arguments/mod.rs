//! Parsing, comparison and display of argument values. Shared by queues, exchanges, bindings and
//! policies, and independent of all of them.

mod equivalence;
mod extensions;
mod levels;
mod parser;
mod replay;
mod retention;
mod term;
mod time;

pub(crate) use equivalence::{RedeclaredObject, compare_argument, compare_flag, compare_text};
pub(crate) use extensions::{
    ArgumentTarget, check_extension_arguments, invalid_argument, misplaced_arguments,
};
pub(crate) use levels::check_argument_levels;
#[cfg(test)]
pub(crate) use levels::has_level;
pub(crate) use parser::{ArgumentParser, as_string};
pub(crate) use replay::ReplayStart;
pub(crate) use retention::Retention;
pub(crate) use term::{ErlangTerm, display_value};
pub(crate) use time::{
    TTL_MAX, integer_in_range, interval_to_milliseconds, parse_duration_value, parse_expiration,
};
