//! `menzil cluster recover`: makes a stopped member a new cluster after the loss of a majority.

use std::path::PathBuf;

use clap::Args;
use menzil_backup::RestoreNotice;
use menzil_server::refounding::Recovery;

use crate::{Failure, journal, print};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Data directory of a stopped member
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Proceed, although confirmed messages can be lost
    #[arg(long)]
    accept_data_loss: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    let recovery = Recovery::open(&arguments.data_dir).map_err(Failure::new)?;
    print(
        "warning: whatever the cluster confirmed and this node did not receive is lost, and the \
         other members can only join again with empty data directories\n",
    );
    if let Some(lost) = journal::quoted_names(&recovery.lost_vhosts()) {
        print(&format!(
            "warning: this node has no replica of these virtual hosts, which start empty: {lost}\n"
        ));
    }
    if !arguments.accept_data_loss {
        return Err(Failure::new(
            "nothing was changed; if a majority of the nodes cannot be started again, stop the \
             others and repeat the command with --accept-data-loss",
        ));
    }
    // The other members may have sent alerts that this node has no record of.
    RestoreNotice::default()
        .write(&arguments.data_dir)
        .map_err(Failure::new)?;
    let name = recovery.run().map_err(Failure::new)?;
    print(&format!(
        "{name} is the only member of a new cluster; start it, then add nodes with empty data \
         directories. With cluster_peers, it serves clients once a second node has joined\n"
    ));
    Ok(())
}
