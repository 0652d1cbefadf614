//! Topic rules from the settings and the ACL file, and the access that they give one client.
//!
//! With neither configured, the rules restrict nothing.

mod acl;

use std::collections::BTreeMap;

use menzil_base::config::{Access, Settings};
use menzil_base::topic_pattern::{Filled, Pattern};
use menzil_core::TopicRights;
use menzil_mqtt::codec::ReasonCode;

/// All topic rules, grouped by the clients that they apply to.
#[derive(Debug, Default)]
pub struct TopicRules {
    of_everybody: Vec<Rule>,
    of_anonymous: Vec<Rule>,
    by_user: BTreeMap<Vec<u8>, Vec<Rule>>,
}

#[derive(Clone, Debug)]
struct Rule {
    pattern: Pattern,
    access: Access,
    /// The SUBACK reason code if the rule denies a subscription.
    code: Option<u8>,
}

impl TopicRules {
    /// Loads the rules. `None` if neither rules nor a file are set, which allows everything. An
    /// error names the file and the line.
    pub fn load(settings: &Settings) -> Result<Option<Self>, String> {
        if settings.mqtt_topics.is_empty() && settings.mqtt_acl_file.as_os_str().is_empty() {
            return Ok(None);
        }
        let mut rules = Self::default();
        for written in &settings.mqtt_topics {
            let rule = Rule {
                pattern: Pattern::of_settings(&written.filter)?,
                access: written.access,
                code: written.code,
            };
            match &written.users {
                None => rules.of_everybody.push(rule),
                Some(users) => users
                    .iter()
                    .for_each(|user| rules.of_user(user).push(rule.clone())),
            }
        }
        acl::read(settings, &mut rules)?;
        Ok(Some(rules))
    }

    fn of_user(&mut self, user: &str) -> &mut Vec<Rule> {
        self.by_user.entry(user.into()).or_default()
    }

    /// The topic permissions of a client. An anonymous client gets the rules of the user that it is
    /// mapped to, but has no name to substitute in patterns.
    pub fn rights_of(&self, client_id: &[u8], user: &[u8], is_anonymous: bool) -> TopicRights {
        let lists = [
            Some(&self.of_everybody),
            is_anonymous.then_some(&self.of_anonymous),
            self.by_user.get(user),
        ];
        let mut rights = TopicRights::default();
        for rule in lists.into_iter().flatten().flatten() {
            match (
                rule.access,
                rule.pattern
                    .fill(client_id, (!is_anonymous).then_some(user)),
            ) {
                (Access::Deny, Filled::Whole(filter) | Filled::Wider(filter)) => {
                    let code = rule
                        .code
                        .unwrap_or_else(|| ReasonCode::NotAuthorized.number());
                    rights.denied.push((filter, code));
                }
                (Access::Read, Filled::Whole(filter)) => rights.read.push(filter),
                (Access::Write, Filled::Whole(filter)) => rights.write.push(filter),
                (Access::ReadWrite, Filled::Whole(filter)) => {
                    rights.read.push(filter.clone());
                    rights.write.push(filter);
                }
                (_, Filled::Wider(_) | Filled::Nothing) => {}
            }
        }
        rights
    }
}
