//! Commands for users and their permissions.

use std::io::Write as _;

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::Context;
use super::losses;
use crate::error::{Error, Exit, NotFoundExt as _};
use crate::output::{array_items, field, value_text};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Add a user with no tags or permissions
    AddUser {
        #[command(flatten)]
        login: Login,
        /// PASSWORD is a RabbitMQ SHA-256 password hash
        #[arg(long = "pre-hashed-password")]
        is_hashed: bool,
    },
    /// Delete a user and close its connections
    ///
    /// Its MQTT sessions, including those of offline clients, are deleted with their
    /// messages. So are its exclusive queues, and transient auto-delete queues that
    /// lose their last consumer. An auto-delete exchange that loses its last binding
    /// is deleted too, with its delayed and retained messages.
    #[command(verbatim_doc_comment, after_long_help = losses::PERMISSIONS_WARNING)]
    DeleteUser { user: String },
    /// Change a user's password
    ChangePassword(Login),
    /// Disable password login for a user
    ClearPassword { user: String },
    /// Check a user's password
    AuthenticateUser(Login),
    /// Replace a user's tags
    #[command(after_long_help = losses::PERMISSIONS_WARNING)]
    SetUserTags {
        user: String,
        /// administrator, monitoring, policymaker, management
        tags: Vec<String>,
    },
    /// Set a user's permissions in a virtual host
    ///
    /// A connected MQTT client can lose the queued messages of topics that become
    /// forbidden. A transient auto-delete queue that loses its last consumer is
    /// deleted with its messages.
    #[command(verbatim_doc_comment, after_long_help = losses::PERMISSIONS_WARNING)]
    SetPermissions(Permissions),
    /// Set a user's permissions in all virtual hosts
    ///
    /// A connected MQTT client can lose the queued messages of topics that become
    /// forbidden. A transient auto-delete queue that loses its last consumer is
    /// deleted with its messages.
    #[command(verbatim_doc_comment, after_long_help = losses::PERMISSIONS_WARNING)]
    SetPermissionsGlobally(Permissions),
    /// Revoke a user's access to a virtual host
    ///
    /// This also applies to the user's open connections. Exclusive queues,
    /// non-persistent MQTT sessions, and transient auto-delete queues that lose their
    /// last consumer are deleted with their messages. An auto-delete exchange that
    /// loses its last binding is deleted too, with its delayed and retained messages.
    #[command(verbatim_doc_comment, after_long_help = losses::PERMISSIONS_WARNING)]
    ClearPermissions { user: String },
    /// Restrict the routing keys a user may use
    ///
    /// A connected MQTT client can lose the queued messages of topics that become
    /// forbidden. A transient auto-delete queue that loses its last consumer is
    /// deleted with its messages.
    #[command(verbatim_doc_comment, after_long_help = losses::PERMISSIONS_WARNING)]
    SetTopicPermissions {
        user: String,
        /// Topic exchange
        exchange: String,
        /// Regular expression for routing keys the user may publish with
        write: String,
        /// Regular expression for binding keys the user may bind with
        read: String,
    },
    /// Remove a user's topic permissions
    #[command(after_long_help = losses::PERMISSIONS_WARNING)]
    ClearTopicPermissions {
        user: String,
        /// Topic exchange [default: all]
        exchange: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Login {
    user: String,
    /// Password; prompted for or read from standard input if omitted
    #[arg(value_name = "PASSWORD")]
    secret: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Permissions {
    user: String,
    /// Regular expression for names the user may declare and delete
    configure: String,
    /// Regular expression for names the user may publish to
    write: String,
    /// Regular expression for names the user may consume from
    read: String,
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let Context { client, output, .. } = context;
        let vhost = context.vhost();
        match self {
            Self::AddUser { login, is_hashed } => login.add(context, is_hashed),
            Self::DeleteUser { user } => {
                output.print_banner(&format!("Deleting user {user:?}"));
                if client.delete(&["users", &user]).optional()?.is_none() {
                    // As in rabbitmqctl this is not an error, but the name may be misspelled.
                    let _ = writeln!(std::io::stderr(), "menzil: note: there is no user {user:?}");
                }
                Ok(())
            }
            Self::ChangePassword(login) => {
                output.print_banner(&format!("Changing password for user {:?}", login.user));
                set_secret(context, &login.user, "password", &login.password(context)?)
            }
            Self::ClearPassword { user } => {
                output.print_banner(&format!("Clearing password for user {user:?}"));
                set_secret(context, &user, "password_hash", "")
            }
            Self::AuthenticateUser(login) => login.authenticate(context),
            Self::SetUserTags { user, tags } => {
                output.print_banner(&format!(
                    "Setting tags for user {user:?} to [{}]",
                    tags.join(", ")
                ));
                let preserved_fields = ["password_hash", "hashing_algorithm"];
                update_user(
                    context,
                    &user,
                    &json!({"tags": tags.join(",")}),
                    &preserved_fields,
                )
            }
            Self::SetPermissions(permissions) => permissions.set(context, vhost),
            Self::SetPermissionsGlobally(permissions) => {
                let set =
                    |vhost: &Value| permissions.set(context, &value_text(field(vhost, "name")));
                array_items(&client.get(&["vhosts"])?)
                    .iter()
                    .try_for_each(set)
            }
            Self::ClearPermissions { user } => {
                announce_and_check(context, "Clearing permissions", &user, vhost)?;
                client
                    .delete(&["permissions", vhost, &user])
                    .optional()
                    .map(drop)
            }
            Self::SetTopicPermissions {
                user,
                exchange,
                write,
                read,
            } => {
                announce_and_check(context, "Setting topic permissions", &user, vhost)?;
                let body = json!({"exchange": exchange, "write": write, "read": read});
                client.put(&["topic-permissions", vhost, &user], &body)
            }
            Self::ClearTopicPermissions { user, exchange } => {
                announce_and_check(context, "Clearing topic permissions", &user, vhost)?;
                let mut route = vec!["topic-permissions", vhost, &user];
                route.extend(exchange.as_deref());
                client.delete(&route).optional().map(drop)
            }
        }
    }
}

impl Login {
    fn password(&self, context: &Context) -> Result<String, Error> {
        self.secret
            .clone()
            .map_or_else(context.ask_password, Ok)
            .map_err(|reason| Exit::Usage.with_message(reason))
    }

    fn add(&self, context: &Context, is_hashed: bool) -> Result<(), Error> {
        let user = &self.user;
        context
            .output
            .print_banner(&format!("Adding user {user:?}"));
        let key = if is_hashed {
            "password_hash"
        } else {
            "password"
        };
        let body = json!({key: self.password(context)?, "tags": ""});
        // Look the user up first, because older servers ignore the `If-None-Match` header that
        // `create` sends, and would overwrite the user.
        let client = &context.client;
        let route = ["users", user];
        let exists = client.get(&route).optional()?.is_some();
        let is_created = !exists && client.create(&route, &body)?;
        if !is_created {
            return Err(Exit::Exists.with_message(format!("User {user:?} already exists")));
        }
        context
            .output
            .print_info("Done. Use `set_permissions` to grant the user access to a virtual host.");
        Ok(())
    }

    fn authenticate(&self, context: &Context) -> Result<(), Error> {
        let user = &self.user;
        context
            .output
            .print_banner(&format!("Authenticating user {user:?}"));
        let body = json!({"username": user, "password": self.password(context)?});
        let verdict = context.client.post(&["auth", "verify"], &body)?;
        if field(&verdict, "authenticated") != true {
            let reason = value_text(field(&verdict, "reason"));
            return Err(
                Exit::Data.with_message(format!("failed to authenticate user {user:?}: {reason}"))
            );
        }
        context
            .output
            .print_result(&json!({"result": "ok"}), &["Success".to_owned()]);
        Ok(())
    }
}

impl Permissions {
    fn set(&self, context: &Context, vhost: &str) -> Result<(), Error> {
        announce_and_check(context, "Setting permissions", &self.user, vhost)?;
        let body = json!({"configure": self.configure, "write": self.write, "read": self.read});
        context
            .client
            .put(&["permissions", vhost, &self.user], &body)
    }
}

/// Prints the banner, and checks that the user and the virtual host exist. The API's own error
/// would not say which of them is missing.
fn announce_and_check(
    context: &Context,
    action: &str,
    user: &str,
    vhost: &str,
) -> Result<(), Error> {
    context
        .output
        .print_banner(&format!("{action} for user {user:?} in vhost {vhost:?}"));
    context.user(user)?;
    context.virtual_host(vhost).map(drop)
}

/// Sets the user's `password` or `password_hash`, as named by `key`. An empty hash disables
/// password logins.
fn set_secret(context: &Context, user: &str, key: &str, secret: &str) -> Result<(), Error> {
    update_user(context, user, &json!({key: secret}), &["tags"])
}

/// Changes some fields of a user. RabbitMQ can only replace the whole user, so the
/// `preserved_fields` are read and sent back to it.
fn update_user(
    context: &Context,
    user: &str,
    changes: &Value,
    preserved_fields: &[&str],
) -> Result<(), Error> {
    let result = context
        .client
        .update(&["users", user], changes, preserved_fields);
    result.or_not_found(Exit::NoUser, &format!("user {user:?}"))
}
