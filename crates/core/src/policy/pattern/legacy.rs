//! The pattern syntax of Menzil 0.1.0, which is that of `regex-lite` with a few forms of
//! look-around. It reads the patterns that 0.1.0 accepted and PCRE does not, such as `\u0041`.

use super::Pattern;
use super::engine::{compile_linear, decode_latin1};

/// Compiles a pattern as 0.1.0 did. Returns `None` if 0.1.0 refused it.
pub(super) fn compile_legacy_pattern(pattern: &[u8], is_caseless: bool) -> Option<Pattern> {
    let compile = |text: &str| compile_linear(text, is_caseless);
    let text = decode_latin1(pattern);
    if let Some((unwanted, rest)) = parse_negated_pattern(&text) {
        return Some(Pattern::Ahead {
            ahead: compile(&unwanted)?,
            is_wanted: false,
            rest: compile(rest)?,
        });
    }
    let Some((ahead, is_wanted, rest)) = split_leading_look_ahead(&text) else {
        return Some(Pattern::Found(compile(&text)?));
    };
    Some(Pattern::Ahead {
        ahead: compile(&format!("^(?:{ahead})"))?,
        is_wanted,
        rest: compile(&format!("^(?:{rest})"))?,
    })
}

/// Splits a pattern that starts with a look-ahead into the look-ahead, whether it is positive, and
/// the rest. Returns `None` for other patterns, and if there is a top-level `|`, because the
/// look-ahead would not apply to later alternatives.
fn split_leading_look_ahead(text: &str) -> Option<(&str, bool, &str)> {
    let inner = text.strip_prefix("^(?")?;
    let (inner, is_wanted) = match inner.strip_prefix('!') {
        Some(inner) => (inner, false),
        None => (inner.strip_prefix('=')?, true),
    };
    let end = find_outside_groups(inner, ')')?;
    let (ahead, rest) = inner.split_at_checked(end)?;
    let rest = rest.get(1..)?;
    find_outside_groups(rest, '|')
        .is_none()
        .then_some((ahead, is_wanted, rest))
}

/// Recognizes the "does not contain" and "does not end with" idioms. Returns the expression that
/// must not match and the one that must.
fn parse_negated_pattern(text: &str) -> Option<(String, &'static str)> {
    // Each form lists the text before and after the unwanted expression, the anchor to append to
    // that expression, and the expression that the name must match.
    let forms = [
        ("^((?!", ").)*$", "", "^.*$"),
        ("^(?:(?!", ").)*$", "", "^.*$"),
        ("^.*(?<!", ")$", "$", "^.*$"),
        (".*(?<!", ")$", "$", ""),
        ("(?<!", ")$", "$", ""),
    ];
    forms
        .into_iter()
        .find_map(|(prefix, suffix, anchor, rest)| {
            let inner = text.strip_prefix(prefix)?;
            let (unwanted, end) = inner.split_at_checked(find_outside_groups(inner, ')')?)?;
            (end == suffix).then(|| (format!("(?:{unwanted}){anchor}"), rest))
        })
}

/// Returns the first position of `delimiter` outside any group or character class.
fn find_outside_groups(text: &str, delimiter: char) -> Option<usize> {
    let mut depth = 0_u32;
    // Inside a character class, this is the position of the first member of the class.
    let mut class_start = None;
    let mut characters = text.char_indices();
    while let Some((position, character)) = characters.next() {
        match (character, class_start) {
            ('\\', _) => {
                characters.next();
            }
            // A `]` at the start of a class is a literal.
            (']', Some(start)) if position > start => class_start = None,
            (_, Some(_)) => {}
            ('[', None) => {
                let negated = text.get(position + 1..)?.starts_with('^');
                class_start = Some(if negated { position + 2 } else { position + 1 });
            }
            _ if character == delimiter && depth == 0 => return Some(position),
            ('(', None) => depth += 1,
            (')', None) => depth = depth.saturating_sub(1),
            (_, None) => {}
        }
    }
    None
}
