//! Finds the running nodes of this machine by their names, which RabbitMQ does with `epmd`.
//!
//! `rabbitmq-server` links to its control socket from its home directory. RabbitMQ keeps its cookie
//! there, so the commands of an existing script have the same home, or may read that of the package.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::claim::{ANSWER_TIMEOUT, has_server};

pub(super) const PACKAGE_HOME: &str = "/var/lib/rabbitmq";
const LINK_PREFIX: &str = ".menzil-node-";

pub(super) struct LocalNode {
    /// The name without the host.
    pub(super) name: String,
    pub(super) data_dir: PathBuf,
}

impl LocalNode {
    pub(super) fn has_only_amqp(&self) -> bool {
        let client = menzil_ctl::client_for_data_dir(&self.data_dir, ANSWER_TIMEOUT);
        let overview = client.get(&["overview"]).unwrap_or_default();
        let is_amqp = |listener: &Value| {
            let protocol = listener.get("protocol").and_then(Value::as_str);
            protocol.is_some_and(|protocol| protocol.starts_with("amqp"))
        };
        let listeners = overview.get("listeners").and_then(Value::as_array);
        listeners.is_some_and(|listeners| listeners.iter().all(is_amqp))
    }
}

/// Returns the path for a node's link, unless the home directory is not writable.
pub(super) fn link_path(name: &str) -> Option<PathBuf> {
    let home = home()?;
    rustix::fs::access(&home, rustix::fs::Access::WRITE_OK).ok()?;
    Some(home.join(format!("{LINK_PREFIX}{name}")))
}

pub(super) fn running() -> Vec<LocalNode> {
    let homes = home().into_iter().chain([PACKAGE_HOME.into()]);
    let entries = homes.flat_map(std::fs::read_dir).flatten().flatten();
    entries
        .filter_map(|entry| follow(&entry.path()))
        .filter(|node| has_server(&node.data_dir))
        .collect()
}

fn follow(link: &Path) -> Option<LocalNode> {
    let name = link.file_name()?.to_str()?.strip_prefix(LINK_PREFIX)?;
    Some(LocalNode {
        name: name.to_owned(),
        data_dir: link.read_link().ok()?.parent()?.to_owned(),
    })
}

fn home() -> Option<PathBuf> {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
    home.map(PathBuf::from)
}
