//! Parses mosquitto's ACL file.
//!
//! ```text
//! topic [ACCESS] FILTER     for the user named last; before the first, for anonymous clients
//! user NAME
//! pattern [ACCESS] FILTER   for everybody, with %c and %u for client identifier and user name
//! ```

use menzil_base::config::Access;

use super::{Pattern, Rule, TopicRules};

/// Reads it from the top down.
#[derive(Default)]
pub(super) struct Reader {
    user: Option<String>,
}

impl Reader {
    /// Takes a line that is no comment.
    pub(super) fn take(&mut self, line: &str, rules: &mut TopicRules) -> Result<(), String> {
        match first_word(line) {
            Some(("user", name)) => self.user = Some(name.to_owned()),
            Some(("pattern", rest)) => rules.of_everybody.push(rule(rest, Pattern::of_acl)?),
            Some(("topic", rest)) => {
                let list = match &self.user {
                    Some(user) => rules.of_user(user),
                    None => &mut rules.of_anonymous,
                };
                list.push(rule(rest, Pattern::plain)?);
            }
            _ => {
                return Err(
                    "write `user NAME`, `topic [ACCESS] FILTER` or `pattern [ACCESS] FILTER`"
                        .to_owned(),
                );
            }
        }
        Ok(())
    }
}

fn rule(text: &str, pattern_of: fn(&str) -> Result<Pattern, String>) -> Result<Rule, String> {
    let (access, filter) = match first_word(text) {
        None => (Access::ReadWrite, text),
        Some(("read", filter)) => (Access::Read, filter),
        Some(("write", filter)) => (Access::Write, filter),
        Some(("readwrite", filter)) => (Access::ReadWrite, filter),
        Some(("deny", filter)) => (Access::Deny, filter),
        Some((word, _)) => {
            return Err(format!(
                "{word:?} is not an access type: use read, write, readwrite or deny"
            ));
        }
    };
    Ok(Rule {
        pattern: pattern_of(filter)?,
        access,
        code: None,
    })
}

/// And the rest, which may have spaces.
fn first_word(text: &str) -> Option<(&str, &str)> {
    let (word, rest) = text.split_once([' ', '\t'])?;
    Some((word, rest.trim_ascii_start()))
}
