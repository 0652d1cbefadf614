//! `menzil messages export`: writes the server's lines to a file or to standard output.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, IsTerminal as _, Read, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use indicatif::ProgressBar;

use super::conditions::Conditions;
use super::{messages, progress_bar, unacknowledged_note};
use crate::client::{Client, path};
use crate::commands::documents::show::safe_json;
use crate::error::{Error, Exit};
use crate::output::warning;
use crate::prompt::confirm;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Queue or stream that holds the messages
    queue: String,
    #[command(flatten)]
    conditions: Conditions,
    /// At most this many messages [default: all]
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Write to this file instead of standard output
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Overwrite an existing file without asking
    #[arg(long, short)]
    yes: bool,
}

impl Arguments {
    pub(super) fn run(&self, client: &Client, vhost: &str) -> Result<(), Error> {
        if let Some(file) = self.output.as_deref().filter(|file| file.is_file()) {
            confirm(&format!("Overwrite {}?", file.display()), self.yes)?;
        }
        let (count, conditions) = (self.count.unwrap_or(u64::MAX), self.conditions.query());
        let route = path(&["queues", vhost, &self.queue, "export"]);
        let limit = self.count.map(|count| format!("count={count}"));
        let url = format!("{route}?{}{conditions}", limit.unwrap_or_default());
        let (headers, body) = client.get_with_headers(&url)?;
        let header = |name: &str| headers.get(name)?.to_str().ok()?.parse::<u64>().ok();
        let total = header("menzil-ready").filter(|_| conditions.is_empty());
        let is_shown = self.output.is_none() && io::stdout().is_terminal();
        let bar = if is_shown {
            ProgressBar::hidden()
        } else {
            progress_bar(total.map(|total| total.min(count)))
        };
        let written = match &self.output {
            Some(file) => write_file(body, file, &bar),
            None => write_lines(body, io::stdout().lock(), is_shown, &bar),
        };
        let missing = header("menzil-expected")
            .unwrap_or(0)
            .saturating_sub(bar.position());
        let count = messages(bar.position());
        bar.finish_and_clear();
        match written {
            Ok(()) => warning(&format!("{count} exported")),
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            Err(error) => {
                let text = format!(
                    "the export is incomplete after {count}: {error}; check the output file and the server's log"
                );
                return Err(Exit::Unavailable.because(text));
            }
        }
        if let Some(note) = header("menzil-unacknowledged").and_then(unacknowledged_note) {
            warning(&note);
        }
        if missing > 0 {
            return Err(Exit::Data.because(format!(
                "Not included: {} that expired or left the queue during the export",
                messages(missing)
            )));
        }
        Ok(())
    }
}

/// The file is synced, because its messages may be deleted from their queue next.
fn write_file(body: impl Read, name: &Path, bar: &ProgressBar) -> io::Result<()> {
    let named = |error: io::Error| io::Error::other(format!("{}: {error}", name.display()));
    if name.is_file() {
        return replace_file(body, name, bar).map_err(named);
    }
    let file = File::create(name).map_err(named)?;
    write_lines(body, &file, false, bar)?;
    if name.is_file() {
        file.sync_all().map_err(named)?;
        sync_directory_of(name).map_err(named)?;
    }
    Ok(())
}

/// The earlier file stays until the whole response is on disk, if its directory is writable.
fn replace_file(body: impl Read, name: &Path, bar: &ProgressBar) -> io::Result<()> {
    // Opening it refuses a read-only file, which a rename would replace.
    let earlier = File::options().write(true).open(name)?;
    let name = name.canonicalize()?;
    let temporary = match tempfile::NamedTempFile::new_in(name.parent().unwrap_or(&name)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            earlier.set_len(0)?;
            write_lines(body, &earlier, false, bar)?;
            return earlier.sync_all();
        }
        created => created?,
    };
    let file = temporary.as_file();
    file.set_permissions(earlier.metadata()?.permissions())?;
    write_lines(body, file, false, bar)?;
    file.sync_all()?;
    temporary.persist(&name)?;
    sync_directory_of(&name)
}

fn sync_directory_of(file: &Path) -> io::Result<()> {
    let file = file.canonicalize()?;
    File::open(file.parent().unwrap_or(&file))?.sync_all()
}

fn write_lines(
    body: impl Read,
    output: impl Write,
    is_terminal: bool,
    bar: &ProgressBar,
) -> io::Result<()> {
    let mut output = BufWriter::new(output);
    for line in BufReader::with_capacity(1 << 16, body).lines() {
        let line = line?;
        let line = if is_terminal { safe_json(&line) } else { line };
        writeln!(output, "{line}")?;
        bar.inc(1);
    }
    output.flush()
}
