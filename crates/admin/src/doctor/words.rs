//! Numbers, durations, names and commands as they appear in findings.

use menzil_model::{Name, text_of};

/// Formats a number with thousands separators, as in `12,345`.
pub(crate) fn format_number(value: u64) -> String {
    match value {
        0..1000 => value.to_string(),
        _ => format!("{},{:03}", format_number(value / 1000), value % 1000),
    }
}

/// Formats a number with its noun, as in `1 message` or `2,000 messages`.
pub(crate) fn format_count(value: u64, noun: &str) -> String {
    let plural = if value == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", format_number(value))
}

/// Formats a duration in one unit, as in `45 s`, `14 min`, `3 h` or `5 days`.
pub(crate) fn format_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{} s", seconds.max(1)),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format_count(seconds / 86_400, "day"),
    }
}

/// Formats a size in the largest unit that leaves two digits, as in `512 KiB` or `1,200 MiB`.
pub(super) fn format_size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let fitting = units.into_iter().find(|(shift, _)| bytes >> shift >= 10);
    let (shift, unit) = fitting.unwrap_or((0, "bytes"));
    format!("{} {unit}", format_number(bytes >> shift))
}

/// Puts a name in single quotes, and escapes control and text direction characters. Backticks are
/// escaped too, because findings use them to mark commands that the user can copy.
pub(crate) fn quoted(name: impl AsRef<[u8]>) -> String {
    format!("'{}'", text_of(name.as_ref()).escape_debug())
        .replace("\\\"", "\"")
        .replace('`', "\\u{60}")
}

/// Quotes a name as one shell argument. Clients choose the names, so a pasted command must not
/// execute any part of one.
pub(super) fn shell_quote(name: impl AsRef<[u8]>) -> String {
    let bytes = name.as_ref();
    let is_plain = |character: char| character.is_alphanumeric() || "_-./:@".contains(character);
    // A backtick would end the command where it stands in a sentence.
    let is_quotable =
        |character: char| matches!(character, ' '..='~') && !"'`\\".contains(character);
    match str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && text.chars().all(is_plain) => text.to_owned(),
        Ok(text)
            if text
                .chars()
                .all(|character| is_plain(character) || is_quotable(character)) =>
        {
            format!("'{text}'")
        }
        _ => {
            let escape = |byte: &u8| match char::from(*byte) {
                character if is_quotable(character) => character.to_string(),
                _ => format!("\\x{byte:02x}"),
            };
            format!("$'{}'", bytes.iter().map(escape).collect::<String>())
        }
    }
}

/// The option that selects a virtual host, after a space; empty for the default one.
pub(super) fn vhost_option(vhost: &Name) -> String {
    if vhost.as_bytes() == b"/" {
        String::new()
    } else {
        format!(" --vhost {}", shell_quote(vhost))
    }
}
