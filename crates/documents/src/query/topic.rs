//! `$topic`: an MQTT topic filter (MQTT 5.0, section 4.7).

use super::syntax::operand_error;
use super::value::Value;
use crate::Error;

const BYTES_MAX: usize = 65_535;

pub(super) struct TopicFilter(String);

impl TopicFilter {
    pub(super) fn parse(operand: &Value) -> Result<Self, Error> {
        let filter = operand.as_str().filter(|text| is_valid(text)).ok_or_else(|| {
            let form = "an MQTT topic filter such as \"site/+/temp\" or \"site/s1/#\", in which + \
                        and # are whole levels and # is the last";
            operand_error("$topic", form)
        })?;
        Ok(Self(filter.to_owned()))
    }

    pub(super) fn matches(&self, topic: &str) -> bool {
        crate::document::filter_matches(&self.0, topic)
    }

    /// The only topic that matches, if there are no wildcards.
    pub(super) fn exact_topic(&self) -> Option<&str> {
        if self.0.contains(['+', '#']) {
            None
        } else {
            Some(&self.0)
        }
    }

    /// What every matching topic starts with. `a/#` also matches `a`.
    pub(super) fn prefix(&self) -> &str {
        let filter = self.0.strip_suffix("/#").unwrap_or(&self.0);
        filter.split(['+', '#']).next().unwrap_or("")
    }
}

fn is_valid(filter: &str) -> bool {
    if filter.is_empty() || filter.len() > BYTES_MAX {
        return false;
    }
    let last = filter.split('/').count() - 1;
    filter
        .split('/')
        .enumerate()
        .all(|(index, level)| match level {
            "+" => true,
            "#" => index == last,
            _ => !level.contains(['+', '#', '\0']),
        })
}
