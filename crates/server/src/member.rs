//! Makes a data directory a member of a cluster.
//!
//! A directory belongs to a member once it has *credentials*, which identify the member to the
//! other nodes. A node gets them by joining a cluster or by *founding* (creating) one.
//!
//! Founding has two steps:
//!
//! 1. [`init`] writes a marker file and the credentials.
//! 2. The next start sees the marker and briefly opens the directory as a single node. It adds the
//!    member to the *catalog*, which is the cluster's metadata, and then removes the marker.

mod joining;

use std::fs::{DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use menzil_admin::definitions::at_start;
use menzil_base::config::Settings;
use menzil_base::{host, log};
use menzil_node::startup::{Startup, lock_directory, prepare_first_member};
use menzil_peers::{Credentials, Peers, Refusal};
use tokio::runtime::Runtime;

use crate::error::StartErrorKind;
use crate::recovery::recover_node;
use crate::signals::Signals;

pub(crate) use joining::wait_for_second_voter;

/// The default cluster port, which is left out of generated node names.
const DEFAULT_PORT: &str = "25672";
const ROOT_UID: u32 = 0;

/// Turns an empty directory, or the data directory of a stopped single node, into the first member
/// of a new cluster.
pub fn init(data_dir: &Path, address: &str) -> Result<(), String> {
    let credentials = Credentials::found(&default_node_name(address), address)?;
    check_directory_owner(data_dir)?;
    if !data_dir.exists() {
        // Locking creates the directory, so check the address now to leave nothing behind. For an
        // existing directory, the address is checked below, after the more useful check of whether
        // the directory already belongs to a cluster.
        menzil_peers::check_address(address)?;
    }
    let _locked = lock_directory(data_dir)?;
    if let Some(member) = Credentials::load(data_dir)? {
        return Err(format!(
            "{dir} already belongs to a cluster, as {name}: start it with `menzil server \
             --data-dir {dir} --cluster {address}`, or use another directory",
            dir = data_dir.display(),
            name = member.peer().name,
            address = member.peer().address
        ));
    }
    menzil_peers::check_address(address)?;
    store_founder(data_dir, &credentials)
}

/// Fails if root runs in another user's directory, because the server could not read the new files.
pub(crate) fn check_directory_owner(data_dir: &Path) -> Result<(), String> {
    let owner = data_dir
        .metadata()
        .map_or(ROOT_UID, |metadata| metadata.uid());
    if owner == ROOT_UID || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(format!(
        "{} belongs to user {owner}: run this command as that user, with `sudo -u '#{owner}'`",
        data_dir.display()
    ))
}

/// Writes the founding marker and then the credentials. After a crash in between, the directory
/// does not belong to a member yet.
fn store_founder(data_dir: &Path, credentials: &Credentials) -> Result<(), String> {
    let directory = data_dir.join("cluster");
    let marker = founding_marker(data_dir);
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory)
        .and_then(|()| File::create(&marker)?.sync_all())
        .and_then(|()| File::open(&directory)?.sync_all())
        .map_err(|error| format!("cannot write {}: {error}", marker.display()))?;
    credentials.store(data_dir)
}

/// Binds the cluster port of a member. A node that is not a member yet first joins a cluster, if
/// the settings say so. Returns `None` for a single node.
pub(crate) fn connect(
    settings: &Settings,
    runtime: &Runtime,
    signals: &mut Option<Signals>,
) -> Result<Option<Arc<Peers>>, StartErrorKind> {
    let data_dir = &settings.data_dir;
    let stored = match Credentials::load(data_dir) {
        Ok(stored) => stored,
        Err(reason) => {
            // If the whole directory is inaccessible, the lock's error gives better advice.
            lock_directory(data_dir)?;
            return Err(StartErrorKind::Failed(reason));
        }
    };
    let credentials = match stored {
        Some(credentials) => credentials,
        None if joining::has_cluster_settings(settings) => {
            // Joining installs the signal handlers, and leaves them in `signals` for the server to
            // reuse.
            runtime.block_on(joining::become_member(settings, signals))?
        }
        None => {
            if !settings.node_name.is_empty() {
                host::set_node_name(&settings.node_name);
            }
            return Ok(None);
        }
    };

    let credentials = apply_settings(settings, credentials)?;
    host::set_node_name(&credentials.peer().name);
    if founding_marker(data_dir).exists() {
        finish_founding(settings, &credentials)?;
    }
    let secret = settings.read_cluster_secret()?;
    let peers = Peers::bind(credentials, data_dir)?;
    if let Some(secret) = secret {
        peers.set_secret(&secret)?;
    }
    peers.on_refused(|refusal| exit_refused(&refusal));
    Ok(Some(peers))
}

/// Checks the settings against the stored credentials, and applies `node_name`. A member's address
/// never changes, and its name changes only before the cluster is founded.
fn apply_settings(settings: &Settings, credentials: Credentials) -> Result<Credentials, String> {
    let data_dir = &settings.data_dir;
    let member = credentials.peer();
    let _locked = lock_directory(data_dir)?;
    if !settings.cluster.is_empty() && settings.cluster != member.address {
        return Err(format!(
            "--cluster is {}, but {} belongs to the member {} at {}: use that address. A member's \
             address cannot change, and a copy of its directory cannot run as another node; to \
             add a node, start it with an empty data directory and a new join token",
            settings.cluster,
            data_dir.display(),
            member.name,
            member.address
        ));
    }
    warn_about_settings(settings, &credentials);
    apply_node_name(settings, credentials)
}

fn warn_about_settings(settings: &Settings, credentials: &Credentials) {
    let member = credentials.peer();
    if !joining::has_cluster_settings(settings) {
        log::warn(
            "the setting cluster is missing, so this node would start as a separate broker if its \
             data directory were empty or not mounted; set it to this member's address",
            &[("cluster", &member.address)],
        );
    }
    if let Ok(token) = settings.cluster_join.parse()
        && !credentials.is_issuer_of(&token)
    {
        log::warn(
            "the join token is ignored: it is for another cluster than the one that this node \
             belongs to; to join that cluster, use an empty data directory",
            &[("cluster", &credentials.cluster_id())],
        );
    }
}

fn apply_node_name(settings: &Settings, credentials: Credentials) -> Result<Credentials, String> {
    let data_dir = &settings.data_dir;
    let member = credentials.peer();
    if settings.node_name.is_empty() || settings.node_name == member.name {
        return Ok(credentials);
    }
    if !founding_marker(data_dir).exists() {
        log::warn(
            "node_name has no effect: a cluster member keeps the name with which it joined",
            &[("name", &member.name)],
        );
        return Ok(credentials);
    }
    let renamed = credentials.with_name(&settings.node_name);
    renamed.store(data_dir)?;
    Ok(renamed)
}

/// Ends the process because the cluster has refused this node. There is no orderly stop, because
/// such a node can neither commit writes nor transfer the leadership of its virtual hosts.
fn exit_refused(refusal: &Refusal) -> ! {
    log::error(
        "the cluster has refused this node; stopping",
        &[("reason", &refusal.to_string())],
    );
    crate::log::flush();
    std::process::exit(1)
}

/// Opens the first member as a single node, without clients, to fill the catalog from the settings
/// and add the member to it.
fn finish_founding(settings: &Settings, credentials: &Credentials) -> Result<(), String> {
    let startup = Startup::new(settings.clone())?;
    let mut definitions = at_start::read(settings, &startup.users)?;
    let (node, threads) = recover_node(startup, definitions.as_mut())?;
    let prepared = menzil_ingest::backup::finish_restore(&node)
        .and_then(|()| at_start::import_configured_files(&node, definitions))
        .and_then(|()| {
            prepare_first_member(&node, &credentials.peer()).map_err(|reason| reason.to_string())
        });
    // The threads are stopped even if the preparation has failed.
    threads.stop(&node);
    prepared?;
    remove_founding_marker(&settings.data_dir)?;
    log::info("cluster founded", &[("cluster", &credentials.cluster_id())]);
    Ok(())
}

/// Returns the path of a file that exists until the first member has been added to the catalog.
fn founding_marker(data_dir: &Path) -> PathBuf {
    data_dir.join("cluster").join("founding")
}

fn remove_founding_marker(data_dir: &Path) -> Result<(), String> {
    let marker = founding_marker(data_dir);
    if !marker.exists() {
        return Ok(());
    }
    std::fs::remove_file(&marker)
        .and_then(|()| File::open(data_dir.join("cluster"))?.sync_all())
        .map_err(|error| format!("cannot remove {}: {error}", marker.display()))
}

/// Returns the default node name, which differs for every address.
fn default_node_name(address: &str) -> String {
    match address.rsplit_once(':') {
        Some((host, port)) if port != DEFAULT_PORT => format!("menzil-{port}@{host}"),
        Some((host, _)) => format!("menzil@{host}"),
        None => format!("menzil@{address}"),
    }
}
