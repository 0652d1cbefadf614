//! AMQP 0-9-1 connections.

mod connection;
mod executor;
mod sasl;

use menzil_amqp::SessionConfig;
use menzil_base::config::Settings;

pub use connection::Connection;

/// What the connections of an AMQP listener have in common.
pub fn session_config(settings: &Settings) -> SessionConfig {
    SessionConfig {
        product: settings.product.clone(),
        mechanisms: sasl::offered(settings, false),
        channel_max: settings.channel_max,
        frame_bytes_max: settings.frame_max.as_u32(),
        heartbeat_seconds: settings.heartbeat_seconds,
        message_bytes_max: settings.message_bytes_max.0,
        assembling_bytes_max: settings.assembling_bytes_per_connection.0,
        chunk_bytes: settings.chunk_bytes(),
        handshake_ms: settings.handshake_timeout_seconds.saturating_mul(1000),
        ..SessionConfig::default()
    }
}
