//! `menzil top`: totals, rates and one page of queues, connections or exchanges in the terminal.
//!
//! The server filters, sorts and pages. Every field of its responses is optional, because RabbitMQ
//! omits those that it has no statistics for.

pub(crate) mod cell;
mod columns;
mod fetch;
mod line;
mod screen;
mod terminal;
mod view;

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use clap::Args;

use crate::client::{Client, Target};
use crate::error::{Error, Exit};
use crate::output::{join, print_line};
use columns::Tab;
use fetch::SnapshotFetcher;
use view::{PageQuery, View};

const TIMEOUT: Duration = Duration::from_secs(10);
const SNAPSHOT_ROWS: usize = 20;

/// The arguments of `menzil top`.
#[derive(Debug, Args)]
pub struct Top {
    /// queues, connections or exchanges [default: queues]
    #[arg(
        long,
        value_name = "LIST",
        default_value = "queues",
        hide_default_value = true,
        hide_possible_values = true
    )]
    tab: Tab,
    /// Column to sort by, such as ready or growth
    #[arg(long, value_name = "COLUMN")]
    sort: Option<String>,
    /// Show only names that contain this text
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    /// Time between updates
    #[arg(long, value_name = "SECONDS", default_value_t = 2,
          value_parser = clap::value_parser!(u64).range(1..=3600))]
    interval: u64,
    /// Print the first 20 rows and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    server: Target,
}

impl Top {
    /// Runs until the user quits. Fails if the first request fails; later failures are retried.
    pub fn run(self) -> Result<(), Error> {
        let mut query = PageQuery::new(self.tab, SNAPSHOT_ROWS);
        query.filter = self.filter.unwrap_or_default();
        if let Some(name) = &self.sort {
            query.sort_by(self.tab.column_named(name)?);
        }
        let client = self.server.client(TIMEOUT)?;
        show(client, query, self.interval, self.once)
    }
}

/// Runs `menzil top` with its default view, for `rabbitmq-diagnostics observer`.
pub(crate) fn run_observer(client: Client, interval: u64) -> Result<(), Error> {
    let query = PageQuery::new(Tab::Queues, SNAPSHOT_ROWS);
    let once = false;
    show(client, query, interval, once)
}

/// Runs the interactive view. If `once` is true or there is no usable terminal, it prints one
/// snapshot instead.
fn show(client: Client, query: PageQuery, interval: u64, once: bool) -> Result<(), Error> {
    let mut fetcher = SnapshotFetcher::new(client);
    let view = View::new(fetcher.fetch(query)?);
    if once || !has_interactive_terminal() {
        let lines = screen::render_snapshot(&view);
        let plain = lines
            .iter()
            .map(|line| line.to_string().trim_end().to_owned());
        print_line(&join(plain, "\n"));
        return Ok(());
    }
    terminal::run(view, fetcher, Duration::from_secs(interval)).map_err(|error| {
        Exit::Unavailable.with_message(format!("cannot use the terminal: {error}; try --once"))
    })
}

fn has_interactive_terminal() -> bool {
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    !is_dumb && io::stdout().is_terminal() && io::stdin().is_terminal()
}
