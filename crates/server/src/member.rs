//! Makes a data directory a member of a cluster.
//!
//! Invariant: a directory is a member's once it has credentials. The first member then starts once
//! more as a single node, which enters it in its own catalog.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use menzil_admin::definitions::at_start;
use menzil_base::config::Settings;
use menzil_base::{host, log};
use menzil_node::startup::{Startup, prepare_first_member};
use menzil_peers::{Credentials, Peers, Token};
use tokio::runtime::Runtime;

/// The port that a node's name need not mention.
const USUAL_PORT: &str = "25672";

/// Turns an empty directory, or a stopped node's, into the first member. Returns the node's name.
pub fn init(data_dir: &Path, address: &str) -> Result<String, String> {
    if Credentials::load(data_dir)?.is_some() {
        return Err(format!(
            "{} already belongs to a cluster",
            data_dir.display()
        ));
    }
    let credentials = Credentials::found(&name_for(address), address)?;
    let error = |error: std::io::Error| format!("{}: {error}", data_dir.display());
    let marker = founding_marker(data_dir);
    std::fs::create_dir_all(data_dir.join("cluster")).map_err(error)?;
    std::fs::File::create(marker)
        .and_then(|file| file.sync_all())
        .map_err(error)?;
    credentials.store(data_dir)?;
    Ok(credentials.peer().name)
}

/// Binds the cluster port of a member, which joins first if the settings say so. `None` for a single
/// node.
pub(crate) fn connect(
    settings: &Settings,
    runtime: &Runtime,
) -> Result<Option<Arc<Peers>>, String> {
    let data_dir = &settings.data_dir;
    let credentials = match Credentials::load(data_dir)? {
        Some(credentials) => credentials,
        None if settings.cluster_join.is_empty() => return Ok(None),
        None => {
            let token: Token = settings
                .cluster_join
                .parse()
                .map_err(|why| format!("{why}"))?;
            let (name, address) = (name_for(&settings.cluster), &settings.cluster);
            runtime.block_on(menzil_peers::join(&token, &name, address, data_dir))?
        }
    };
    host::set_node_name(&credentials.peer().name);
    if founding_marker(data_dir).exists() {
        found(settings, &credentials)?;
    }
    Peers::bind(credentials, data_dir).map(Some)
}

/// Runs the first member as a single node, without clients, to seed the catalog from the settings.
fn found(settings: &Settings, credentials: &Credentials) -> Result<(), String> {
    let startup = Startup::new(settings.clone())?;
    let mut definitions = at_start::read(settings, &startup.users)?;
    let (node, threads) = startup.open(|settings, users, recovered| match &mut definitions {
        Some(parsed) => at_start::check(settings, users, parsed, recovered),
        None => Ok(()),
    })?;
    let prepared = menzil_ingest::backup::finish_restore(&node)
        .and_then(|()| at_start::carry_out(&node, definitions))
        .and_then(|()| {
            prepare_first_member(&node, &credentials.peer()).map_err(|why| why.to_string())
        });
    threads.stop(&node);
    prepared?;
    let marker = founding_marker(&settings.data_dir);
    let removed = std::fs::remove_file(&marker)
        .and_then(|()| std::fs::File::open(settings.data_dir.join("cluster"))?.sync_all());
    removed.map_err(|error| format!("{}: {error}", marker.display()))?;
    log::info("cluster founded", &[("cluster", &credentials.cluster_id())]);
    Ok(())
}

/// Present until the first member is in its own catalog.
fn founding_marker(data_dir: &Path) -> PathBuf {
    data_dir.join("cluster").join("founding")
}

/// A name that differs for every address.
fn name_for(address: &str) -> String {
    match address.rsplit_once(':') {
        Some((host, port)) if port != USUAL_PORT => format!("menzil-{port}@{host}"),
        Some((host, _)) => format!("menzil@{host}"),
        None => format!("menzil@{address}"),
    }
}
