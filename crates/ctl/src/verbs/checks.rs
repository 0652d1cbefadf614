//! The checks of rabbitmq-diagnostics. A failed check prints its reason and exits with code 69.

use std::io;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use clap::Subcommand;
use serde_json::json;

use super::node::listeners;
use super::{Context, cluster_status, lists};
use crate::error::{Error, Exit};
use crate::output::{array_items, field, value_text};

#[derive(Debug, Subcommand)]
#[command(rename_all = "snake_case")]
pub(crate) enum Verb {
    /// Check that the server responds
    #[command(aliases = ["is_running", "node_health_check"])]
    CheckRunning,
    /// Check that the server responds
    Ping,
    /// Check that the server is not drained
    CheckInService,
    /// Check that no alarm is active
    CheckAlarms,
    /// Check that no alarm is active on this node
    CheckLocalAlarms,
    /// Check that this node's backup is up to date and complete in its store
    CheckBackup,
    /// Check that all virtual hosts are running
    CheckVirtualHosts,
    /// Check that the node can be stopped
    #[command(alias = "check_if_node_is_mirror_sync_critical")]
    CheckIfNodeIsQuorumCritical,
    /// Check that the virtual host's queues have a leader
    #[command(hide = true)]
    CheckForQuorumQueuesWithoutAnElectedLeader {
        /// Ignored, since a virtual host's queues share one leader
        pattern: Option<String>,
        /// Check all virtual hosts
        #[arg(long)]
        across_all_vhosts: bool,
    },
    /// Check that the definitions are loaded
    #[command(
        hide = true,
        alias = "check_if_metadata_store_is_initialized_with_data"
    )]
    CheckIfMetadataStoreIsInitialized,
    /// Check that all expected nodes have joined
    HasReachedTargetClusterSize,
    /// Check that all new replicas have caught up
    #[command(hide = true)]
    CheckIfNewQuorumQueueReplicasHaveFinishedInitialSync,
    /// Always passes on Menzil, which deprecates no feature
    #[command(hide = true)]
    CheckIfAnyDeprecatedFeaturesAreUsed,
    /// Always passes on Menzil, where mirroring keys have no effect
    #[command(hide = true)]
    CheckIfClusterHasClassicQueueMirroringPolicy,
    /// Check that the server listens on a port
    CheckPortListener {
        #[arg(value_name = "PORT")]
        number: u16,
    },
    /// Check that a protocol has a listener
    CheckProtocolListener {
        /// Protocol name, such as amqp or mqtt
        protocol: String,
    },
    /// Check that every listener accepts connections
    CheckPortConnectivity {
        /// Host to connect to, if the server is remote
        #[arg(long, value_name = "HOST")]
        address: Option<String>,
    },
    /// Check that no certificate expires soon
    CheckCertificateExpiration {
        /// Period to check, in units of --unit
        #[arg(long, value_name = "N", default_value_t = 4)]
        within: u32,
        /// Unit: days, weeks, months or years
        #[arg(long, default_value = "weeks")]
        unit: String,
    },
}

impl Verb {
    pub(super) fn run(self, context: &Context) -> Result<(), Error> {
        let client = &context.client;
        // Each check yields the message to print if it passes.
        let check_health = |names: &[&str], success_message| {
            client
                .get(&[&["health", "checks"], names].concat())
                .map(|_| success_message)
        };
        let success_message = match self {
            Self::CheckRunning => client
                .get(&["whoami"])
                .map(|_| "The server is fully booted and running"),
            Self::Ping => client.get(&["whoami"]).map(|_| "Ping succeeded"),
            Self::CheckInService => check_health(&["is-in-service"], "The server is in service"),
            Self::CheckAlarms => check_health(&["alarms"], "The server reported no alarms"),
            Self::CheckLocalAlarms => {
                check_health(&["local-alarms"], "The server reported no local alarms")
            }
            Self::CheckBackup => check_health(&["backup"], "The backup is up to date"),
            Self::CheckVirtualHosts => check_health(&["virtual-hosts"], "All vhosts are running"),
            Self::CheckIfNodeIsQuorumCritical => check_health(
                &["node-is-quorum-critical"],
                "The node is not critical for any quorum",
            ),
            Self::CheckForQuorumQueuesWithoutAnElectedLeader {
                across_all_vhosts, ..
            } => {
                let check = "quorum-queues-without-elected-leaders";
                let all_vhosts = [check, "all-vhosts"];
                let one_vhost = [check, "vhost", context.vhost()];
                let path: &[&str] = if across_all_vhosts {
                    &all_vhosts
                } else {
                    &one_vhost
                };
                check_health(path, "All queues have a leader")
            }
            Self::CheckIfMetadataStoreIsInitialized => check_health(
                &["metadata-store", "initialized"],
                "The metadata store is initialized",
            ),
            Self::HasReachedTargetClusterSize => check_health(
                &["reached-target-cluster-size"],
                "The target cluster size has been reached",
            ),
            Self::CheckIfNewQuorumQueueReplicasHaveFinishedInitialSync => {
                check_initial_sync(context)
            }
            Self::CheckIfAnyDeprecatedFeaturesAreUsed => {
                let used = client.get(&["deprecated-features", "used"])?;
                fail_if_any("deprecated features are in use", &names(array_items(&used)))?;
                message_for_product(
                    context,
                    "No deprecated features are in use",
                    "Nothing to check: Menzil deprecates no features, and does not track the use \
                     of those that RabbitMQ deprecates",
                )
            }
            Self::CheckIfClusterHasClassicQueueMirroringPolicy => {
                let mut policies = lists::mirroring_policies(context, "policies")?;
                policies.extend(lists::mirroring_policies(context, "operator-policies")?);
                if !is_menzil(context)? {
                    fail_if_any("policies mirror classic queues", &names(&policies))?;
                }
                message_for_product(
                    context,
                    "No policy mirrors classic queues",
                    "Nothing to check: mirroring keys have no effect in Menzil",
                )
            }
            Self::CheckPortListener { number } => check_health(
                &["port-listener", &number.to_string()],
                "A listener is active on that port",
            ),
            Self::CheckProtocolListener { protocol } => check_health(
                &["protocol-listener", &protocol],
                "A listener is active for that protocol",
            ),
            Self::CheckPortConnectivity { address } => connect_to_all(context, address.as_deref())
                .map(|()| "Successfully connected to all ports"),
            Self::CheckCertificateExpiration { within, unit } => check_health(
                &["certificate-expiration", &within.to_string(), &unit],
                "No certificate expires within that period",
            ),
        }?;
        context
            .output
            .print_result(&json!({"result": "ok"}), &[success_message.to_owned()]);
        Ok(())
    }
}

fn check_initial_sync(context: &Context) -> Result<&'static str, Error> {
    let Some(vhosts) = cluster_status::vhosts_with_learners(context)? else {
        return Ok("Nothing to check: the server is not a member of a Menzil cluster");
    };
    fail_if_any("virtual hosts have replicas that are catching up", &vhosts)?;
    Ok("All replicas have finished their initial sync")
}

/// Selects the success message of a check that can fail only on RabbitMQ: `on_menzil` if the server
/// is Menzil, and otherwise `success_message`.
fn message_for_product(
    context: &Context,
    success_message: &'static str,
    on_menzil: &'static str,
) -> Result<&'static str, Error> {
    Ok(if is_menzil(context)? {
        on_menzil
    } else {
        success_message
    })
}

fn is_menzil(context: &Context) -> Result<bool, Error> {
    let overview = context.client.get(&["overview"])?;
    Ok(field(&overview, "product_name") == "Menzil")
}

fn names(objects: &[serde_json::Value]) -> Vec<String> {
    objects
        .iter()
        .map(|object| value_text(field(object, "name")))
        .collect()
}

fn fail_if_any(problem: &str, names: &[String]) -> Result<(), Error> {
    if names.is_empty() {
        return Ok(());
    }
    Err(Exit::Unavailable.with_message(format!("these {problem}: {names:?}")))
}

/// Tries the addresses of `host` in order. If none accepts, it returns the last error.
fn connect_to_any_address(host: &str, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    for address in (host, port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Opens a TCP connection to each listener.
fn connect_to_all(context: &Context, host: Option<&str>) -> Result<(), Error> {
    for listener in listeners(&context.fetch_full_overview()?) {
        let interface = value_text(field(&listener, "interface"));
        let host = host.unwrap_or(&interface);
        let port: u16 = value_text(field(&listener, "port"))
            .parse()
            .unwrap_or_default();
        connect_to_any_address(host, port, context.timeout).map_err(|error| {
            Exit::Unavailable.with_message(format!("port {port} of {host:?}: {error}"))
        })?;
    }
    Ok(())
}
