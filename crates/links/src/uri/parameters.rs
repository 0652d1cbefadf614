//! The query parameters of RabbitMQ's URIs. Each is applied, ignored or refused by name.
//!
//! Invariant: an error never quotes a value, which may be a password.

use menzil_base::tls::LinkTls;
use percent_encoding::percent_decode_str;

use super::{Protocol, Uri};

const NAME_BYTES_MAX: usize = 64;

/// What remains to be done with a parameter that has been applied.
enum Handling {
    Complete,
    /// The parameter must also be added to the URL that `menzil-client` reads.
    PassToClient,
}

impl Uri {
    /// Applies `NAME=VALUE`.
    pub(super) fn set_parameter(&mut self, parameter: &str) -> Result<(), String> {
        let is_name = |name: &str| {
            name.len() <= NAME_BYTES_MAX
                && name
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
        };
        let (name, value) = parameter
            .split_once('=')
            .filter(|(name, _)| is_name(name))
            .ok_or("write each parameter as NAME=VALUE, and & in a value as %26")?;
        let value = percent_decode_str(value)
            .decode_utf8()
            .map_err(|_| "is not UTF-8");
        let handling = value
            .and_then(|value| self.apply(name, &value))
            .map_err(|reason| format!("the parameter {name} {reason}"))?;
        if matches!(handling, Handling::PassToClient) {
            self.url.extend([parameter, "&"]);
        }
        Ok(())
    }

    /// Applies a decoded parameter.
    fn apply(&mut self, name: &str, value: &str) -> Result<Handling, &'static str> {
        let is_amqp10 = self.protocol == Protocol::Amqp10;
        match name {
            "heartbeat" | "connection_timeout" | "auth_mechanism" => {
                return Ok(Handling::PassToClient);
            }
            "hostname" if is_amqp10 => self.hostname = Some(value.to_owned()),
            "container_id" if is_amqp10 => self.container_id = Some(value.to_owned()),
            "idle_time_out" if is_amqp10 => self.idle_timeout_ms = Some(parse_number(value)?),
            "sasl" if is_amqp10 => match value {
                "plain" => self.mechanism = "PLAIN",
                "anon" => self.mechanism = "ANONYMOUS",
                "external" => self.mechanism = "EXTERNAL",
                // RabbitMQ uses SASL even with `none`, so the default mechanism stays.
                "none" => {}
                _ => return Err("must be plain, anon, external or none"),
            },
            // These are ignored. The first four apply only to AMQP 1.0, and the last only to a TLS
            // server.
            "hostname" | "container_id" | "idle_time_out" | "sasl" | "fail_if_no_peer_cert" => {}
            // These are validated and ignored. A link has one channel, and uses the broker's frame
            // size and its own flow control.
            "channel_max" | "frame_max" | "max_frame_size" | "transfer_limit_margin" => {
                parse_number(value)?;
            }
            "cacertfile" | "certfile" | "keyfile" | "server_name_indication" => {
                let tls = self.tls.as_mut().ok_or("needs amqps://")?;
                return Ok(set_tls_file_or_name(tls, name, value));
            }
            "verify" | "versions" | "depth" | "password" => {
                // Without TLS, these options are validated and then discarded.
                let mut unused = LinkTls::default();
                set_tls_option(self.tls.as_deref_mut().unwrap_or(&mut unused), name, value)?;
            }
            _ => return Err("is unknown: check its spelling, or remove it"),
        }
        Ok(Handling::Complete)
    }
}

/// Sets a TLS file or the server name. The special server name `disable` is not passed on.
fn set_tls_file_or_name(tls: &mut LinkTls, name: &str, value: &str) -> Handling {
    let file = Some(value.to_owned());
    match name {
        "cacertfile" => tls.ca = file,
        "certfile" => tls.certificate = file,
        "keyfile" => tls.key = file,
        // The parameter is `server_name_indication`.
        _ => {
            tls.ignores_host_name = value == "disable";
            if tls.ignores_host_name {
                return Handling::Complete;
            }
        }
    }
    Handling::PassToClient
}

fn set_tls_option(tls: &mut LinkTls, name: &str, value: &str) -> Result<(), &'static str> {
    match (name, value) {
        ("verify", "verify_peer") => tls.skips_verification = false,
        ("verify", "verify_none") => tls.skips_verification = true,
        ("verify", _) => return Err("must be verify_peer or verify_none"),
        ("versions", _) => {
            let has = |version| value.split(',').any(|listed| listed == version);
            tls.minor_version = match (has("tlsv1.2"), has("tlsv1.3")) {
                (true, true) => None,
                (true, false) => Some(2),
                (false, true) => Some(3),
                (false, false) => {
                    return Err(
                        "must include tlsv1.2 or tlsv1.3: older versions are not supported",
                    );
                }
            };
        }
        ("depth", _) => tls.depth = Some(parse_number(value)?),
        // The parameter is `password`.
        _ => value.clone_into(&mut tls.key_password),
    }
    Ok(())
}

fn parse_number(value: &str) -> Result<u32, &'static str> {
    value.parse().map_err(|_| "must be a whole number")
}
