//! The definition of an MQTT bridge, with mosquitto's keys and topic mapping.

mod connect;
mod relay;
mod task;
mod waiting;

use std::time::Duration;

use menzil_mqtt::codec::{Qos, TextPolicy, TopicFilter, TopicName, Version};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::keys::Keys;
use crate::uri::{Protocol, Uri};

pub(crate) use task::run;

#[derive(Clone, PartialEq)]
pub(crate) struct Bridge {
    pub(crate) addresses: Vec<Uri>,
    topics: Vec<Topic>,
    version: Version,
    client_id: String,
    local_client_id: String,
    user: Option<String>,
    password: Option<String>,
    is_clean: bool,
    is_locally_clean: bool,
    keepalive_seconds: u16,
    /// It tells the broker that it is a bridge, and so gets no echo of its own messages.
    is_private: bool,
    keeps_retain: bool,
    /// The topic of the retained `1` or `0`, and whether the other broker has it too.
    state_topic: Option<(String, bool)>,
    restart_delay: Duration,
    /// Messages per second, in each direction.
    rate_limit: Option<u32>,
}

#[derive(Clone, PartialEq)]
struct Topic {
    /// For messages that go out, and for those that come in.
    routes: [Option<Route>; 2],
    qos: Qos,
}

#[derive(Clone, PartialEq)]
struct Route {
    /// With the source's prefix.
    filter: String,
    prefix_bytes: usize,
    new_prefix: String,
}

#[derive(Clone, Copy)]
enum Direction {
    Out,
    In,
}

impl Bridge {
    /// Its keys have `-` for `_`.
    pub(crate) fn read(value: &Value, name: &str, host: &str) -> Result<Self, String> {
        let mut keys = Keys::of(value)?;
        let mut text = |key| {
            keys.take(key, |value| {
                value
                    .as_str()
                    .map(str::to_owned)
                    .ok_or_else(|| "it must be a string".to_owned())
            })
        };
        let client_id = text("remote-clientid")?.unwrap_or_else(|| format!("{host}.{name}"));
        let local_client_id =
            text("local-clientid")?.unwrap_or_else(|| format!("local.{client_id}"));
        let (user, password) = (text("remote-username")?, text("remote-password")?);
        let state_topic = text("notification-topic")?
            .unwrap_or_else(|| format!("$SYS/broker/connection/{client_id}/state"));
        TopicName::parse(state_topic.as_bytes(), TextPolicy::default(), u16::MAX)
            .map_err(|_| "notification-topic: it must be a topic without wildcards")?;
        let mut files = Vec::new();
        for (key, parameter) in [
            ("bridge-cafile", "cacertfile"),
            ("bridge-certfile", "certfile"),
            ("bridge-keyfile", "keyfile"),
        ] {
            files.extend(text(key)?.map(|file| {
                format!(
                    "{parameter}={}",
                    utf8_percent_encode(&file, NON_ALPHANUMERIC)
                )
            }));
        }
        if client_id.is_empty() || local_client_id.is_empty() {
            return Err("remote-clientid: a client identifier must not be empty".to_owned());
        }
        let is_tls = keys.flag("bridge-tls-use-os-certs")? || !files.is_empty();
        let query = is_tls.then(|| files.join("&"));
        let addresses = keys.take("address", |value| {
            texts(value)?
                .into_iter()
                .map(|one| address(one, query.as_deref()))
                .collect()
        })?;
        let topics = keys.take("topic", |value| {
            texts(value)?.into_iter().map(Topic::read).collect()
        })?;
        let addresses =
            addresses.ok_or_else(|| keys.missing("address", "it is required, as HOST:PORT"))?;
        let topics = topics
            .ok_or_else(|| keys.missing("topic", "it is required, such as \"sensors/# out 1\""))?;
        let versions = [
            ("mqttv31", Version::V3_1),
            ("mqttv311", Version::V3_1_1),
            ("mqttv50", Version::V5),
        ];
        let version = keys
            .choice("bridge-protocol-version", &versions)?
            .unwrap_or(Version::V3_1_1);
        let keepalive = keys.number("keepalive-interval", 5, u16::MAX.into())?;
        let restart_seconds = keys.number("restart-timeout", 1, u32::MAX)?.unwrap_or(30);
        let mut flag = |key, default| {
            if keys.has(key) {
                keys.flag(key)
            } else {
                Ok(default)
            }
        };
        let is_clean = flag("cleansession", false)?;
        let is_shared = !flag("notifications-local-only", false)?;
        let bridge = Self {
            addresses,
            topics,
            version,
            client_id,
            local_client_id,
            user,
            password,
            is_clean,
            is_locally_clean: flag("local-cleansession", is_clean)?,
            keepalive_seconds: keepalive
                .and_then(|seconds| seconds.try_into().ok())
                .unwrap_or(60),
            is_private: flag("try-private", true)?,
            keeps_retain: flag("bridge-outgoing-retain", true)?,
            state_topic: flag("notifications", true)?.then_some((state_topic, is_shared)),
            restart_delay: Duration::from_secs(restart_seconds.into()),
            rate_limit: keys.number("rate-limit", 1, u32::MAX)?,
        };
        keys.finish("a bridge")?;
        Ok(bridge)
    }

    fn routes(&self, direction: Direction) -> impl Iterator<Item = (&Route, Qos)> {
        self.topics.iter().filter_map(move |topic| {
            Some((topic.routes.get(direction as usize)?.as_ref()?, topic.qos))
        })
    }

    /// The topic on the other side, by the first line that matches.
    fn map(&self, direction: Direction, topic: &[u8]) -> Option<Vec<u8>> {
        let mut routes = self.routes(direction).map(|(route, _)| route);
        let route = routes.find(|route| menzil_core::matches(route.filter.as_bytes(), topic))?;
        // `a/#` also matches `a`, which is shorter than the prefix `a/`.
        let rest = topic.get(route.prefix_bytes..).unwrap_or(topic);
        Some([route.new_prefix.as_bytes(), rest].concat())
    }
}

fn texts(value: &Value) -> Result<Vec<&str>, &'static str> {
    let all = value
        .as_array()
        .map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
    let texts: Option<Vec<_>> = all.iter().map(Value::as_str).collect();
    texts
        .filter(|texts| !texts.is_empty())
        .ok_or("it must be a string, or a list of them")
}

/// The client's socket takes its address and TLS files as an AMQP URI.
fn address(text: &str, tls_query: Option<&str>) -> Result<Uri, String> {
    let wrong = || "write HOST or HOST:PORT".to_owned();
    let (host, port) = text
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .unwrap_or((text, "1883"));
    if host.is_empty() || text.contains(['@', '/', '?']) {
        return Err(wrong());
    }
    // mosquitto writes an IPv6 address without brackets.
    let host = if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]")
    } else {
        host.to_owned()
    };
    let secure = if tls_query.is_some() { "s" } else { "" };
    let url = format!(
        "amqp{secure}://{host}:{port}?{}",
        tls_query.unwrap_or_default()
    );
    let mut uri = Uri::parse(&url, Protocol::Amqp091, "/").map_err(|_| wrong())?;
    uri.shown = format!("mqtt{secure}://{host}:{port}");
    Ok(uri)
}

impl Topic {
    fn read(line: &str) -> Result<Self, String> {
        let wrong = |why: &str| {
            format!(
                "{line:?}: {why}; write PATTERN [out|in|both [QOS [LOCAL-PREFIX REMOTE-PREFIX]]]"
            )
        };
        let mut words = words(line).into_iter();
        let pattern = words.next().unwrap_or_default();
        let directions = match words.next().map(str::to_ascii_lowercase).as_deref() {
            None | Some("out") => [true, false],
            Some("in") => [false, true],
            Some("both") => [true, true],
            Some(_) => return Err(wrong("the direction is unknown")),
        };
        let qos = words.next().unwrap_or("0").parse().ok().and_then(Qos::new);
        let qos = qos.ok_or_else(|| wrong("the QoS must be 0, 1 or 2"))?;
        let (local, remote) = (
            words.next().unwrap_or_default(),
            words.next().unwrap_or_default(),
        );
        let route = |prefix: &str, new_prefix: &str| {
            let filter = format!("{prefix}{pattern}");
            let is_valid =
                TopicFilter::parse(filter.as_bytes(), TextPolicy::default(), u16::MAX).is_ok();
            if !is_valid || prefix.contains(['+', '#']) {
                return Err(wrong(&format!("{filter:?} is not a topic filter")));
            }
            Ok(Route {
                filter,
                prefix_bytes: prefix.len(),
                new_prefix: new_prefix.to_owned(),
            })
        };
        let ([is_out, is_in], out, into) =
            (directions, route(local, remote)?, route(remote, local)?);
        Ok(Self {
            routes: [is_out.then_some(out), is_in.then_some(into)],
            qos,
        })
    }
}

/// Words, or texts in double quotes. A word that starts with `#` after the second begins a comment.
fn words(line: &str) -> Vec<&str> {
    let (mut words, mut rest) = (Vec::new(), line.trim_start());
    while !rest.is_empty() && (words.len() < 2 || !rest.starts_with('#')) {
        let quoted = rest.strip_prefix('"').and_then(|rest| rest.split_once('"'));
        let (word, after) = quoted
            .or_else(|| rest.split_once(char::is_whitespace))
            .unwrap_or((rest, ""));
        words.push(word);
        rest = after.trim_start();
    }
    words
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn topics_are_mapped_as_in_mosquitto() {
        for (line, local, remote) in [
            ("# both", "a/b", "a/b"),
            ("+/t both 1 site/ hub/east/", "site/1/t", "hub/east/1/t"),
            (r#"# both 2 "" east/ # a comment"#, "a", "east/a"),
            (r#""" both 0 here there"#, "here", "there"),
            (r#""with space/#" both"#, "with space/a", "with space/a"),
        ] {
            let bridge =
                Bridge::read(&json!({"address": "h", "topic": line}), "b", "host").unwrap();
            assert_eq!(
                bridge.map(Direction::Out, local.as_bytes()),
                Some(remote.into()),
                "{line}"
            );
            assert_eq!(
                bridge.map(Direction::In, remote.as_bytes()),
                Some(local.into()),
                "{line}"
            );
        }
        for line in ["", "a/#/b", "a sideways", "a in 3", "a in 1 x/+/ y/"] {
            assert!(Topic::read(line).is_err(), "{line}");
        }
    }
}
