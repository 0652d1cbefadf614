//! What the settings give a new virtual host: its queue type, limits, users and operator policies.
//!
//! Invariant: they are applied once, at creation, so later changes and deletions last.

use menzil_base::Secret;
use menzil_base::config::{DefaultPolicy, DefaultUser, Settings};
use menzil_base::password::StoredPassword;
use menzil_core::{Pattern, PolicyRequest};
use menzil_model::fact::PolicyDefinition;
use menzil_model::{TableBuilder, Value};

use super::{CatalogDraft, ChangeError};
use crate::feature_level;
use crate::metadata::catalog::{Expression, Limits, Permission};

impl CatalogDraft<'_> {
    /// Sets the type of the virtual host's queues that are declared without one.
    pub(super) fn set_default_queue_type(
        &mut self,
        vhost: &str,
        name: &str,
    ) -> Result<(), ChangeError> {
        let is_single_node = self.catalog.members.iter().len() == 0;
        let supports_stream_default = is_single_node
            || self.catalog.cluster_entry().feature_level >= feature_level::RELEASE_0_3;
        let (prefers_quorum, prefers_stream) = match name {
            // Exported definitions use these values for a virtual host that follows the node's
            // default.
            "" | "undefined" if self.settings.default_queue_type != "classic" => return Ok(()),
            "" | "undefined" | "classic" | "rabbit_classic_queue" => (false, false),
            "quorum" | "rabbit_quorum_queue" => (true, false),
            "stream" | "rabbit_stream_queue" if supports_stream_default => (false, true),
            "stream" | "rabbit_stream_queue" => {
                let error = "default_queue_type: upgrade every node of the cluster to use stream";
                return Err(error.to_owned().into());
            }
            _ => {
                return Err(format!(
                    "default_queue_type: {name:?} is not a valid queue type: use classic, quorum \
                     or stream"
                )
                .into());
            }
        };
        self.change_vhost(vhost, |entry| {
            entry.prefers_quorum = prefers_quorum;
            entry.prefers_stream = prefers_stream;
        })
    }

    /// Applies the defaults from the settings to a new virtual host, except for the operator
    /// policies, which its shard adds.
    pub(crate) fn add_defaults(&mut self, vhost: &str) -> Result<(), ChangeError> {
        let settings = self.settings;
        let matches_vhost =
            |pattern: &str| Pattern::stored(pattern.as_bytes()).is_match(vhost.as_bytes());
        let defaults = settings
            .default_limits
            .values()
            .find(|limits| matches_vhost(&limits.vhost_pattern));
        self.set_default_queue_type(vhost, &settings.default_queue_type)?;
        self.change_vhost(vhost, |entry| {
            let Some(defaults) = defaults else { return };
            let Limits(limits) = &mut entry.limits;
            if let Some(limit) = defaults.max_connections {
                limits.insert(Limits::CONNECTIONS.to_owned(), limit);
            }
            if let Some(limit) = defaults.max_queues {
                limits.insert(Limits::QUEUES.to_owned(), limit);
            }
        })?;

        for (name, user) in &settings.default_users {
            if matches_vhost(&user.vhost_pattern) {
                self.add_default_user(vhost, name, user)?;
            }
        }
        Ok(())
    }

    /// Creates the user if necessary, and gives them their permissions in the virtual host.
    fn add_default_user(
        &mut self,
        vhost: &str,
        name: &str,
        user: &DefaultUser,
    ) -> Result<(), ChangeError> {
        if self.user_directory().account(name.as_bytes()).is_none() {
            // The settings can rule out a user, as they do for a disabled `guest`.
            if self.check_user_modifiable(name).is_err() {
                return Ok(());
            }
            let password = user.password.as_deref().map(Secret::new);
            let password =
                StoredPassword::from_fields(password, None, self.settings.password_hashing)?;
            self.put_user(name, password, user.tags.clone())?;
        }
        self.set_permission(name, vhost, permission_of(user))?;
        Ok(())
    }
}

fn permission_of(user: &DefaultUser) -> Permission {
    Permission {
        configure: Expression::new(&user.configure),
        write: Expression::new(&user.write),
        read: Expression::new(&user.read),
    }
}

/// Whether a new virtual host may get a catalog entry from the settings.
pub(crate) fn has_defaults(settings: &Settings) -> bool {
    settings.default_queue_type != "classic"
        || !settings.default_limits.is_empty()
        || !settings.default_users.is_empty()
}

/// Checks the regular expressions and policies of the settings.
pub fn check_defaults(settings: &Settings) -> Result<(), String> {
    compile("password_pattern", &settings.password_pattern)?;
    for (name, limits) in &settings.default_limits {
        compile(&format!("default_limits.{name}"), &limits.vhost_pattern)?;
    }
    for (name, user) in &settings.default_users {
        let key = format!("default_users.{name}");
        super::draft::parse_name(&key, name)?;
        super::check_new_name("default_users", name)?;
        compile(&key, &user.vhost_pattern)?;
        permission_of(user)
            .check()
            .map_err(|error| format!("{key}.{error}"))?;
    }
    default_operator_policies(settings).map(drop)
}

/// The operator policies of `default_policies`, each with its pattern for virtual hosts.
pub(crate) fn default_operator_policies(
    settings: &Settings,
) -> Result<Vec<(Pattern, PolicyDefinition)>, String> {
    settings
        .default_policies
        .iter()
        .filter(|(_, policy)| !policy.definition.is_empty())
        .map(|(name, policy)| {
            let key = format!("default_policies.{name}");
            let definition =
                to_policy_definition(name, policy).map_err(|error| format!("{key}: {error}"))?;
            Ok((compile(&key, &policy.vhost_pattern)?, definition))
        })
        .collect()
}

fn to_policy_definition(name: &str, policy: &DefaultPolicy) -> Result<PolicyDefinition, String> {
    let mut table = TableBuilder::new();
    for (key, number) in &policy.definition {
        table = table.field(key, Value::I64(*number));
    }

    let keys = table.build();
    let request = PolicyRequest {
        name: name.as_bytes(),
        is_operator: true,
        pattern: Some(Value::LongString(policy.queue_pattern.as_bytes())),
        apply_to: policy
            .apply_to
            .as_ref()
            .map(|kind| Value::LongString(kind.as_bytes())),
        priority: None,
        definition: Some(Value::Table(keys.fields())),
    };
    request.check().map_err(|errors| {
        let texts: Vec<_> = errors.into_iter().map(|error| error.plain).collect();
        texts.join("; ")
    })
}

fn compile(key: &str, pattern: &str) -> Result<Pattern, String> {
    Pattern::new(pattern.as_bytes())
        .map_err(|error| format!("{key}: {pattern:?} is not a valid regular expression: {error}"))
}
