//! Imitates a RabbitMQ or mosquitto program when Menzil is started through a link with its name.

pub(crate) mod claim;
mod daemon;
mod launcher;
mod local_nodes;
pub(crate) mod mosquitto;
mod plugins;
pub(crate) mod rabbitmq_server;
mod rabbitmqadmin;

use std::ffi::OsString;
use std::path::Path;

use clap::Parser;
use menzil_base::host::RABBITMQ_VERSION;
use menzil_ctl::Exit;

pub(crate) use launcher::Launcher;

use crate::{Failure, ctl, print};

/// Runs the imitation that the executable's name selects. Returns `None` if the name is no alias.
pub(crate) fn run() -> Option<Result<(), Failure>> {
    let mut words = std::env::args_os();
    let program = words.next()?;
    let name = Path::new(&program).file_name()?.to_str()?;
    let words: Vec<_> = words.collect();
    Some(match name {
        "rabbitmqctl"
        | "rabbitmq-diagnostics"
        | "rabbitmq-queues"
        | "rabbitmq-streams"
        | "rabbitmq-upgrade" => rabbitmqctl(name, words),
        "rabbitmqadmin" => rabbitmqadmin(name, &words),
        "rabbitmq-plugins" => plugins::run(&parse_tool(name, words)),
        "rabbitmq-server" => rabbitmq_server::run(name, words),
        "mosquitto" => mosquitto::run(),
        _ => return None,
    })
}

/// Manage a running Menzil server with the commands of RabbitMQ's tools
#[derive(Parser)]
#[command(args_override_self = true)]
struct Rabbitmqctl {
    #[command(flatten)]
    arguments: menzil_ctl::Arguments,
}

fn rabbitmqctl(name: &str, mut words: Vec<OsString>) -> Result<(), Failure> {
    if words == ["--version"] {
        print(&format!("{RABBITMQ_VERSION}\n"));
        return Ok(());
    }
    // Expand two short flags of rabbitmqctl that `menzil ctl` uses for the port and the user.
    // Beside a password, which rabbitmqctl does not take, they keep that meaning.
    let is_password = |word: &OsString| word.as_encoded_bytes().starts_with(b"--password");
    let has_password = words.iter().any(is_password);
    for (verb, short, long) in [
        ("wait", "-P", "--pid"),
        ("delete_queue", "-u", "--if-unused"),
    ] {
        if has_password {
            break;
        }
        let after_verb = words.iter_mut().skip_while(|word| **word != verb);
        for word in after_verb.filter(|word| **word == short) {
            *word = long.into();
        }
    }
    let first_argument_index = 0;
    ctl::translate_help(&mut words, first_argument_index);
    let Rabbitmqctl { arguments } = parse_tool(name, words);
    rabbitmq_server::select_node(arguments.node());
    let arguments = arguments.with_default_node(rabbitmq_server::default_node());
    ctl::run(arguments.with_rabbitmq_version(RABBITMQ_VERSION))
}

fn rabbitmqadmin(name: &str, words: &[OsString]) -> Result<(), Failure> {
    if words == ["--version"] {
        print(&format!("rabbitmqadmin {RABBITMQ_VERSION}\n"));
        return Ok(());
    }
    let texts: Option<Vec<_>> = words.iter().map(|word| word.to_str()).collect();
    let texts = texts.ok_or_else(|| Failure::usage("the arguments must be UTF-8"))?;
    let words = texts.into_iter().map(str::to_owned).collect();
    let words = rabbitmqadmin::add_defaults(words).map_err(Failure::usage)?;
    let words = rabbitmqadmin::translate(words);
    let Rabbitmqctl { arguments } = parse_tool(name, words.into_iter().map(Into::into).collect());
    ctl::run(arguments.with_rabbitmq_version(RABBITMQ_VERSION))
}

/// Parses the arguments of a tool. If they are invalid, it exits with rabbitmqctl's usage code.
fn parse_tool<T: Parser>(name: &str, words: Vec<OsString>) -> T {
    T::try_parse_from([name.into()].into_iter().chain(words)).unwrap_or_else(|error| {
        if !error.use_stderr() {
            error.exit()
        }
        let _ = error.print();
        std::process::exit(Exit::Usage as i32)
    })
}
