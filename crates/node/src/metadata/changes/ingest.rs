//! Changes to ingest rules. An *ingest rule* selects messages to store as documents in a database
//! table, which is called a *collection*. The rule acts with the permissions of its *creator*, the
//! user who set it.

use menzil_base::config::IngestRule;
use menzil_model::Name;

use super::{CatalogDraft, ChangeError};
use crate::metadata::catalog::link::INGEST_RULE;
use crate::metadata::ingest_rules;

impl CatalogDraft<'_> {
    /// Sets a rule, and returns whether it is new. Call [`CatalogDraft::check_ingest_rules`] after
    /// setting the last rule.
    pub fn set_ingest_rule(
        &mut self,
        mut rule: IngestRule,
        creator: Option<String>,
    ) -> Result<bool, ChangeError> {
        let vhost = self.vhost_name(&rule.vhost.take().unwrap_or_default())?;
        rule.check()?;
        // Exported definitions include the rules of the settings. Importing those changes nothing.
        if ingest_rules::configured(self.settings, &vhost).contains(&rule) {
            return Ok(false);
        }
        self.check_not_configured(&vhost, rule.name())?;
        if rule.has_sensor_options() && !ingest_rules::supports_sensor_readings(&self.catalog) {
            return Err(ChangeError::from(format!(
                "ingest rule {:?} has fields that release 0.2.0 cannot read: upgrade and start all \
                 nodes of the cluster first",
                rule.name()
            )));
        }
        if rule.has_device_options() && !ingest_rules::supports_device_options(&self.catalog) {
            return Err(ChangeError::from(format!(
                "ingest rule {:?} has fields that release 0.3.0 cannot read: upgrade and start all \
                 nodes of the cluster first",
                rule.name()
            )));
        }
        self.set_creator(
            [
                vhost.as_bytes(),
                INGEST_RULE.as_bytes(),
                rule.name().as_bytes(),
            ],
            creator,
        );
        let key = [vhost, Name::truncated_from(rule.name().as_bytes())];
        Ok(self.catalog.ingest_rules.set(key, rule))
    }

    /// Checks the rules of a virtual host together.
    pub fn check_ingest_rules(&self, vhost: &str) -> Result<(), ChangeError> {
        let vhost = self.vhost_name(vhost)?;
        let configured = ingest_rules::configured(self.settings, &vhost);
        let stored = ingest_rules::stored(&self.catalog, &vhost, &configured);
        Ok(IngestRule::check_vhost_rules(
            configured.iter().chain(stored),
        )?)
    }

    /// Checks one rule against the others of its virtual host. It can replace
    /// [`CatalogDraft::check_ingest_rules`] if only that rule was set.
    pub fn check_ingest_rule(&self, vhost: &str, name: &str) -> Result<(), ChangeError> {
        let Some(rule) = self.catalog.ingest_rules.get([vhost, name]) else {
            return Ok(());
        };
        let vhost = self.vhost_name(vhost)?;
        let configured = ingest_rules::configured(self.settings, &vhost);
        let rules =
            configured
                .iter()
                .chain(ingest_rules::stored(&self.catalog, &vhost, &configured));
        Ok(rule.check_against_others(rules.filter(|other| other.name() != name))?)
    }

    /// Deletes a rule. Its collection and documents are kept.
    pub fn delete_ingest_rule(&mut self, vhost: &str, name: &str) -> Result<(), ChangeError> {
        self.check_not_configured(&self.vhost_name(vhost)?, name)?;
        self.set_creator([vhost, INGEST_RULE, name], None);
        let existed = self.catalog.ingest_rules.remove([vhost, name]);
        if !existed {
            return Err(ChangeError::NotFound);
        }
        Ok(())
    }

    fn check_not_configured(&self, vhost: &Name, name: &str) -> Result<(), String> {
        let configured = ingest_rules::configured(self.settings, vhost);
        if configured.iter().any(|rule| rule.name() == name) {
            return Err(format!(
                "ingest rule {name:?} comes from the settings: change it there and restart"
            ));
        }
        Ok(())
    }
}
