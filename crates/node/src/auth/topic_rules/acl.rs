//! Parses mosquitto's ACL file.
//!
//! ```text
//! topic [ACCESS] FILTER     for the user named last; before the first, for anonymous clients
//! user NAME
//! pattern [ACCESS] FILTER   for everybody, with %c and %u for client identifier and user name
//! ```
//!
//! Invariant: a line that is probably a mistake, such as one with quotes or a trailing comment,
//! causes an error or a warning.

use menzil_base::config::{ANONYMOUS, Access, Settings};
use menzil_base::lines::{LineLocation, find_invisible_character, read_lines};
use menzil_base::topic_pattern::Substitution;
use menzil_core::overlaps;
use menzil_model::Escaped;

use super::{Pattern, Rule, RuleSet};

/// Adds the rules of `mqtt_acl_file`. An error names the file and the line.
pub(super) fn read(settings: &Settings, rules: &mut RuleSet) -> Result<(), String> {
    let mut user = None::<String>;
    let mut denying_patterns = Vec::new();
    let path = &settings.mqtt_acl_file;
    read_lines("mqtt_acl_file", path, |line, location| {
        if let Some(character) = find_invisible_character(line) {
            return Err(format!(
                "the line has the invisible character {character}: delete it, or type a plain \
                 space in its place"
            ));
        }
        match split_first_word(line) {
            Some(("user", name)) => {
                warn_about_user_line(name, settings, location);
                user = Some(name.to_owned());
            }
            Some(("pattern", rest)) => {
                if let Some(rule) = parse_rule(rest, Pattern::from_acl, location)? {
                    if matches!(rule.access, Access::Deny) {
                        denying_patterns.push((rule.pattern.clone(), location));
                    }
                    rules.for_all_clients.push(rule);
                }
            }
            Some(("topic", rest)) => {
                if rest.contains("%c") || rest.contains("%u") {
                    location.warn("%c and %u are replaced only in `pattern` lines", &[]);
                }
                let list = match &user {
                    Some(user) => rules.user_rules_mut(user),
                    None => &mut rules.for_anonymous_clients,
                };
                list.extend(parse_rule(rest, Pattern::without_placeholders, location)?);
            }
            _ => return Err(SYNTAX_ERROR.to_owned()),
        }
        Ok(())
    })?;
    for (pattern, location) in denying_patterns {
        warn_about_overlap(&pattern, rules, location);
    }
    Ok(())
}

/// Warns about a `user` line that may not mean what its author intended.
fn warn_about_user_line(name: &str, settings: &Settings, location: LineLocation<'_>) {
    let message = if name == ANONYMOUS || settings.is_mqtt_anonymous_user(name.as_bytes()) {
        "this user's rules also apply to anonymous clients that are listed under this name, \
         unlike in mosquitto: see mqtt_anonymous_user"
    } else if has_comment(name) || is_quoted(name) {
        "the comment or the quotes are part of the user name: remove them"
    } else {
        return;
    };
    location.warn(message, &[("user", &name)]);
}

/// Parses `[ACCESS] FILTER`. Returns `None` for a line without effect.
fn parse_rule(
    text: &str,
    parse_pattern: fn(&str) -> Result<Pattern, String>,
    location: LineLocation<'_>,
) -> Result<Option<Rule>, String> {
    let (access_word, filter) = split_first_word(text).unwrap_or(("readwrite", text));
    if has_comment(filter) || filter.starts_with("# ") {
        return Err("a comment needs a line of its own: move it above this line".to_owned());
    }

    let access = parse_access(access_word).ok_or_else(|| {
        format!("{access_word:?} is not an access type: use read, write, readwrite or deny")
    })?;
    let warn = |message: &str| location.warn(message, &[("filter", &filter)]);
    if filter.starts_with("$share/") {
        warn("the rule has no effect, because rules apply to topics: omit $share/NAME/");
        return Ok(None);
    }

    let lacks_topic = parse_access(text).is_some();
    let has_tab_separator = text
        .strip_prefix(access_word)
        .is_some_and(|rest| rest.starts_with('\t'));
    if lacks_topic {
        warn("the rule has no topic, so it allows the topic with this name: add the topic");
    } else if is_quoted(filter) {
        warn("the quotes are part of the topic: remove them");
    } else if has_tab_separator {
        warn("the rule applies, but mosquitto takes the tab as part of the topic: use a space");
    }
    Ok(Some(Rule {
        pattern: parse_pattern(filter)?,
        access,
        code: None,
    }))
}

/// Warns if a `pattern deny` overrides a user's own rule, which wins in mosquitto.
fn warn_about_overlap(denying: &Pattern, rules: &RuleSet, location: LineLocation<'_>) {
    let named_users = rules
        .by_user
        .iter()
        .map(|(user, user_rules)| (Some(user.as_slice()), user_rules));
    for (user, user_rules) in named_users.chain([(None, &rules.for_anonymous_clients)]) {
        let Some(denied) = filter_for_any_client(denying, user) else {
            continue;
        };
        let mut allowed = user_rules
            .iter()
            .filter(|rule| !matches!(rule.access, Access::Deny))
            .filter_map(|rule| filter_for_any_client(&rule.pattern, user));
        if let Some(filter) = allowed.find(|filter| overlaps(filter, &denied)) {
            let user = Escaped(user.unwrap_or(ANONYMOUS.as_bytes()));
            return location.warn(
                "this `pattern deny` overrides a user's own rule, unlike in mosquitto: to keep \
                 that access, write `topic deny` for the other users instead",
                &[("user", &user), ("allowed", &Escaped(&filter))],
            );
        }
    }
}

/// The filter with `+` for each level that depends on the client identifier.
fn filter_for_any_client(pattern: &Pattern, user: Option<&[u8]>) -> Option<Vec<u8>> {
    // NUL stands in for the client identifier, because no filter contains it.
    let (Substitution::Exact(filter) | Substitution::Widened(filter)) =
        pattern.substitute(b"\0", user)
    else {
        return None;
    };
    let levels = filter.split(|byte| *byte == b'/').map(|level| {
        if level.contains(&0) {
            b"+".as_slice()
        } else {
            level
        }
    });
    Some(levels.collect::<Vec<_>>().join(&b'/'))
}

fn parse_access(access_word: &str) -> Option<Access> {
    match access_word {
        "read" => Some(Access::Read),
        "write" => Some(Access::Write),
        "readwrite" => Some(Access::ReadWrite),
        "deny" => Some(Access::Deny),
        _ => None,
    }
}

fn has_comment(text: &str) -> bool {
    text.contains(" #") || text.contains("\t#")
}

fn is_quoted(text: &str) -> bool {
    const QUOTES: [char; 6] = ['"', '\'', '“', '”', '‘', '’'];
    text.starts_with(QUOTES) && text.ends_with(QUOTES)
}

/// The first word and the rest, which may have spaces.
fn split_first_word(text: &str) -> Option<(&str, &str)> {
    let (word, rest) = text.split_once([' ', '\t'])?;
    Some((word, rest.trim_ascii_start()))
}

const SYNTAX_ERROR: &str =
    "write `user NAME`, `topic [ACCESS] FILTER` or `pattern [ACCESS] FILTER`";
