//! *Topic rules* restrict the topics that MQTT clients may read and write. They come from
//! `mqtt_topics`, and from Mosquitto's ACL and dynamic security files. Applying the rules to one
//! client yields that client's [`TopicRights`].
//!
//! A listener without topic rules restricts nothing.

mod access;
mod acl;
mod ordered;

use std::collections::BTreeMap;

use menzil_base::config::{Access, Settings};
use menzil_base::dynamic_security::DynamicSecurity;
use menzil_base::topic_pattern::{Pattern, Substitution};
use menzil_core::{SessionOwner, TopicRights};
use menzil_mqtt::codec::ReasonCode;

pub use access::TopicAccess;

/// The topic rules of all listeners.
#[derive(Debug, Default)]
pub struct TopicRules {
    common: Option<RuleSet>,
    /// The rules of the listeners that have their own files, by listener name. Other listeners use
    /// `common`.
    by_listener: BTreeMap<Vec<u8>, Option<RuleSet>>,
}

/// The rules of one listener, grouped by the clients that they apply to.
#[derive(Debug, Default)]
struct RuleSet {
    /// Whether there is an ACL file or `mqtt_topics`.
    has_acl_or_topics: bool,
    dynamic_security: Option<DynamicSecurity>,
    for_all_clients: Vec<Rule>,
    for_anonymous_clients: Vec<Rule>,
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
    /// Loads the rules. `None` if no listener has any, which allows everything. An error names the
    /// file and the line.
    pub fn load(settings: &Settings) -> Result<Option<Self>, String> {
        let mut rules = Self {
            common: RuleSet::load(settings, settings)?,
            by_listener: BTreeMap::new(),
        };
        for listener in settings.scoped_listeners()? {
            let rule_set = RuleSet::load(settings, &listener.settings)?;
            rules
                .by_listener
                .insert(listener.scope.into_bytes(), rule_set);
        }
        let has_any = rules.common.is_some() || rules.by_listener.values().any(Option::is_some);
        Ok(has_any.then_some(rules))
    }

    /// Returns the topic rights of a client on the listener named `scope`, or `None` if that
    /// listener has no rules. An anonymous client gets the rules of the user that it is mapped to,
    /// but has no name to substitute in patterns.
    pub fn client_rights(
        &self,
        scope: &[u8],
        client_id: &[u8],
        user: &[u8],
        is_anonymous: bool,
    ) -> Option<TopicRights> {
        let rules = self
            .by_listener
            .get(scope)
            .unwrap_or(&self.common)
            .as_ref()?;
        Some(rules.rights_of(client_id, user, is_anonymous))
    }

    /// Like [`Self::client_rights`], for the stored owner of a session.
    pub(crate) fn owner_rights(
        &self,
        scope: &[u8],
        client_id: &[u8],
        owner: &SessionOwner,
    ) -> Option<TopicRights> {
        let (user, is_anonymous) = match owner.unverified_name() {
            Some(given) => (given, false),
            None => (owner.name(), owner.is_anonymous()),
        };
        self.client_rights(scope, client_id, user.as_bytes(), is_anonymous)
    }
}

impl RuleSet {
    fn load(settings: &Settings, listener: &Settings) -> Result<Option<Self>, String> {
        let has_acl = !listener.mqtt_acl_file.as_os_str().is_empty();
        let mut rules = Self {
            has_acl_or_topics: has_acl || !settings.mqtt_topics.is_empty(),
            dynamic_security: DynamicSecurity::read(&listener.mqtt_dynamic_security_file)
                .map_err(|error| error.to_string())?,
            ..Self::default()
        };

        for configured in &settings.mqtt_topics {
            let rule = Rule {
                pattern: Pattern::from_settings(&configured.filter)?,
                access: configured.access,
                code: configured.code,
            };
            match &configured.users {
                None => rules.for_all_clients.push(rule),
                Some(users) => {
                    for user in users {
                        rules.user_rules_mut(user).push(rule.clone());
                    }
                }
            }
        }
        acl::read(listener, &mut rules)?;
        Ok((rules.has_acl_or_topics || rules.dynamic_security.is_some()).then_some(rules))
    }

    fn user_rules_mut(&mut self, user: &str) -> &mut Vec<Rule> {
        self.by_user.entry(user.into()).or_default()
    }

    fn rights_of(&self, client_id: &[u8], user: &[u8], is_anonymous: bool) -> TopicRights {
        let anonymous_rules = if is_anonymous {
            self.for_anonymous_clients.as_slice()
        } else {
            &[]
        };

        let user_rules = self.by_user.get(user).map_or_default(Vec::as_slice);
        let name = (!is_anonymous).then_some(user);
        let ordered = |file| {
            Box::new(ordered::rules_for_client(
                file,
                client_id,
                name,
                self.has_acl_or_topics,
            ))
        };
        let mut rights = TopicRights {
            ordered: self.dynamic_security.as_ref().map(ordered),
            ..TopicRights::default()
        };

        for rule in self
            .for_all_clients
            .iter()
            .chain(anonymous_rules)
            .chain(user_rules)
        {
            rule.add_to(&mut rights, client_id, name);
        }
        rights
    }
}

impl Rule {
    fn add_to(&self, rights: &mut TopicRights, client_id: &[u8], user: Option<&[u8]>) {
        // A filter is widened if a name cannot be substituted literally. It then matches more than
        // intended, so it may deny access but never grant it.
        match (self.access, self.pattern.substitute(client_id, user)) {
            (Access::Deny, Substitution::Exact(filter) | Substitution::Widened(filter)) => {
                let code = self
                    .code
                    .unwrap_or_else(|| ReasonCode::NotAuthorized.number());
                rights.denied.push((filter, code));
            }
            (Access::Read, Substitution::Exact(filter)) => rights.read.push(filter),
            (Access::Write, Substitution::Exact(filter)) => rights.write.push(filter),
            (Access::ReadWrite, Substitution::Exact(filter)) => {
                rights.read.push(filter.clone());
                rights.write.push(filter);
            }
            (_, Substitution::Widened(_) | Substitution::NoUser) => {}
        }
    }
}
