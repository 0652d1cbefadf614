//! `menzil completions` and `menzil man`, which are generated from the command line's definition.

use std::io::{self, Write as _};

use clap::{Command, CommandFactory as _};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::cli::Cli;
use crate::{Failure, print};

/// Returns the definition of all commands. It adds the arguments of `bench`, which `Cli` lacks
/// because the load generator parses them itself.
fn definition() -> Command {
    Cli::command().mut_subcommand("bench", |_| menzil_bench::command())
}

pub(crate) fn completions(shell: Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut definition(), "menzil", &mut script);
    print(&String::from_utf8(script).map_err(Failure::new)?);
    Ok(())
}

pub(crate) fn man() -> Result<(), Failure> {
    print(&String::from_utf8_lossy(&page().map_err(Failure::new)?));
    Ok(())
}

/// Renders all commands on one page, so that a search finds any of them.
fn page() -> io::Result<Vec<u8>> {
    let man = Man::new(definition());
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    let mut commands = Roff::new();
    commands.control("SH", ["COMMANDS"]);
    describe_all(&definition(), "menzil", &mut commands);
    page.write_all(commands.render().as_bytes())?;
    Ok(page)
}

/// Adds a subsection for each visible command below `parent`, whose full name is `full_name`.
fn describe_all(parent: &Command, full_name: &str, roff: &mut Roff) {
    for command in parent
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let full_name = format!("{full_name} {}", command.get_name());
        let mut standalone = command.clone().bin_name(&full_name).disable_help_flag(true);
        // The roff requests `nf` and `fi` turn line filling off and on, to keep the help's layout.
        roff.control("SS", [full_name.as_str()]).control("nf", []);
        for line in standalone.render_long_help().to_string().lines() {
            roff.text([roman(line)]);
        }
        roff.control("fi", []);
        describe_all(command, &full_name, roff);
    }
}
