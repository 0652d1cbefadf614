//! Answers the Erlang expressions that probes and configuration tools pass to `eval`.

use menzil_parse::erlang::{self, Term, Value};
use serde_json::json;

use super::Context;
use super::cluster::passes_health_check;
use crate::error::{Error, Exit};
use crate::output::field;

/// The health check that Docker's examples for the image `rabbitmq` use, without its spaces.
const DOCKER_HEALTH_CHECK: &str = "{true,rabbit_app_booted_and_running}=\
    {rabbit:is_booted(node()),rabbit_app_booted_and_running},\
    {[],no_alarms}={rabbit:alarms(),no_alarms},\
    []/=rabbit_networking:active_listeners(),rabbitmq_node_is_healthy.";

/// An expression that has an equivalent in Menzil.
pub(super) enum Expression {
    /// The path of a health check.
    HealthCheck(&'static str),
    /// The expression [`DOCKER_HEALTH_CHECK`].
    DockerHealthCheck,
    NodeName,
    /// The hooks that renew certificates clear Erlang's cache of them.
    Reload,
    /// Puppet asks for the directories of the plugins, of which Menzil has none.
    Undefined,
    /// Puppet and Salt check a password in this way.
    Login {
        user: String,
        password: String,
    },
}

impl Expression {
    pub(super) fn parse(text: &str) -> Result<Self, Error> {
        if text.split_whitespace().collect::<String>() == DOCKER_HEALTH_CHECK {
            return Ok(Self::DockerHealthCheck);
        }
        let known = erlang::parse(text).ok().and_then(|term| Self::of(&term));
        known.ok_or_else(|| {
            Exit::Usage.with_message(
                "eval is not supported: Menzil does not run on Erlang, and answers only \
                 node(), rabbit:is_running(), rabbit:is_booted(), rabbit:is_serving(), \
                 rabbit_nodes:reached_target_cluster_size(), ssl:clear_pem_cache() and the \
                 password checks of Puppet and Salt",
            )
        })
    }

    fn of(term: &Term) -> Option<Self> {
        let Value::Call(function, arguments) = &term.value else {
            return None;
        };
        // Most of these functions also take the local node.
        let arguments = match arguments.as_slice() {
            [node] if matches!(Self::of(node), Some(Self::NodeName)) => &[],
            arguments => arguments,
        };
        match (function.as_str(), arguments) {
            ("ssl:clear_pem_cache", []) => Some(Self::Reload),
            ("node", []) => Some(Self::NodeName),
            ("application:get_env", [_, key]) if key.as_scalar() == Some("plugins_dir") => {
                Some(Self::Undefined)
            }
            ("rabbit_nodes:reached_target_cluster_size", []) => {
                Some(Self::HealthCheck("reached-target-cluster-size"))
            }
            ("rabbit:is_running" | "rabbit:is_booted", []) => {
                Some(Self::HealthCheck("metadata-store/initialized"))
            }
            ("rabbit:is_serving", []) => Some(Self::HealthCheck("is-in-service")),
            ("rabbit_access_control:check_user_pass_login", [user, password]) => {
                Self::login(user, password)
            }
            (
                "rabbit_auth_backend_internal:check_user_login"
                | "rabbit_auth_backend_internal:user_login_authentication",
                [user, properties],
            ) => match properties.as_list()?.first()?.as_property()? {
                ("password", password) => Self::login(user, password),
                _ => None,
            },
            _ => None,
        }
    }

    fn login(user: &Term, password: &Term) -> Option<Self> {
        Some(Self::Login {
            user: binary(user)?.to_owned(),
            password: binary(password)?.to_owned(),
        })
    }

    pub(super) fn answer(self, context: &Context) -> Result<(), Error> {
        let value = match self {
            Self::HealthCheck(path) => json!(passes_health_check(context, path)?),
            Self::DockerHealthCheck => {
                for check in ["metadata-store/initialized", "local-alarms"] {
                    if !passes_health_check(context, check)? {
                        let message = format!("the health check {check} has failed");
                        return Err(Exit::Unavailable.with_message(message));
                    }
                }
                json!("rabbitmq_node_is_healthy")
            }
            Self::NodeName => field(&context.client.get(&["overview"])?, "node").clone(),
            Self::Reload => {
                context.client.post(&["reload"], &json!({}))?;
                json!("ok")
            }
            Self::Undefined => json!("undefined"),
            Self::Login { user, password } => {
                let body = json!({"username": user, "password": password});
                let verdict = context.client.post(&["auth", "verify"], &body)?;
                // The tools search the answer for words, so it does not repeat the user's name.
                if field(&verdict, "authenticated") == true {
                    json!("{ok,user}")
                } else {
                    json!("{refused,\"invalid credentials\",[]}")
                }
            }
        };
        let line = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        context
            .output
            .print_result(&json!({"result": "ok", "value": value}), &[line]);
        Ok(())
    }
}

/// Returns the text of `<<"TEXT">>` or `list_to_binary("TEXT")`.
fn binary(term: &Term) -> Option<&str> {
    if let Value::Call(function, arguments) = &term.value
        && function == "list_to_binary"
    {
        return arguments.first()?.as_scalar();
    }
    term.as_scalar()
}
