//! `menzil migrate`: reports what a running RabbitMQ would lose or do differently on Menzil, and
//! imports its definitions or moves its messages. It also imports mosquitto's persistence file.
//!
//! The *source* is the broker that is migrated, and the *target* is the Menzil server. A *blocker*
//! is a finding that prevents the import, while a *difference* is only reported.
//!
//! Invariant: the source's API gets only `GET` requests, and its password is never printed.

mod address;
mod clients;
mod limits;
mod messages;
mod mosquitto;
mod objects;
mod output;
mod reconciliation;
mod report;
mod shovel;
mod source;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use menzil_ctl::{Client, Target};
use menzil_server::definitions::screen;
use serde_json::Value;

use crate::{Failure, print};
use report::{Imported, Report};
use source::Source;

const URL_VARIABLE: &str = "MENZIL_FROM_URL";
const EXIT_BLOCKERS: u8 = 3;
/// A large broker takes long to export or import its definitions.
const TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Arguments {
    #[arg(long, value_name = "URL", help = FROM_HELP)]
    from: Option<String>,
    /// CA certificates (PEM) for an https URL in --from
    #[arg(long, value_name = "FILE")]
    from_ca_file: Option<PathBuf>,
    /// Import the definitions, unless there are blockers;
    /// or import --mosquitto-db
    #[arg(long, verbatim_doc_comment)]
    apply: bool,
    /// Import despite blockers, leaving out the refused
    /// objects and what depends on them
    #[arg(long, requires = "apply", verbatim_doc_comment)]
    skip_blockers: bool,
    /// Move the messages of all queues; the definitions
    /// must have been imported
    #[arg(long, conflicts_with_all = ["apply", "json"], verbatim_doc_comment)]
    messages: bool,
    /// RabbitMQ's AMQP listener, amqp[s]://HOST:PORT;
    /// by default on the host of --from
    #[arg(long, value_name = "URL", requires = "messages", verbatim_doc_comment)]
    from_amqp: Option<String>,
    /// Also move queues whose delivery limit could discard
    /// messages if the connection is lost
    #[arg(long, requires = "messages", verbatim_doc_comment)]
    allow_discard: bool,
    /// Print the report as JSON, with every object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    mosquitto: mosquitto::Arguments,
    #[command(flatten)]
    target: Target,
}

const FROM_HELP: &str = "RabbitMQ's management API, as an administrator:\n\
                         http[s]://USER:PASSWORD@HOST:PORT[/PREFIX]";
const AFTER_HELP: &str = "\
Without --from, MENZIL_FROM_URL is used, which keeps the password out of ps.
The flags under Server select the Menzil, as for menzil ctl.

Examples:
  menzil migrate --from http://admin:secret@rabbit:15672
  menzil migrate --from http://admin:secret@rabbit:15672 --apply
  menzil migrate --from http://admin:secret@rabbit:15672 --messages
  menzil migrate --mosquitto-db /var/lib/mosquitto/mosquitto.db --apply";

pub(crate) fn run(arguments: &Arguments) -> Result<(), Failure> {
    if let Some(path) = &arguments.mosquitto.mosquitto_db {
        return mosquitto::run(arguments, path);
    }
    let (source_api, url) = source_client(arguments)?;
    if arguments.messages {
        let target = target_client(&arguments.target, "--messages")?;
        let source = Source::read(&source_api).map_err(Failure::new)?;
        let address = address::Address::resolve(&url, arguments, &source)?;
        return messages::move_all(
            &source_api,
            source,
            &address,
            &target,
            arguments.allow_discard,
        );
    }

    let target = if arguments.apply {
        Some(target_client(&arguments.target, "--apply")?)
    } else {
        None
    };
    let mut source = Source::read(&source_api).map_err(Failure::new)?;
    // Screening checks the definitions against Menzil's rules, and removes those it would refuse.
    let screened = screen(&mut source.definitions).map_err(Failure::new)?;
    let mut report = Report::new(&source);
    objects::check(&source, &screened, &mut report);
    clients::check(&source, &mut report);

    let is_blocked = !report.blockers.is_empty() && !arguments.skip_blockers;
    let imported = match target {
        Some(target) if !is_blocked => import(&target, source).map(Some),
        Some(_) | None => Ok(None),
    };
    if let Ok(Some(result)) = &imported {
        report.import = Some(Imported::new(result, &screened));
    }
    if arguments.json {
        print(&output::format_json(&report));
    } else {
        print(&output::format_text(&report));
    }
    // A failed import is returned only after the report has been printed.
    imported?;
    if is_blocked {
        return Err(blockers_failure(arguments));
    }
    Ok(())
}

/// Returns a client of the source's management API, and the URL of that API.
fn source_client(arguments: &Arguments) -> Result<(Client, String), Failure> {
    let url = arguments
        .from
        .clone()
        .or_else(|| std::env::var(URL_VARIABLE).ok())
        .ok_or_else(|| {
            Failure::usage(format!(
                "pass the URL of RabbitMQ's management API with --from or in {URL_VARIABLE}, or \
             mosquitto's file with --mosquitto-db"
            ))
        })?;
    // An address copied from the management UI ends with a fragment. If an `@` follows, the `/#/`
    // is part of the password instead.
    let url = match url.rsplit_once("/#/") {
        Some((start, fragment)) if !fragment.contains('@') => start,
        Some(_) | None => &url,
    };
    let source = Target::at(url.trim().to_owned(), arguments.from_ca_file.clone());
    let client = source
        .client(TIMEOUT)
        .map_err(|error| Failure::usage(format!("--from: {error}")))?;
    Ok((client, url.trim().to_owned()))
}

/// Returns a client of the target. A RabbitMQ server is refused as the target, so that the source
/// cannot be changed by mistake. RabbitMQ is recognized by its lack of the API route `maintenance`.
/// Errors start with `flag`.
fn target_client(target: &Target, flag: &str) -> Result<Client, Failure> {
    let failure = |reason: &dyn std::fmt::Display| Failure::new(format!("{flag}: {reason}"));
    let client = target.client(TIMEOUT).map_err(|error| failure(&error))?;
    match client.stream("maintenance") {
        Ok(_) => Ok(client),
        Err(error) if error.status == Some(404) => Err(failure(
            &"the target is not Menzil; select a Menzil with --url or --data-dir",
        )),
        Err(error) => Err(failure(&error)),
    }
}

fn import(target: &Client, source: Source) -> Result<Value, Failure> {
    let content = Value::Object(source.definitions).to_string();
    let imported = menzil_ctl::import_definitions(target, "definitions", "", content.as_bytes());
    imported.map_err(|error| {
        let reason = error.to_string();
        // Remove the line number, because the definitions did not come from a file.
        Failure::new(format!(
            "the import failed: {}",
            reason.trim_start_matches("line 1, ")
        ))
    })
}

fn blockers_failure(arguments: &Arguments) -> Failure {
    let text = if arguments.apply {
        "nothing was imported; fix the blockers, or add --skip-blockers to import the rest"
    } else {
        "the migration has blockers"
    };
    Failure {
        text: text.to_owned(),
        code: EXIT_BLOCKERS,
    }
}
