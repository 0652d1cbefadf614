//! Finds limits that are nearly used up.
//!
//! The *owner* of a limit is the node, virtual host or user to which it applies. A *finding*
//! describes a problem and suggests a fix.

use menzil_core::Shard;
use menzil_model::{Map, Name, Set};
use menzil_node::driver::Node;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::metadata::catalog::Limits as CatalogLimits;
use menzil_node::monitoring::views;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use super::finding::{Finding, Kind};
use super::remedies::RESTART_WARNING;
use super::report::{Audience, Report};
use super::words::{format_number, quoted, shell_quote, vhost_option};

/// An upper bound for the number of files that a node opens besides its client connections.
const OTHER_FILES_MAX: u64 = 8192;
/// A limit is reported when this many tenths of it are used.
const REPORT_TENTHS: u64 = 8;
/// The report ends when the usage falls below this many tenths.
const CLEAR_TENTHS: u64 = 7;

/// The limits that were reported last time, by owner and name.
#[derive(Default)]
pub(super) struct LimitCheck {
    reported: Set<(String, &'static str)>,
}

/// A limit and how much of it is used.
struct Usage {
    audience: Audience,
    /// The subject of the sentence, such as `The node`.
    owner: String,
    name: &'static str,
    /// What is counted.
    unit: &'static str,
    used: u64,
    limit: u64,
    fix: String,
}

impl LimitCheck {
    pub(super) fn examine(&mut self, node: &Node, report: &mut Report) {
        let previously_reported = std::mem::take(&mut self.reported);
        let mut usages = node_usages(node);
        let mut by_vhost: Map<Name, u64> = Map::default();
        let mut by_user: Map<Name, u64> = Map::default();
        for connection in views::connections(node) {
            *by_vhost.entry(connection.shard.name.clone()).or_default() += 1;
            *by_user.entry(connection.info.user.clone()).or_default() += 1;
        }
        for shard in node.shards.all() {
            let connections = by_vhost.get(&shard.name).copied().unwrap_or(0);
            usages.extend(vhost_usages(node, &shard, connections));
        }
        usages.extend(
            by_user
                .iter()
                .filter_map(|(user, used)| user_usage(node, user, *used)),
        );
        for usage in usages {
            let key = (usage.owner.clone(), usage.name);
            let threshold = if previously_reported.contains(&key) {
                CLEAR_TENTHS
            } else {
                REPORT_TENTHS
            };
            if reaches_threshold(usage.used, usage.limit, threshold) {
                self.reported.insert(key);
                report.add(usage.audience.clone(), usage.finding());
            }
        }
    }
}

/// Whether at least `tenths` tenths of the limit are used. A limit of 0 is a deliberate
/// prohibition, and is never reported.
fn reaches_threshold(used: u64, limit: u64, tenths: u64) -> bool {
    limit > 0 && used * 10 >= limit.saturating_mul(tenths)
}

impl Usage {
    fn finding(self) -> Finding {
        let is_reached = self.used >= self.limit;
        let outcome = if is_reached {
            "New ones are refused"
        } else {
            "At the limit, new ones will be refused"
        };
        let used = format_number(self.used);
        let limit = format_number(self.limit);
        let text = format!(
            "{} uses {used} of {limit} {}. {outcome}.",
            self.owner, self.unit
        );
        let is_node_limit = self.owner == NODE;
        Finding::new(Kind::LowLimit, self.name, text, self.fix)
            .serious_if(is_reached && is_node_limit)
    }
}

const NODE: &str = "The node";

fn node_usages(node: &Node) -> Vec<Usage> {
    let connections = node.connection_count() as u64;
    let usage = |name, unit, used, limit, fix: &str| Usage {
        audience: Audience::MonitoringUsers,
        owner: NODE.to_owned(),
        name,
        unit,
        used,
        limit,
        fix: format!("Look for clients that leak connections, or raise {fix}. {RESTART_WARNING}"),
    };
    let mut usages = vec![usage(
        "connections_max",
        "connections",
        connections,
        node.settings.connections_max as u64,
        "`connections_max`",
    )];
    if let Some((used, limit)) = open_files(connections) {
        let fix = "`ulimit -n` (`LimitNOFILE` in systemd)";
        usages.push(usage(
            "file_descriptors",
            "file descriptors",
            used,
            limit,
            fix,
        ));
    }
    usages
}

/// The open files and their limit. Counting takes time, so it is skipped far from the limit.
fn open_files(connections: u64) -> Option<(u64, u64)> {
    let limit = getrlimit(Resource::Nofile).current?;
    if !reaches_threshold(connections + OTHER_FILES_MAX, limit, CLEAR_TENTHS) {
        return None;
    }
    match std::fs::read_dir("/proc/self/fd") {
        Ok(files) => Some((files.count() as u64, limit)),
        // The directory cannot be opened because all descriptors are in use.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => Some((limit, limit)),
        Err(_) => Some((connections, limit)),
    }
}

fn vhost_usages(node: &Node, shard: &ShardDriver, connections: u64) -> Vec<Usage> {
    let catalog = node.catalog.read();
    let limits = &catalog.vhost(shard.name.as_bytes()).limits;
    let usage = |name, unit, used, limit, fix| Usage {
        audience: Audience::VirtualHost(shard.name.clone()),
        owner: format!("Virtual host {}", quoted(&shard.name)),
        name,
        unit,
        used,
        limit,
        fix,
    };
    let fix = |name| {
        let vhost = vhost_option(&shard.name);
        format!(
            "Look for clients that leak them, or raise the limit: `menzil ctl declare \
             vhost_limit{vhost} name={name} value=N`."
        )
    };
    let mut usages = Vec::new();
    if let Some(limit) = limits.get(CatalogLimits::CONNECTIONS) {
        let name = CatalogLimits::CONNECTIONS;
        usages.push(usage(name, "connections", connections, limit, fix(name)));
    }
    if let Some(limit) = limits.get(CatalogLimits::QUEUES) {
        let used = shard.inspect(|shard| shard.topology().queue_count()) as u64;
        usages.push(usage(
            CatalogLimits::QUEUES,
            "queues",
            used,
            limit,
            fix(CatalogLimits::QUEUES),
        ));
    }
    // For this setting, 0 means that there is no limit.
    if let limit @ 1.. = node.settings.mqtt_sessions_max {
        let fix = format!(
            "Delete abandoned sessions, with the messages that they hold, or raise \
             `mqtt_sessions_max`. {RESTART_WARNING}"
        );
        let used = shard.inspect(Shard::session_count);
        usages.push(usage(
            "mqtt_sessions_max",
            "MQTT sessions",
            used,
            limit,
            fix,
        ));
    }
    usages
}

fn user_usage(node: &Node, user: &Name, used: u64) -> Option<Usage> {
    let limit = node
        .catalog
        .read()
        .user_limits
        .get([user])?
        .get(CatalogLimits::CONNECTIONS)?;
    Some(Usage {
        audience: Audience::MonitoringUsers,
        owner: format!("User {}", quoted(user)),
        name: CatalogLimits::CONNECTIONS,
        unit: "connections",
        used,
        limit,
        fix: format!(
            "Look for clients that leak them, or raise `max-connections` of {} on the console's \
             Limits page or with `menzil ctl set_user_limits`.",
            shell_quote(user)
        ),
    })
}
