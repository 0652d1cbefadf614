//! The file of definitions that a server starts with: a mistake in it leaves a folder as it was,
//! and no new one.

use std::path::Path;

use menzil_base::config::Settings;
use menzil_base::log;
use menzil_model::Name;
use menzil_node::catalog::Catalog;
use menzil_node::changes::Draft;
use menzil_node::changes::Turn;
use menzil_node::driver::Node;
use menzil_node::driver::recovery::Recovered;
use menzil_node::users::Users;

use super::import::{finish_last, prepare};
use super::{ImportError, Parsed, import, parse};

/// The setting's file, if it names one, checked as far as it can be before a folder is opened.
/// Virtual hosts of a folder that is not there yet have nothing but their own exchanges.
pub fn read(settings: &Settings, users: &Users) -> Result<Option<Parsed>, String> {
    let path = &settings.definitions;
    if path.as_os_str().is_empty() {
        return Ok(None);
    }
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let mut parsed = parse(&bytes, None).map_err(|error| told(settings, &error))?;
    // After a crash the file itself is read again.
    parsed.objects = None;
    if is_new(&settings.data_dir) {
        check(settings, users, &mut parsed, &[])?;
    }
    Ok(Some(parsed))
}

/// Checks it against what a folder has, before anything new is written there.
pub fn check(
    settings: &Settings,
    users: &Users,
    parsed: &mut Parsed,
    recovered: &[Recovered],
) -> Result<(), String> {
    let named = settings
        .virtual_hosts
        .iter()
        .map(|name| Name::cut(name.as_bytes()));
    let mut draft = Draft {
        catalog: Catalog::clone(&users.catalog.read()),
        settings,
        table: users.table(),
        vhosts: recovered
            .iter()
            .map(|one| one.name.clone())
            .chain(named)
            .collect(),
    };
    let done = prepare(&mut draft, parsed, |vhost, check| {
        let one = recovered
            .iter()
            .find(|one| !one.is_new && one.name.as_bytes() == vhost)?;
        Some(check(&one.shard))
    });
    done.map(drop).map_err(|error| told(settings, &error))
}

/// Finishes an import that was cut short, then imports the setting's file.
pub fn carry_out(node: &Node, parsed: Option<Parsed>) -> Result<(), String> {
    let by = Name::from("menzil");
    if let Err(why) = finish_last(node, &Turn::take(node, &by)) {
        // On a full disk, which only a running server can drain.
        log::error(
            "cannot finish an interrupted definitions import",
            &[("why", &why.to_string())],
        );
        return Ok(());
    }
    let done = parsed.map(|parsed| import(node, &by, parsed, &mut |_, _| ()));
    done.transpose()
        .map(drop)
        .map_err(|error| told(&node.settings, &error))
}

/// A mistake, and the file that it is in.
fn told(settings: &Settings, error: &ImportError) -> String {
    format!("{}: {error}", settings.definitions.display())
}

/// Whether a folder has nothing of a journal yet.
fn is_new(data_dir: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(data_dir) else {
        return true;
    };
    let mut names = entries.flatten().map(|entry| entry.file_name());
    !names.any(|name| {
        let name = name.to_string_lossy();
        name == "format" || menzil_journal::is_own_name(&name)
    })
}
