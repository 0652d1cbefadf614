//! Login counters, cached permissions, and the keys that verify tokens.

use std::path::PathBuf;

use clap::{ArgGroup, Subcommand};
use serde_json::json;

use super::{Context, read_file};
use crate::error::Error;
use crate::output::array_items;

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Count the node's login attempts
    ListNodeAuthAttemptStats {
        /// Group by source; needs `enable_auth_attempt_source_tracking`
        #[arg(long = "by-source")]
        by_source: bool,
    },
    /// Reset the counts of login attempts
    ResetNodeAuthAttemptMetrics,
    /// Count login attempts by source, until a restart
    #[command(hide = true)]
    EnableAuthAttemptSourceTracking,
    /// Stop counting login attempts by source
    #[command(hide = true)]
    DisableAuthAttemptSourceTracking,
    /// Make connections ask for their permissions again
    ClearAuthBackendCache,
    /// Trust an OAuth 2 key until a restart
    ///
    /// Does not work with --url.
    #[command(alias = "add_uaa_key", group(ArgGroup::new("key").required(true)))]
    AddSigningKey {
        /// Key ID, which tokens name in their `kid` header
        name: String,
        /// The key as a JWK
        #[arg(long, group = "key")]
        json: Option<String>,
        /// The key in PEM
        #[arg(long, group = "key", allow_hyphen_values = true)]
        pem: Option<String>,
        /// A file with the key in PEM
        #[arg(long = "pem-file", group = "key", value_name = "FILE")]
        pem_file: Option<PathBuf>,
    },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let Context { client, output, .. } = context;
        let set_source_tracking = |enabled: bool| {
            let route = ["auth", "attempts", &context.node_name()?, "source"];
            client.put(&route, &json!({"enabled": enabled}))
        };
        match self {
            Self::ListNodeAuthAttemptStats { by_source } => list_login_attempts(context, by_source),
            Self::ResetNodeAuthAttemptMetrics => {
                output.print_banner("Resetting the counts of login attempts");
                client.delete(&["auth", "attempts", &context.node_name()?])
            }
            Self::EnableAuthAttemptSourceTracking => {
                output.print_banner("Counting login attempts by source");
                set_source_tracking(true)
            }
            Self::DisableAuthAttemptSourceTracking => {
                output.print_banner("No longer counting login attempts by source");
                set_source_tracking(false)
            }
            Self::ClearAuthBackendCache => {
                output.print_banner("Clearing the cached permissions of all connections");
                client.delete(&["auth", "cache"])
            }
            Self::AddSigningKey {
                name,
                json,
                pem,
                pem_file,
            } => {
                output.print_banner(&format!("Adding OAuth 2 signing key {name:?}"));
                let pem_from_file = pem_file
                    .as_deref()
                    .map(read_file)
                    .transpose()?
                    .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
                let body = json!({"key": json.or(pem).or(pem_from_file)});
                client.put(&["auth", "signing-keys", &name], &body)
            }
        }
    }
}

fn list_login_attempts(context: &Context, by_source: bool) -> Result<(), Error> {
    let Context { client, output, .. } = context;
    let node = context.node_name()?;
    output.print_banner(&format!("Listing login attempts for node {node}"));
    let mut route = vec!["auth", "attempts", &node];
    let mut columns = Vec::new();
    if by_source {
        route.push("source");
        columns.extend(["remote_address", "username"]);
    }
    columns.extend([
        "protocol",
        "auth_attempts",
        "auth_attempts_failed",
        "auth_attempts_succeeded",
    ]);
    output.print_keyed_table("attempts", &columns, array_items(&client.get(&route)?));
    Ok(())
}
