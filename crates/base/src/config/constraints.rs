//! The checks that run after the defaults, the file, the environment and the flags are merged. They
//! cover constraints between settings, and constraints that a setting's declaration cannot express.

use super::Settings;

/// A constraint that the settings violate.
#[derive(Debug)]
pub(super) struct SettingError {
    /// The setting whose line, variable or flag is reported with the message.
    pub(super) setting: &'static str,
    /// The problem and how to fix it.
    pub(super) message: String,
}

impl SettingError {
    pub(super) fn new(setting: &'static str, message: impl Into<String>) -> Self {
        Self {
            setting,
            message: message.into(),
        }
    }
}

impl Settings {
    /// Checks all constraints, and returns the first violation.
    pub(super) fn check(&self) -> Result<(), SettingError> {
        self.memory_high_watermark
            .check_of_memory()
            .map_err(|message| SettingError::new("memory_high_watermark", message))?;
        self.check_assembly_limits()?;
        self.check_names()?;
        self.check_default_user()?;
        self.check_cluster()?;
        self.check_backup()?;
        self.check_options()?;
        self.check_transport()?;
        self.check_tls()?;
        self.check_unverified_backends()?;
        // Building the ingest rules and the listeners validates them. The results are not needed
        // here.
        self.all_ingest_rules()
            .map_err(|(setting, message)| SettingError { setting, message })?;
        self.listeners()
            .map_err(|message| SettingError::new("mqtt_listeners", message))?;
        Ok(())
    }

    /// Checks that the limits on partly received messages leave room for the largest message.
    fn check_unverified_backends(&self) -> Result<(), SettingError> {
        let tables = ["ldap", "auth_http", "oauth2", "definitions_tls"];
        match self
            .auth_unverified
            .iter()
            .find(|name| !tables.contains(&name.as_str()))
        {
            Some(name) => Err(SettingError::new(
                "auth_unverified",
                format!(
                    "auth_unverified has the unknown name {name:?}; use {}",
                    tables.join(", ")
                ),
            )),
            None => Ok(()),
        }
    }

    fn check_assembly_limits(&self) -> Result<(), SettingError> {
        let connection_limit = self.assembling_bytes_per_connection;
        let node_limit = self.assembling_bytes_per_node;
        if connection_limit < self.message_bytes_max {
            return Err(SettingError::new(
                "assembling_bytes_per_connection",
                format!(
                    "assembling_bytes_per_connection ({connection_limit}) is below \
                     message_bytes_max ({}), so a message of that size could never be received: \
                     raise the first or lower the second",
                    self.message_bytes_max
                ),
            ));
        }
        if node_limit < connection_limit {
            return Err(SettingError::new(
                "assembling_bytes_per_node",
                format!(
                    "assembling_bytes_per_node ({node_limit}) is below \
                     assembling_bytes_per_connection ({connection_limit}): raise the first or \
                     lower the second"
                ),
            ));
        }
        Ok(())
    }

    /// Checks the names of virtual hosts, exchanges and the anonymous user.
    fn check_names(&self) -> Result<(), SettingError> {
        let mqtt_vhost = &self.mqtt_virtual_host;
        if !mqtt_vhost.is_empty() && !self.virtual_hosts.contains(mqtt_vhost) {
            return Err(SettingError::new(
                "mqtt_virtual_host",
                format!(
                    "mqtt_virtual_host is {mqtt_vhost:?}, which is not in virtual_hosts: add it \
                     there, or omit mqtt_virtual_host to use the first virtual host"
                ),
            ));
        }
        for (key, name, bytes_min) in [
            ("mqtt_exchange", &self.mqtt_exchange, 1),
            ("stomp_exchange", &self.stomp_exchange, 1),
            ("stomp_virtual_host", &self.stomp_virtual_host, 0),
            ("mqtt_anonymous_user", &self.mqtt_anonymous_user, 0),
        ] {
            if !(bytes_min..=menzil_model::Name::BYTES_MAX).contains(&name.len()) {
                return Err(SettingError::new(
                    key,
                    format!("{key} is {name:?}: it must be {bytes_min} to 255 bytes long"),
                ));
            }
        }
        for name in &self.virtual_hosts {
            if name.is_empty() || name.len() > menzil_model::Name::BYTES_MAX {
                return Err(SettingError::new(
                    "virtual_hosts",
                    format!("virtual_hosts has {name:?}: a name must be 1 to 255 bytes long"),
                ));
            }
        }
        if self.virtual_hosts.is_empty() {
            return Err(SettingError::new(
                "virtual_hosts",
                "virtual_hosts is empty: name at least one, such as [\"/\"]",
            ));
        }
        Ok(())
    }
}
