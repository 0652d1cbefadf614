//! The pattern syntax of Menzil 0.1.0, which is that of `regex-lite` with a few forms of
//! look-around. It reads the patterns that 0.1.0 accepted and PCRE does not, such as `\u0041`.

use super::Pattern;
use super::engine::{latin1, linear};

/// `None` if 0.1.0 refused the pattern.
pub(super) fn compile(pattern: &[u8], is_caseless: bool) -> Option<Pattern> {
    let compile = |text: &str| linear(text, is_caseless);
    let text = latin1(pattern);
    if let Some((unwanted, rest)) = negation(&text) {
        return Some(Pattern::Ahead {
            ahead: compile(&unwanted)?,
            is_wanted: false,
            rest: compile(rest)?,
        });
    }
    let Some((ahead, is_wanted, rest)) = look_ahead(&text) else {
        return Some(Pattern::Found(compile(&text)?));
    };
    Some(Pattern::Ahead {
        ahead: compile(&format!("^(?:{ahead})"))?,
        is_wanted,
        rest: compile(&format!("^(?:{rest})"))?,
    })
}

/// What a pattern looks ahead for at its beginning, whether it wants it, and what follows. `None`
/// where it does not begin so, or has alternatives outside of any group: those that come later
/// do not look.
fn look_ahead(text: &str) -> Option<(&str, bool, &str)> {
    let inner = text.strip_prefix("^(?")?;
    let (inner, is_wanted) = match inner.strip_prefix('!') {
        Some(inner) => (inner, false),
        None => (inner.strip_prefix('=')?, true),
    };
    let end = closing(inner, ')')?;
    let (ahead, rest) = inner.split_at_checked(end)?;
    let rest = rest.get(1..)?;
    closing(rest, '|')
        .is_none()
        .then_some((ahead, is_wanted, rest))
}

/// Of "does not contain" and "does not end with": what is not to be found, and what is.
fn negation(text: &str) -> Option<(String, &'static str)> {
    let forms = [
        ("^((?!", ").)*$", "", "^.*$"),
        ("^(?:(?!", ").)*$", "", "^.*$"),
        ("^.*(?<!", ")$", "$", "^.*$"),
        (".*(?<!", ")$", "$", ""),
        ("(?<!", ")$", "$", ""),
    ];
    forms.into_iter().find_map(|(before, after, anchor, rest)| {
        let inner = text.strip_prefix(before)?;
        let (unwanted, end) = inner.split_at_checked(closing(inner, ')')?)?;
        (end == after).then(|| (format!("(?:{unwanted}){anchor}"), rest))
    })
}

/// The first place of a character that stands in no group and no class.
fn closing(text: &str, wanted: char) -> Option<usize> {
    let (mut depth, mut class) = (0_u32, None);
    let mut characters = text.char_indices();
    while let Some((place, character)) = characters.next() {
        match (character, class) {
            ('\\', _) => {
                characters.next();
            }
            // A bracket that comes first in a class stands for itself.
            (']', Some(start)) if place > start => class = None,
            (_, Some(_)) => {}
            ('[', None) => {
                let negated = text.get(place + 1..)?.starts_with('^');
                class = Some(place + 1 + usize::from(negated));
            }
            _ if character == wanted && depth == 0 => return Some(place),
            ('(', None) => depth += 1,
            (')', None) => depth = depth.saturating_sub(1),
            (_, None) => {}
        }
    }
    None
}
