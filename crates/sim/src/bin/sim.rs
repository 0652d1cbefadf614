//! The command that runs the simulation with one seed or a range of seeds.
//!
//! ```text
//! cargo run -p menzil-sim -- --seed 1 --seeds 100 --steps 20000
//! cargo run -p menzil-sim -- --seed 7 --steps 5000 --sabotage SettleLost --trace 60
//! cargo run -p menzil-sim -- cluster --seed 1 --operations 10000000
//! cargo run -p menzil-sim -- resume --seed 1 --seeds 100
//! cargo run -p menzil-sim -- stable --seed 1 --seeds 100
//! ```
#![expect(clippy::print_stdout, reason = "a command-line tool")]

use std::process::ExitCode;

use menzil_sim::{Failure, Report, Sabotage, Settings, Tally, cluster};

struct Arguments {
    settings: Settings,
    seeds: u64,
}

struct ClusterArguments {
    settings: cluster::Settings,
    seeds: u64,
    operations: u64,
    mode: ClusterMode,
}

/// The kind of a cluster's simulation, with the planted bug that is specific to it.
#[derive(Clone, Copy)]
enum ClusterMode {
    /// Clients reconnect when their leader changes.
    Cluster,
    /// Clients stay connected when their leader changes.
    Resume(Option<cluster::RelayBug>),
    /// No fault may change a leader.
    Stable(Option<cluster::ElectionBug>),
}

fn main() -> ExitCode {
    let outcome = match std::env::args().nth(1).as_deref() {
        Some(mode @ ("cluster" | "resume" | "stable")) => {
            parse_cluster(mode, std::env::args().skip(2)).map(run_cluster)
        }
        _ => parse(std::env::args().skip(1)).map(|arguments| run_single_node(&arguments)),
    };
    outcome.unwrap_or_else(|error| {
        println!("{error}\n{USAGE}");
        ExitCode::from(2)
    })
}

fn run_single_node(arguments: &Arguments) -> ExitCode {
    let mut total = Total::default();
    let first = arguments.settings.seed;
    for seed in first..first + arguments.seeds {
        let settings = Settings {
            seed,
            ..arguments.settings.clone()
        };
        match menzil_sim::run(&settings) {
            Ok(report) => total.add(&report),
            Err(failure) => total.fail(&failure, &settings),
        }
    }
    total.print();
    if total.failures == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Parses the options of the modes `cluster`, `resume` and `stable`.
fn parse_cluster(
    mode: &str,
    mut words: impl Iterator<Item = String>,
) -> Result<ClusterArguments, String> {
    let mut settings = cluster::Settings::new(1, 3000);
    let mut seeds = 1;
    let mut operations = 0;
    let mut mode = match mode {
        "resume" => ClusterMode::Resume(None),
        "stable" => ClusterMode::Stable(None),
        _ => ClusterMode::Cluster,
    };
    while let Some(option) = words.next() {
        let value = words
            .next()
            .ok_or_else(|| format!("{option} requires a value"))?;
        let invalid = || format!("invalid value for {option}: {value}");
        let number = || value.parse::<u64>().map_err(|_| invalid());
        match option.as_str() {
            "--seed" => settings.seed = number()?,
            "--steps" => settings.steps = number()?,
            "--seeds" => seeds = number()?,
            "--operations" => operations = number()?,
            "--trace" => settings.trace_lines = usize::try_from(number()?).unwrap_or(usize::MAX),
            "--sabotage" => match &mut mode {
                ClusterMode::Cluster => {
                    settings.bug = Some(cluster::Bug::from_name(&value).ok_or_else(invalid)?);
                }
                ClusterMode::Resume(bug) => {
                    *bug = Some(cluster::RelayBug::from_name(&value).ok_or_else(invalid)?);
                }
                ClusterMode::Stable(bug) => {
                    *bug = Some(cluster::ElectionBug::from_name(&value).ok_or_else(invalid)?);
                }
            },
            _ => return Err(format!("unknown option {option}")),
        }
    }
    Ok(ClusterArguments {
        settings,
        seeds,
        operations,
        mode,
    })
}

/// Runs the simulation of a cluster. It runs `--seeds` seeds, and then continues until
/// `--operations` is reached or a seed has failed.
fn run_cluster(arguments: ClusterArguments) -> ExitCode {
    let ClusterArguments {
        mut settings,
        seeds,
        operations,
        mode,
    } = arguments;
    let mut total = cluster::Report::default();
    let mut failures = 0;
    let end = settings.seed + seeds;
    while settings.seed < end || (failures == 0 && total.count("operations") < operations) {
        let (outcome, command) = match mode {
            ClusterMode::Cluster => (cluster::run(&settings), settings.command()),
            ClusterMode::Resume(bug) => (
                cluster::run_resuming(&settings, bug),
                settings.resuming_command(bug),
            ),
            ClusterMode::Stable(bug) => (
                cluster::run_stable(&settings, bug),
                settings.stable_command(bug),
            ),
        };
        match outcome {
            Ok(report) => total.add(&report),
            Err(failure) => {
                failures += 1;
                println!("{failure}\nrepeat: {command}\n");
            }
        }
        settings.seed += 1;
    }
    println!("{total}{failures:>10} failed seeds");
    if failures == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// The sums of the reports of all seeds in the simulation of a single node.
#[derive(Default)]
struct Total {
    runs: u64,
    failures: u64,
    commands: u64,
    crashes: u64,
    checkpoints: u64,
    /// The number of records that space reclamation moved.
    evacuated: u64,
    fetches: u64,
    tally: Tally,
}

impl Total {
    fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.commands += report.commands;
        self.crashes += report.crashes;
        self.checkpoints += report.checkpoints;
        self.evacuated += report.evacuated;
        self.fetches += report.fetches;
        self.tally.add(&report.tally);
    }

    fn fail(&mut self, failure: &Failure, settings: &Settings) {
        self.runs += 1;
        self.failures += 1;
        println!("{failure}");
        println!("repeat: {}\n", settings.command());
    }

    fn print(&self) {
        let tally = &self.tally;
        println!(
            "seeds {} commands {} published {} confirmed {} nacked {} delivered {} letters {} delayed {} resent {} redelivered {} \
             transactions {} crashes {} checkpoints {} evacuated {} fetches {} audits {} entries audited {}",
            self.runs,
            self.commands,
            tally.published,
            tally.confirmed,
            tally.nacked,
            tally.delivered,
            tally.letters,
            tally.delayed,
            tally.resent,
            tally.redelivered,
            tally.transactions,
            self.crashes,
            self.checkpoints,
            self.evacuated,
            self.fetches,
            tally.audits,
            tally.audited,
        );
        if self.failures == 0 {
            println!("lost 0 doubled 0 resurrected 0");
        } else {
            println!("failed seeds: {}", self.failures);
        }
    }
}

fn parse(mut words: impl Iterator<Item = String>) -> Result<Arguments, String> {
    let mut arguments = Arguments {
        settings: Settings::new(1, 5000),
        seeds: 1,
    };
    while let Some(option) = words.next() {
        let value = words
            .next()
            .ok_or_else(|| format!("{option} requires a value"))?;
        let number = || {
            value
                .parse::<u64>()
                .map_err(|_| format!("invalid value for {option}: {value}"))
        };
        match option.as_str() {
            "--seed" => arguments.settings.seed = number()?,
            "--steps" => arguments.settings.steps = number()?,
            "--seeds" => arguments.seeds = number()?,
            "--trace" => {
                arguments.settings.trace_lines = usize::try_from(number()?).unwrap_or(usize::MAX);
            }
            // This option selects the feature level of the simulated workload.
            "--later" => {
                let level = usize::try_from(number()?).unwrap_or(usize::MAX);
                arguments.settings = arguments.settings.later(level);
            }
            "--sabotage" => {
                let bug =
                    Sabotage::from_name(&value).ok_or_else(|| format!("no such bug: {value}"))?;
                arguments.settings.sabotage = Some(bug);
            }
            _ => return Err(format!("unknown option {option}")),
        }
    }
    Ok(arguments)
}

const USAGE: &str = "menzil-sim [--seed N] [--steps M] [--seeds COUNT] [--trace LINES] [--later 1|2] [--sabotage BUG]
menzil-sim cluster|resume|stable [--seed N] [--steps M] [--seeds COUNT] [--operations COUNT] [--trace LINES] [--sabotage BUG]";
