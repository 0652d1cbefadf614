//! `$topic`: an MQTT topic filter (MQTT 5.0, section 4.7).

use super::syntax::needs;
use super::value::Value;
use crate::Error;

const BYTES_MAX: usize = 65_535;

pub(super) struct TopicFilter(String);

impl TopicFilter {
    pub(super) fn parse(operand: &Value) -> Result<Self, Error> {
        let is_valid = |filter: &&str| {
            let last = filter.split('/').count() - 1;
            let mut levels = filter.split('/').enumerate();
            (1..=BYTES_MAX).contains(&filter.len())
                && levels.all(|(at, level)| {
                    level == "+" || level == "#" && at == last || !level.contains(['+', '#', '\0'])
                })
        };
        let filter = operand.as_str().filter(is_valid).ok_or_else(|| {
            let form = "an MQTT topic filter such as \"site/+/temp\" or \"site/s1/#\", in which + \
                        and # are whole levels and # is the last";
            needs("$topic", form)
        })?;
        Ok(Self(filter.to_owned()))
    }

    pub(super) fn matches(&self, topic: &str) -> bool {
        // MQTT-4.7.2-1
        if topic.starts_with('$') && self.0.starts_with(['+', '#']) {
            return false;
        }
        let mut levels = topic.split('/');
        for wanted in self.0.split('/') {
            match levels.next() {
                _ if wanted == "#" => return true,
                Some(level) if wanted == "+" || wanted == level => {}
                _ => return false,
            }
        }
        levels.next().is_none()
    }

    /// The only topic that matches, if there are no wildcards.
    pub(super) fn exact(&self) -> Option<&str> {
        Some(self.0.as_str()).filter(|filter| !filter.contains(['+', '#']))
    }

    /// What every matching topic starts with. `a/#` also matches `a`.
    pub(super) fn prefix(&self) -> &str {
        let filter = self.0.strip_suffix("/#").unwrap_or(&self.0);
        filter.split(['+', '#']).next().unwrap_or("")
    }
}
