//! The shovel that moves one queue of the source. It runs on the target.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use menzil_ctl::Client;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::Arguments;
use super::limits::{DISCONNECTS_MAX, DeliveryLimit, prefetch_count, room_of};
use super::reconciliation::movable_queues;
use super::source::{Source, describe, flag, items, key, number, text};
use crate::{Failure, print};

pub(super) const NOT_IMPORTED: &str =
    "the target does not have it: import the definitions first, with --apply";
/// The key of a shovel's definition that stores [`Moving::leadership`]. The server ignores it.
const LEADERSHIP_KEY: &str = "internal_owner";
/// The key that makes a shovel wait for other consumers. Its `reason` starts with it meanwhile.
const CONSUMER_WAIT_KEY: &str = "src-consumer-wait";
/// The key that only the shovel of a queue with a delivery limit has.
const DISCONNECTS_KEY: &str = "src-disconnects-max";
/// The key without which a shovel refuses to fill a queue that is not durable.
const TRANSIENT_KEY: &str = "dest-allow-transient";
/// The default heartbeat timeout of a link.
const HEARTBEAT_SECONDS: u16 = 15;
const STOP_POLL: Duration = Duration::from_millis(10);
/// A queue is busy if messages still arrive this long after its backlog was moved.
const BUSY_DELAY: Duration = Duration::from_secs(3);
/// The reason for a wait is printed after this long.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
/// A queue is given up when its shovel has moved nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The source's AMQP listener with its login, as the parts before and after a virtual host.
pub(super) struct Address(String, String);

impl Address {
    pub(super) fn of(url: &str, arguments: &Arguments, source: &Source) -> Result<Self, Failure> {
        let (scheme, login, host) = split(url);
        let is_tls = scheme.eq_ignore_ascii_case("https");
        if let Some(given) = &arguments.from_amqp {
            let (given, query) = given.split_at(given.find('?').unwrap_or(given.len()));
            let (scheme, own_login, host) = split(given);
            let login = if own_login.is_empty() {
                login
            } else {
                own_login
            };
            return Ok(Self(format!("{scheme}://{login}{host}"), query.to_owned()));
        }
        let (scheme, protocol) = if is_tls {
            ("amqps", "amqp/ssl")
        } else {
            ("amqp", "amqp")
        };
        let mut listeners = items(&source.overview, "listeners").iter();
        let port = listeners
            .find(|one| text(one, "protocol") == protocol)
            .and_then(|one| number(one, "port"));
        let port = port.ok_or_else(|| {
            Failure::usage(format!(
                "the source lists no {scheme} listener: pass --from-amqp"
            ))
        })?;
        let host = host
            .rsplit_once(':')
            .filter(|(_, port)| !port.ends_with(']'))
            .map_or(host, |(host, _)| host);
        let roots = arguments
            .from_ca_file
            .as_ref()
            .filter(|_| is_tls)
            .and_then(|file| std::path::absolute(file).ok());
        let query = roots.map(|file| format!("?cacertfile={}", escaped(&file.to_string_lossy())));
        Ok(Self(
            format!("{scheme}://{login}{host}:{port}"),
            query.unwrap_or_default(),
        ))
    }
}

/// It exceeds the three heartbeat timeouts that RabbitMQ can take to close a dead connection.
fn consumer_wait_seconds(query: &str) -> u64 {
    let heartbeat = query
        .split(['?', '&'])
        .filter_map(|parameter| parameter.strip_prefix("heartbeat=")?.parse::<u16>().ok())
        .fold(HEARTBEAT_SECONDS, u16::max);
    4 * u64::from(heartbeat)
}

/// The scheme, the login with its `@`, and the host with its port.
fn split(url: &str) -> (&str, &str, &str) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (login, rest) = rest.split_at(rest.rfind('@').map_or(0, |at| at + 1));
    (scheme, login, rest.split('/').next().unwrap_or(rest))
}

fn escaped(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// A queue of the source that is to be emptied.
#[derive(Clone, Copy)]
pub(super) struct SourceQueue<'a> {
    pub(super) broker: &'a Source,
    /// Its entry in the list of queues.
    pub(super) listed: &'a Value,
    pub(super) definition: &'a Value,
}

/// How an attempt to move a queue ended.
#[derive(Default, PartialEq, Eq)]
pub(super) enum Outcome {
    /// No message was ready any more.
    #[default]
    Drained,
    /// The backlog was moved, and new messages keep arriving.
    Busy,
    /// A shovel could lose messages, for this reason.
    NotStarted(String),
    Failed(String),
}

/// A queue whose shovel runs.
pub(super) struct Moving<'a> {
    pub(super) vhost: &'a str,
    pub(super) queue: &'a str,
    shovel: String,
    /// A quorum queue can get a delivery limit at any time, so its shovel must return no message.
    pub(super) is_quorum: bool,
    /// Whether a delivery limit was listed when the shovel was created or taken over.
    pub(super) had_limit: bool,
    /// Whether the shovel may have filled a queue that is not durable.
    pub(super) is_transient: bool,
    /// The target's leadership when the shovel was created. A new leadership resets its counts.
    pub(super) leadership: String,
    /// The listed messages of a queue that has a delivery limit and no consumers, otherwise 0.
    pub(super) expected: u64,
    pub(super) moved: u64,
    /// The shovel's own count at the last poll. A restart resets it.
    forwarded: u64,
    /// Whether that count was reset, so that `moved` may be too low.
    pub(super) has_restarted: bool,
    /// The lowest sum of moved and waiting messages. The lag is sampled, so a single sum may count
    /// messages twice.
    backlog: u64,
    backlog_moved_at: Option<Instant>,
    moved_at: Instant,
    /// When the shovel was last seen waiting for a source whose heartbeats may yet time out.
    silent_at: Instant,
    /// The longest time that the shovel waits for other consumers.
    consumer_wait: Duration,
    /// When such a wait was first seen since `moved_at`.
    waiting_since: Option<Instant>,
    /// The last poll found nothing left.
    was_empty: bool,
    /// The reason for a wait has been printed.
    is_explained: bool,
}

/// The definition of the shovel that an earlier run has left.
fn earlier_definition(
    target: &Client,
    vhost: &str,
    shovel: &str,
) -> Result<Option<Value>, Outcome> {
    match target.get(&["parameters", "shovel", vhost, shovel]) {
        Ok(parameter) => Ok(parameter.get("value").cloned()),
        Err(error) if error.status == Some(404) => Ok(None),
        Err(error) => Err(failure_of(&error)),
    }
}

/// Refuses to take over a shovel that may be connected to another broker.
fn check_address(stored: &Value, address: &str) -> Result<(), Outcome> {
    let (scheme, _, host) = split(text(stored, "src-uri"));
    let (new_scheme, _, new_host) = split(address);
    if scheme == new_scheme && host == new_host {
        return Ok(());
    }
    Err(Outcome::Failed(format!(
        "the shovel of an earlier run is connected to {scheme}://{host}, and a restart could lose \
         messages because of a delivery limit; use that address in --from or --from-amqp"
    )))
}

/// Refuses to take over a shovel of 0.3.0 or earlier, which publishes to the default exchange.
fn check_imports(stored: &Value, shovel: &str) -> Result<(), Outcome> {
    if flag(stored, "dest-import") {
        return Ok(());
    }
    Err(Outcome::Failed(format!(
        "shovel {shovel:?} of an earlier release lacks dest-import, so its messages lose their \
         exchange and routing key; it keeps running, because a delivery limit could discard \
         returned messages; wait until the source queue is empty or has no such limit, and then \
         delete the shovel with `menzil ctl delete_shovel` and check for missing messages"
    )))
}

/// Names the shovels of earlier runs whose queues are gone or cannot be moved. They stay,
/// because they may belong to the migration of another broker.
pub(super) fn print_leftover_shovels(source: &Source, target: &Client) {
    let parameters = target.get(&["parameters", "shovel"]).unwrap_or_default();
    let movable = movable_queues(source);
    for parameter in parameters.as_array().into_iter().flatten() {
        let (vhost, name) = key(parameter);
        let queue = parameter
            .get("value")
            .map_or("", |value| text(value, "src-queue"));
        if name == shovel_name(queue)
            && !movable.iter().any(|one| key(one.listed) == (vhost, queue))
        {
            print(&format!(
                "Shovel {name:?} in vhost {vhost:?} remains, but the source does not list its \
                 queue as one that can be moved. If its target queue was not durable, check for \
                 missing messages. The shovel contains a password, so delete it with `menzil ctl \
                 delete_shovel --force`, but only when its source queue is a stream, is gone, or \
                 is empty and has no publishers: deleting a consumer can destroy messages.\n"
            ));
        }
    }
}

fn failure_of(error: &menzil_ctl::Error) -> Outcome {
    Outcome::Failed(match error.status {
        Some(404) => NOT_IMPORTED.to_owned(),
        Some(400) if error.to_string().contains("vhost_not_found") => NOT_IMPORTED.to_owned(),
        _ => error.to_string(),
    })
}

/// A short queue name gives the same result as in earlier releases, whose shovels are taken over.
fn shovel_name(queue: &str) -> String {
    let start: String = queue.chars().take(50).collect();
    let hash = if start == queue {
        let add = |hash: u32, byte: u8| hash.wrapping_mul(31).wrapping_add(byte.into());
        u64::from(queue.bytes().fold(0, add))
    } else {
        Sha256::digest(queue)
            .first_chunk()
            .copied()
            .map_or(0, u64::from_be_bytes)
    };
    format!("migrate-{hash:08x}: {start}")
}

fn is_connected(status: &Value) -> bool {
    text(status, "state") == "running" || number(status, "pending") > Some(0)
}

/// Whether a queue of the source has a consumer other than the shovel of an earlier run or pass.
/// The listed count decides if the consumers cannot be read.
pub(super) fn has_clients(listed: &Value, from: &Client, target: &Client) -> bool {
    let (vhost, queue) = key(listed);
    let details = from.get(&["queues", vhost, queue]).unwrap_or_default();
    if let Some(Value::Array(consumers)) = details.get("consumer_details") {
        return consumers
            .iter()
            .any(|one| !text(one, "consumer_tag").starts_with("shovel-migrate-"));
    }
    match number(listed, "consumers") {
        None | Some(0) => false,
        Some(1) => !target
            .get(&["shovels", "vhost", vhost, &shovel_name(queue)])
            .is_ok_and(|status| is_connected(&status)),
        Some(_) => true,
    }
}

/// Refuses to start a shovel that could lose messages. Returns the queue's delivery limit.
fn check_quorum_queue(
    source: SourceQueue<'_>,
    has_shovel: bool,
    imported: &Value,
    allows_discard: bool,
) -> Result<Option<DeliveryLimit>, Outcome> {
    let limit = DeliveryLimit::of(source.broker, source.definition, source.listed, imported);
    if has_shovel {
        return Ok(limit);
    }
    if let Some(room) = room_of(imported)
        && number(source.listed, "messages") > Some(room)
    {
        return Err(Outcome::NotStarted(format!(
            "the target has room for only {room} of its messages; start its consumers on the \
             target, or raise its length limit"
        )));
    }
    match limit {
        Some(limit) if limit.is_too_low() && !allows_discard => Err(Outcome::NotStarted(format!(
            "its delivery limit of {} could discard the messages that a lost connection returns; \
             raise the limit on the source if a policy sets it, or give the queue a dead-letter \
             exchange there and add --allow-discard",
            limit.count
        ))),
        Some(_) | None => Ok(limit),
    }
}

/// Whether a shovel may fill, or may have filled, a queue that is not durable. The `stored`
/// definition of an earlier run counts, because its queues may have been declared again since.
fn allows_transient(
    source: &Value,
    target: &Value,
    stored: Option<&Value>,
) -> Result<bool, Outcome> {
    let is_source_durable = flag(source, "durable");
    let is_target_durable = flag(target, "durable");
    match stored {
        Some(stored) if flag(stored, TRANSIENT_KEY) => {
            if is_source_durable && !is_target_durable {
                return Err(Outcome::Failed(
                    "it is durable by now, but the shovel of an earlier run can move its \
                     messages to a queue that is not; consume that queue on the target until \
                     `menzil ctl delete_queue --if-empty` succeeds, import the definitions with \
                     --apply, and check for missing messages"
                        .to_owned(),
                ));
            }
            Ok(true)
        }
        // A shovel of 0.3.0 filled any queue.
        Some(stored) if !flag(stored, "dest-import") => Ok(!is_source_durable),
        Some(_) | None => Ok(!is_source_durable && !is_target_durable),
    }
}

/// What the shovel cannot learn over AMQP. It decides how the shovel returns messages in order.
fn source_arguments(kind: &str, is_limit_enforced: bool) -> Value {
    match kind {
        "classic" => json!({"x-queue-type": "classic"}),
        "quorum" if !is_limit_enforced => json!({"x-delivery-limit": -1}),
        _ => json!({}),
    }
}

impl<'a> Moving<'a> {
    /// It takes over the shovel that an earlier run has left. A new shovel waits for other
    /// consumers if the queue `is_unused` by clients.
    pub(super) fn start(
        source: SourceQueue<'a>,
        Address(start, query): &Address,
        target: &Client,
        allows_discard: bool,
        is_unused: bool,
    ) -> Result<Self, Outcome> {
        let (vhost, queue) = key(source.listed);
        let kind = text(source.listed, "type");
        let shovel = shovel_name(queue);
        let stored = earlier_definition(target, vhost, &shovel)?;
        if stored
            .as_ref()
            .is_some_and(|stored| !flag(stored, "dest-import"))
        {
            print(&format!(
                "An earlier release began to move {}. The upgrade may have lost the moved \
                 messages that were transient or in a queue that was not durable.\n",
                describe((vhost, queue))
            ));
        }
        // A missing queue is reported by the request for its leadership, or by the shovel.
        let imported = target.get(&["queues", vhost, queue]).unwrap_or_default();
        let is_quorum = kind == "quorum";
        let is_enforced = is_quorum
            && check_quorum_queue(source, stored.is_some(), &imported, allows_discard)?.is_some();
        let leadership = match &stored {
            Some(stored) => text(stored, LEADERSHIP_KEY).to_owned(),
            None => target
                .leadership(vhost, queue)
                .map_err(|error| failure_of(&error))?,
        };
        // The definition keeps the limit that was listed first, because a change restarts the shovel.
        let was_enforced = match &stored {
            Some(stored) if flag(stored, "dest-import") => {
                number(stored, DISCONNECTS_KEY).is_some()
            }
            Some(_) | None => is_enforced,
        };
        let had_limit = was_enforced || is_enforced;
        let is_transient = allows_transient(source.definition, &imported, stored.as_ref())?;
        // Another count would restart the shovel, and reset its count of disconnects.
        let prefetch = match &stored {
            Some(stored) => number(stored, "src-prefetch-count"),
            None => Some(prefetch_count(source.listed, had_limit)),
        };
        let wait_seconds = match &stored {
            Some(stored) => number(stored, CONSUMER_WAIT_KEY),
            None => is_unused.then(|| consumer_wait_seconds(query)),
        };
        let value = json!({
            "src-uri": format!("{start}/{}{query}", escaped(vhost)),
            "src-queue": queue,
            "src-queue-args": source_arguments(kind, was_enforced),
            "src-predeclared": true,
            "src-prefetch-count": prefetch,
            CONSUMER_WAIT_KEY: wait_seconds,
            "dest-uri": format!("amqp:///{}", escaped(vhost)),
            "dest-queue": queue,
            "dest-predeclared": true,
            "dest-import": true,
            TRANSIENT_KEY: is_transient,
            DISCONNECTS_KEY: was_enforced.then_some(DISCONNECTS_MAX),
            // A deletion returns the messages in transit, and leaves a later run nothing to check.
            "internal": is_quorum,
            LEADERSHIP_KEY: leadership,
        });
        // What a shovel of an earlier run has moved is not reported again.
        let earlier = match target.get(&["shovels", "vhost", vhost, &shovel]) {
            Err(error) if stored.is_some() && is_quorum && error.status != Some(404) => {
                return Err(failure_of(&error));
            }
            status => status.unwrap_or_default(),
        };
        match &stored {
            // Another definition or creator would restart the shovel, which returns its messages.
            Some(stored) if is_quorum && is_connected(&earlier) => {
                check_address(stored, start)?;
                check_imports(stored, &shovel)?;
            }
            Some(_) | None => {
                target
                    .put(
                        &["parameters", "shovel", vhost, &shovel],
                        &json!({"value": value}),
                    )
                    .map_err(|error| failure_of(&error))?;
            }
        }
        let forwarded = number(&earlier, "forwarded").unwrap_or(0);
        Ok(Self {
            vhost,
            queue,
            shovel,
            is_quorum,
            had_limit,
            is_transient,
            leadership,
            expected: match number(source.listed, "consumers") {
                Some(0) | None if had_limit => number(source.listed, "messages").unwrap_or(0),
                Some(_) | None => 0,
            },
            backlog: u64::MAX,
            backlog_moved_at: None,
            moved: forwarded,
            forwarded,
            has_restarted: false,
            moved_at: Instant::now(),
            silent_at: Instant::now(),
            consumer_wait: Duration::from_secs(wait_seconds.unwrap_or(0)),
            waiting_since: None,
            was_empty: false,
            is_explained: false,
        })
    }

    /// `None` while there is more to move.
    pub(super) fn poll(&mut self, target: &Client, bar: &ProgressBar) -> Option<Outcome> {
        let status = target.get(&["shovels", "vhost", self.vhost, &self.shovel]);
        let status = status.unwrap_or_else(|error| json!({"reason": error.to_string()}));
        let moved = number(&status, "forwarded").unwrap_or(self.forwarded);
        let before = std::mem::replace(&mut self.forwarded, moved);
        let increase = moved.checked_sub(before).unwrap_or(moved);
        self.has_restarted |= moved < before;
        self.moved += increase;
        bar.inc(increase);
        bar.set_length(bar.position().max(bar.length().unwrap_or(0)));
        let is_empty = number(&status, "lag") == Some(0) && text(&status, "state") == "running";
        if std::mem::replace(&mut self.was_empty, is_empty) && is_empty && moved == before {
            return Some(Outcome::Drained);
        }
        if let Some(lag) = number(&status, "lag") {
            self.backlog = self.backlog.min(moved + lag);
        }
        if moved != before {
            self.moved_at = Instant::now();
            self.waiting_since = None;
            if moved > self.backlog
                && self.backlog_moved_at.get_or_insert(self.moved_at).elapsed() > BUSY_DELAY
            {
                return Some(Outcome::Busy);
            }
        }
        let why = ["blocked", "reason"]
            .into_iter()
            .find_map(|key| status.get(key).and_then(Value::as_str));
        if why.is_some_and(|why| why.contains(": 404 NOT_FOUND") && why.starts_with("destination"))
        {
            return Some(Outcome::Failed(NOT_IMPORTED.to_owned()));
        }
        // A connection that is lost without a reset looks like this until its heartbeats time out.
        if why.is_none()
            && self.moved > 0
            && text(&status, "state") == "running"
            && number(&status, "pending") == Some(0)
            && self.moved_at.elapsed() < self.consumer_wait
        {
            self.silent_at = Instant::now();
        }
        if self.waiting_since.is_none() && why.is_some_and(|why| why.starts_with(CONSUMER_WAIT_KEY))
        {
            self.waiting_since = Some(Instant::now());
            self.is_explained = false;
        }
        if let Some(why) = why
            && self.moved_at.elapsed() > NOTICE_DELAY
            && !std::mem::replace(&mut self.is_explained, true)
        {
            let queue = describe((self.vhost, self.queue));
            bar.suspend(|| print(&format!("Waiting for {queue}: {why}.\n")));
        }
        let why = why.unwrap_or(
            "no message arrives, for example because another consumer is the only active one",
        );
        self.is_stalled().then(|| {
            let advice = "; check --from-amqp, and the user's permissions in that virtual host";
            Outcome::Failed(
                [
                    why,
                    if why.starts_with("source") {
                        advice
                    } else {
                        ""
                    },
                ]
                .concat(),
            )
        })
    }

    fn is_stalled(&self) -> bool {
        match self.waiting_since {
            Some(since) => since.elapsed() > self.consumer_wait + STALL_TIMEOUT,
            None => self.moved_at.max(self.silent_at).elapsed() > STALL_TIMEOUT,
        }
    }

    /// Whether the shovel is known never to have been disconnected or restarted.
    /// The leadership cannot be read without the target queue, so a later run checks it if the
    /// shovel must stay.
    pub(super) fn has_stayed_connected(&self, must_stay: bool, target: &Client) -> bool {
        // The leadership is read last, so that it also covers the time of the status.
        target
            .get(&["shovels", "vhost", self.vhost, &self.shovel])
            .is_ok_and(|status| number(&status, "src_disconnects") == Some(0))
            && match target.leadership(self.vhost, self.queue) {
                Ok(current) => current == self.leadership,
                Err(error) => must_stay && error.status == Some(404),
            }
    }

    /// Whether the source could discard the messages that a deletion of the shovel returns.
    pub(super) fn must_stay(&self, outcome: &Outcome, target: &Client) -> bool {
        self.is_quorum
            && match outcome {
                Outcome::Drained | Outcome::NotStarted(_) => false,
                Outcome::Busy => true,
                Outcome::Failed(_) => self.may_hold_messages(target),
            }
    }

    /// Deletes the shovel, unless it must stay.
    /// Returns what the user must know about a shovel that remains.
    pub(super) fn finish(&self, must_stay: bool, target: &Client) -> Option<String> {
        if must_stay {
            return Some(format!(
                "shovel {:?} is not deleted and keeps running if it can, because a quorum queue's \
                 delivery limit could discard returned messages; do not pause or delete it, \
                 or restart the target, until a later run has emptied the queue and deleted it; \
                 if you must, first give the queue a dead-letter exchange on the source",
                self.shovel
            ));
        }
        let error = self.stop(target).err()?;
        Some(format!("cannot delete shovel {:?}: {error}", self.shovel))
    }

    /// A shovel that has returned messages counts too, because a new one would return them again.
    /// So does one that waits for a consumer, which may be its own previous connection.
    fn may_hold_messages(&self, target: &Client) -> bool {
        let Ok(status) = target.get(&["shovels", "vhost", self.vhost, &self.shovel]) else {
            return true;
        };
        text(&status, "state") == "starting"
            || number(&status, "lag") > Some(0)
            || number(&status, "src_disconnects") > Some(0)
            || text(&status, "reason").starts_with(CONSUMER_WAIT_KEY)
    }

    /// Waits until the shovel is gone, so that the next pass does not read its status.
    fn stop(&self, target: &Client) -> Result<(), menzil_ctl::Error> {
        target.delete(&["parameters", "shovel", self.vhost, &self.shovel])?;
        let status = ["shovels", "vhost", self.vhost, &self.shovel];
        let started = Instant::now();
        while target.get(&status).is_ok() && started.elapsed() < STALL_TIMEOUT {
            std::thread::sleep(STOP_POLL);
        }
        Ok(())
    }
}
