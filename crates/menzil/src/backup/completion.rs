//! The last steps of `menzil restore`, which are the same for every kind of backup.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use menzil_backup::{Receipt, RestoreCause, RestoreOutcome, trial};
use menzil_journal::{Dumped, OsDisk, dump_unlocked};
use menzil_model::fact::Content;
use menzil_model::wire::Reader;
use menzil_model::{Fact, Name};

use super::RestoreArguments;
use crate::print;

/// Writes the markers and the receipt, while no server can start on `data_dir` yet. `staged` has
/// the restored files, and may be `data_dir` itself.
pub(super) fn prepare(
    arguments: &RestoreArguments,
    data_dir: &Path,
    staged: &Path,
    outcome: &RestoreOutcome,
) -> io::Result<()> {
    if outcome.is_member {
        menzil_server::refounding::mark_restored(staged)?;
    }
    let cause = if arguments.trial {
        trial::mark(data_dir)?;
        RestoreCause::Trial(arguments.until())
    } else {
        trial::unmark(data_dir)?;
        RestoreCause::Command(arguments.until())
    };
    // A URL is not a path that exists, and is recorded as it was given.
    let path = arguments.folder.canonicalize();
    let receipt = Receipt {
        actor: menzil_admin::http::restoring_actor(),
        cause,
        source: &path.as_ref().unwrap_or(&arguments.folder).to_string_lossy(),
    };
    receipt.write(staged, outcome).map_err(io::Error::other)
}

/// Says what a server on the restored directory will connect to.
pub(super) fn print_links(data_dir: &Path) {
    if trial::is_marked(data_dir) {
        print(
            "this is a trial: a server on it starts no links or backups, and makes no outgoing connections\n",
        );
        return;
    }
    match read_links(data_dir) {
        Ok(links) if links.is_empty() => {}
        Ok(links) => {
            print(&format!(
                "these links start with the server, and take messages from their sources:\n  {}\n",
                links.join("\n  ")
            ));
        }
        Err(error) => {
            print(&format!(
                "warning: cannot list the links that will start: {error}\n"
            ));
        }
    }
    print(
        "any shovels and bridges in the server's settings will start; to test a backup, restore it with --trial\n",
    );
}

/// Describes the stored links that are not paused.
fn read_links(data_dir: &Path) -> io::Result<Vec<String>> {
    let mut links = BTreeMap::new();
    // On a cluster member, any shard can hold the catalog.
    let mut last_indexes = BTreeMap::new();
    dump_unlocked(&OsDisk::to_read(data_dir)?, &mut |dumped| {
        if let Dumped::Checkpoint {
            shard,
            index,
            payload,
        } = *dumped
        {
            last_indexes.insert(shard, index);
            let mut reader = Reader::new(payload);
            while let Ok(item) = reader.long_string() {
                apply(&mut links, item);
            }
        } else if let Dumped::Record {
            position, payload, ..
        } = *dumped
            && last_indexes.get(&position.shard) < Some(&position.index)
        {
            last_indexes.insert(position.shard, position.index);
            apply(&mut links, payload);
        }
    })
    .map_err(io::Error::other)?;
    Ok(links.into_values().flatten().collect())
}

fn apply(links: &mut BTreeMap<Vec<Name>, Option<String>>, record: &[u8]) {
    // A cluster's journal also has records that are not facts.
    let Ok(fact) = Fact::decode(record, Content::Skip) else {
        return;
    };
    for part in fact.parts() {
        if let Fact::Catalogued {
            section,
            key,
            value,
        } = part
            && section.as_bytes() == b"link"
        {
            let describe = |value| menzil_links::describe_link_record(key, value);
            links.insert(key.clone(), value.as_deref().and_then(describe));
        }
    }
}
