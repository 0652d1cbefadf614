//! An MQTT load generator that works with any broker.
//!
//! As in the AMQP generator, outgoing packets are encoded once, incoming packets are only scanned,
//! and one thread serves all connections. The broker's resource use is read from `/proc`. Lost
//! messages are counted, because MQTT lets a broker drop messages with QoS 0.

#[cfg(target_os = "linux")]
mod connector;
#[cfg(target_os = "linux")]
mod engine;
#[cfg(target_os = "linux")]
mod flow;
mod in_flight;
pub(crate) mod link;
#[cfg(target_os = "linux")]
mod many_clients;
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
        Kind::Retained(after_store) => retained::measure(&options, after_store)?,
        Kind::IdleConnections => many_clients::measure_connections(&options)?,
        Kind::IdleSessions => many_clients::measure_sessions(&options)?,
        Kind::Storm => many_clients::measure_reconnects(&options)?,
        Kind::Puback => puback::measure(&options)?,
    };
    crate::report::render(&rows, options.common.json)
}
