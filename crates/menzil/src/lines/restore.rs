//! Decides how `menzil publish --queue` sends the lines of `menzil messages export`.
//!
//! Such lines have a field with additional metadata. They are *imported* instead of published: the
//! broker puts them directly into the queue, with that metadata, their exchange and their routing
//! key.

use std::cell::{Cell, OnceCell};
use std::hash::{BuildHasher as _, RandomState};

use menzil_admin::message_lines::{EncodeError, ParsedLine};
use menzil_client::{Message, ShortString};
use menzil_core::import::{CAPABILITY, LineId};

use super::broker::Probe;
use super::notices::print_notice;

/// What is sent for a line.
#[expect(clippy::large_enum_variant, reason = "most lines are messages")]
pub(super) enum Content {
    Message(Message),
    /// An exported line, to be imported through the control socket without an AMQP login.
    Export(Vec<u8>),
}

/// Prepares exported lines for an import into one queue.
pub(super) struct Restore {
    queue: ShortString,
    urls: Vec<String>,
    uses_control_socket: bool,
    /// The random ID of this import. With a line number, it lets the broker detect a resent line.
    import_id: u64,
    is_supported: OnceCell<bool>,
    /// Whether the warning about transient messages has been printed.
    has_warned_of_transient: Cell<bool>,
}

impl Restore {
    pub(super) fn new(queue: &str, urls: &[String], uses_control_socket: bool) -> Self {
        Self {
            queue: queue.into(),
            urls: urls.to_vec(),
            uses_control_socket,
            import_id: RandomState::new().hash_one(std::process::id()),
            is_supported: OnceCell::new(),
            has_warned_of_transient: Cell::new(false),
        }
    }

    /// Whether the broker supports imports. The first call connects to find out. If the broker is
    /// unreachable, support is assumed, which is safe because a broker without import support
    /// refuses the messages.
    pub(super) fn is_supported(&self) -> bool {
        *self.is_supported.get_or_init(|| {
            let probe = self
                .urls
                .iter()
                .find_map(|url| Probe::open(url, "menzil publish").ok());
            let is_supported = probe.is_none_or(|probe| probe.has_capability(CAPABILITY));
            if !is_supported {
                print_notice(
                    "warning: this broker cannot import, so the messages are published: they lose \
                     their exchange, routing key and MQTT or AMQP 1.0 metadata, and CC headers and \
                     deduplication apply",
                );
            }
            is_supported
        })
    }

    pub(super) fn prepare_content(
        &self,
        line: u64,
        text: &[u8],
        parsed: &ParsedLine,
    ) -> Result<Content, EncodeError> {
        if self.uses_control_socket {
            return Ok(Content::Export(text.to_vec()));
        }
        // A change of the cluster's leader loses transient messages. The connection can survive
        // that change, so the command would not notice the loss, and warns in advance instead.
        // Delivery mode 2 is persistent.
        let is_durable = parsed
            .metadata
            .as_ref()
            .is_some_and(|metadata| metadata.durable)
            || parsed.message.properties.delivery_mode == Some(2);
        if !is_durable && !self.has_warned_of_transient.get() {
            self.has_warned_of_transient.set(true);
            print_notice(
                "warning: the input has transient messages, and this command cannot detect a \
                 restart or failover that loses them; `menzil messages import` can",
            );
        }
        let id = LineId {
            import: self.import_id,
            line,
        };
        parsed
            .to_client_import(&self.queue, id)
            .map(Content::Message)
    }
}
