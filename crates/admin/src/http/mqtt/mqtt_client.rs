//! Lets the caller of an HTTP request publish and subscribe with the rights of an MQTT client.
//!
//! Invariant: the caller is authorized by the same code as an MQTT connection to a listener that
//! has no access rules of its own. A listener scope identifies such rules, so the scopes in this
//! file are empty.
//!
//! Topic rules are the node's access rules for MQTT topics. `TopicRights` holds the restrictions
//! that they place on one client.

use bytes::Bytes;
use menzil_base::config::Settings;
use menzil_base::login::LoginRefused;
use menzil_core::{SessionOutput, TopicRights};
use menzil_model::{Name, text_of};
use menzil_mqtt::Permission;
use menzil_mqtt::codec::{TextPolicy, is_bridge_state};
use menzil_node::auth::access::{PermissionCheck, Right};
use menzil_node::auth::sessions::anonymous;
use menzil_node::auth::sessions::authorization::{AccessContext, Authorization};
use menzil_node::client::Session;

use crate::http::access::caller::require_allowed;
use crate::http::access::sessions::random_token;
use crate::http::prelude::*;
use crate::http::request::change::VhostRequest;

/// An MQTT client with the permissions that the caller has at the time of one request.
pub(super) struct MqttClient<'a> {
    request: &'a VhostRequest,
    client_id: Bytes,
    access: Authorization,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct UserProperty {
    pub(super) name: String,
    pub(super) value: String,
}

impl<'a> MqttClient<'a> {
    /// Authorizes the caller as an MQTT client. Fails with 401 unless it may open the virtual host.
    pub(super) async fn authorize(
        request: &'a VhostRequest,
        client_id: &str,
    ) -> Result<Self, ApiError> {
        let node = &request.node;
        let identity = &request.caller.identity;
        let vhost = &request.shard.name;
        let client_id = Bytes::copy_from_slice(client_id.as_bytes());
        let check = PermissionCheck {
            client_id: Some(&client_id),
            ..PermissionCheck::virtual_host(vhost.as_bytes())
        };
        let may_open_vhost = identity
            .is_permitted(&node.users, check)
            .await
            .ok_or(LoginRefused::Unreachable)?;
        require_allowed(
            may_open_vhost,
            "the user has no permissions in this virtual host: grant them with set_permissions",
        )?;
        // An account can have restrictions on MQTT logins, such as on the client identifier. They
        // apply only to users of the broker's own database.
        let refusal = node
            .users
            .table()
            .refusal_reason(identity.name.as_bytes(), &[], &client_id);
        let has_account = identity.password_fingerprint.is_some();
        if has_account && let Some(reason) = refusal {
            return Err(ApiError::not_authorised(reason));
        }

        let rules = node.topic_rules.lock().clone();
        let context = AccessContext {
            // Topic rules do not apply to a caller on the control socket.
            rules: if identity.is_data_dir_owner {
                None
            } else {
                rules.as_deref()
            },
            listener_scope: &[],
            exchange: Name::truncated_from(node.settings.mqtt_exchange.as_bytes()),
            vhost: Some(vhost),
        };
        let access =
            Authorization::for_client(Arc::new(identity.clone()), &client_id, context, node);
        Ok(Self {
            request,
            client_id,
            access,
        })
    }

    /// Returns the client's topic restrictions, or `None` if it may read every topic that its
    /// filters match.
    pub(super) fn topic_restrictions(&self) -> Option<Arc<TopicRights>> {
        self.access.topic_rights.clone()
    }

    pub(super) async fn check_publish(&mut self, topic: &str) -> Result<(), ApiError> {
        let name = topic.as_bytes();
        // Ask an external backend first, if there is one, so that the check below has its answer.
        self.access.look_up(Right::Write, name).await?;
        let is_reserved = topic.starts_with('$') && !is_bridge_state(name);
        let reason = if !self.access.may_publish(name) {
            self.access.publish_denial_reason(name)
        } else if is_reserved && !self.request.node.settings.mqtt_dollar_topics {
            "topics that begin with $ need the setting mqtt_dollar_topics".to_owned()
        } else {
            return Ok(());
        };
        Err(ApiError::not_authorised(format_args!(
            "publishing to '{}' is denied: {reason}",
            Name::truncated_from(name)
        )))
    }

    pub(super) async fn check_subscribe(&mut self, filters: &[String]) -> Result<(), ApiError> {
        for filter in filters.iter().map(String::as_bytes) {
            self.access.look_up(Right::Read, filter).await?;
            if matches!(self.access.may_subscribe(filter), Permission::Denied(_)) {
                return Err(ApiError::not_authorised(format_args!(
                    "subscribing to '{}' is denied: the client needs {}",
                    Name::truncated_from(filter),
                    self.access.missing_permission(Right::Read, filter)
                )));
            }
        }
        Ok(())
    }

    /// Opens a clean session, which ends when it is dropped.
    pub(super) async fn open_session(self) -> Result<Session, ApiError> {
        let VhostRequest { node, shard, .. } = self.request;
        let sessions_max = node.settings.mqtt_sessions_max;
        if sessions_max > 0 && shard.inspect(menzil_core::Shard::session_count) >= sessions_max {
            return Err(ApiError::unavailable(
                "the virtual host has reached mqtt_sessions_max: delete sessions or raise the limit",
            ));
        }
        // The session records the user to whom it belongs.
        let owner = anonymous::encode_owner(node, &self.access.identity)
            .ok_or_else(|| ApiError::bad_request("the user name is too long for MQTT"))?;
        let rights = self.access.topic_rights;
        let mut session = Session::open_temporary(
            Arc::clone(node),
            Arc::clone(shard),
            self.client_id,
            owner,
            rights,
        );
        if matches!(session.next_output().await?, SessionOutput::Opened { .. }) {
            Ok(session)
        } else {
            Err(ApiError::unavailable(
                "the disk is too full for another MQTT session",
            ))
        }
    }
}

/// Generates a unique client identifier, so that no session is taken over.
pub(super) fn new_client_id() -> Result<String, ApiError> {
    let random =
        random_token().ok_or_else(|| ApiError::internal("no random numbers are available"))?;
    let random = random
        .as_bytes()
        .get(..RANDOM_CHARACTERS)
        .unwrap_or_default();
    Ok(format!("menzil-http-{}", text_of(random)))
}

/// Returns whether the settings allow control characters in MQTT strings.
pub(super) fn text_policy(settings: &Settings) -> TextPolicy {
    if settings.mqtt_control_characters {
        TextPolicy::Any
    } else {
        TextPolicy::Plain
    }
}

/// The longest string in an MQTT packet (§1.5.4).
pub(super) const STRING_BYTES_MAX: usize = 65_535;
const RANDOM_CHARACTERS: usize = 16;
