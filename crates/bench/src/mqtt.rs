//! A raw-packet MQTT load generator, good for any broker.
//!
//! The same habits as the one for AMQP beside it: packets are encoded once and only walked over
//! when they come, one thread serves all connections, and what the broker costs is read from
//! `/proc`. What was lost is counted: MQTT lets a broker drop messages of QoS 0.

#[cfg(target_os = "linux")]
mod crowd;
#[cfg(target_os = "linux")]
mod crowds;
#[cfg(target_os = "linux")]
mod engine;
mod flight;
#[cfg(target_os = "linux")]
mod flow;
pub(crate) mod link;
mod names;
#[cfg(target_os = "linux")]
mod offline;
mod options;
#[cfg(target_os = "linux")]
mod puback;
mod publisher;
#[cfg(target_os = "linux")]
mod retained;
pub(crate) mod scenario;
mod subscriber;
pub(crate) mod wire;

pub(crate) use options::Options;

/// Runs one load and returns its table or its JSON.
#[cfg(target_os = "linux")]
pub(crate) fn report(args: &[String]) -> Result<String, crate::BenchError> {
    use scenario::Kind;
    let options = Options::from_args(args)?;
    let rows = match options.scenario.kind {
        Kind::Flow if options.offline => offline::measure(&options)?,
        Kind::Flow => flow::measure(&options)?,
        Kind::Retained(then) => retained::measure(&options, then)?,
        Kind::IdleConnections => crowds::connections(&options)?,
        Kind::IdleSessions => crowds::sessions(&options)?,
        Kind::Storm => crowds::storm(&options)?,
        Kind::Puback => puback::measure(&options)?,
    };
    crate::report::render(&rows, options.common.json)
}
