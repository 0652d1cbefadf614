//! One end of a link: a channel on this node, on another node of its cluster or on another broker.
//! These take the requests of AMQP 0-9-1. The destination of a shovel can also be an HTTP server.
//!
//! A *link* is a shovel or a federation link, which consumes at its source end and publishes at its
//! destination end. Menzil brokers give forwarded messages *identifiers*, by which a destination
//! recognizes a message that is sent again.

mod amqp091;
mod amqp10;
mod credit;
mod held;
mod http;
mod local;
mod tunnel;

use std::sync::Arc;
use std::time::Duration;

use menzil_core::forwarding::{CAPABILITY, MessageId, RELEASE_TAG};
use menzil_core::{Publish, Request};
use menzil_model::Name;
use menzil_node::client::MessageOrigin;
use menzil_node::connections::slot::lost_leader_text;
use menzil_node::driver::Node;
use menzil_node::feature_level;
use tokio::time::Instant;

use crate::cause::{CONSUMER_CANCELLED_TEXT, ErrorCause};
use crate::leadership::MOVE_POLL_INTERVAL;
use crate::spec::Queue;
use crate::uri::{Protocol, Uri};

pub(crate) use http::RequestFailure;
pub(crate) use local::FOREIGN_BLOCK_TEXT;
pub(crate) use tunnel::serve as serve_tunnels;

/// The time limits for connecting and for closing.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most requests that [`BrokerConnection::call_all`] sends before it reads their replies.
const BATCH_REQUESTS_MAX: usize = 4096;

/// An open source or destination of a link.
pub(crate) enum BrokerConnection {
    Local(Box<local::LocalConnection>),
    /// An end in a virtual host that another node of this cluster leads.
    Tunnel(Box<tunnel::Tunnel>),
    Amqp091(Box<amqp091::Amqp091Connection>),
    Amqp10(Box<amqp10::Amqp10Connection>),
    Http(Box<http::HttpDestination>),
}

/// The node and the user on whose behalf an end is opened.
#[derive(Clone)]
pub(crate) struct ConnectContext {
    pub(crate) node: Arc<Node>,
    /// The user who defined the link, and whose permissions its local ends have. With `None`, they
    /// are unrestricted.
    pub(crate) creator: Option<Name>,
    /// The connection name that a remote broker is given.
    pub(crate) connection_name: String,
}

impl ConnectContext {
    /// The largest body that a remote end keeps. A larger body is discarded as it arrives, and its
    /// message stays unacknowledged at the source. Closing the connection instead would requeue the
    /// message, which counts toward the queue's delivery limit.
    fn body_bytes_max(&self) -> usize {
        self.node.settings.message_bytes_max.as_usize()
    }
}

/// Something that the broker at an end has sent to the link.
pub(crate) enum Event {
    Delivery {
        tag: u64,
        is_redelivered: bool,
        id: Option<MessageId>,
        /// The source says that it has the message only in memory.
        is_transient: bool,
        /// The message exceeds `message_bytes_max`. It may be incomplete, and must not be sent.
        is_too_large: bool,
        message: Publish,
    },
    Confirm {
        sequence: u64,
        multiple: bool,
        is_accepted: bool,
    },
    /// An HTTP destination has not accepted a message.
    RequestFailed {
        sequence: u64,
        started_at: Instant,
        failure: RequestFailure,
    },
    /// Another node has answered the oldest request to dead-letter a delivery.
    DeadLetterOutcome {
        /// Why the message is still in its queue, or `None` if it was dead-lettered.
        kept_reason: Option<String>,
    },
    /// The broker has returned a published message as unroutable.
    Returned(Publish),
    /// The consumer has started.
    ConsumerStarted,
    /// The number of ready messages, from the reply to a queue's declaration.
    QueueLength(u32),
    /// A planned change of the leader of the end's virtual host waits for the end to be closed.
    LeaderChanging,
}

/// Why an end failed. The end cannot be used again, unless the broker only refused a request and
/// [`BrokerConnection::reopen_channel`] succeeds.
#[derive(Debug)]
pub(crate) struct LinkError {
    pub(crate) text: String,
    /// The AMQP 0-9-1 reply code, if the broker gave one.
    pub(crate) reply_code: Option<u16>,
    pub(crate) cause: ErrorCause,
}

pub(crate) const NOT_FOUND: u16 = 404;
pub(crate) const ACCESS_REFUSED: u16 = 403;
pub(crate) const PRECONDITION_FAILED: u16 = 406;
const NOT_A_BROKER: &str = "an HTTP destination takes no AMQP requests";

impl LinkError {
    fn new(cause: ErrorCause, text: String) -> Self {
        Self {
            text,
            reply_code: None,
            cause,
        }
    }

    /// An error with which a broker has replied.
    fn from_reply(code: Option<u16>, text: String) -> Self {
        let cause = ErrorCause::from_reply_text(&text);
        Self {
            text,
            reply_code: code,
            cause,
        }
    }

    fn consumer_cancelled() -> Self {
        Self::new(
            ErrorCause::ConsumerCancelled,
            CONSUMER_CANCELLED_TEXT.to_owned(),
        )
    }
}

impl From<String> for LinkError {
    fn from(text: String) -> Self {
        Self::new(ErrorCause::Other, text)
    }
}

impl From<&str> for LinkError {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<menzil_client::Error> for LinkError {
    fn from(error: menzil_client::Error) -> Self {
        Self::from_reply(error.reply_code, error.text)
    }
}

impl BrokerConnection {
    pub(crate) async fn open(uri: &Uri, context: &ConnectContext) -> Result<Self, LinkError> {
        let open = Box::pin(Self::open_without_timeout(uri, context));
        let opened = tokio::time::timeout(OPEN_TIMEOUT, open).await;
        match opened {
            Ok(Err(mut error))
                if error.reply_code == Some(ACCESS_REFUSED) && uri.protocol != Protocol::Local =>
            {
                let text = error.text.trim_end_matches('.');
                error.text = format!("{text}; check the user and the password in the URI");
                Err(error)
            }
            Ok(result) => result,
            Err(_) => Err(format!("no answer within {OPEN_TIMEOUT:?}").into()),
        }
    }

    async fn open_without_timeout(uri: &Uri, context: &ConnectContext) -> Result<Self, LinkError> {
        Ok(match uri.protocol {
            Protocol::Local => Self::open_in_cluster(&uri.vhost, context).await?,
            Protocol::Http => Self::Http(Box::new(http::HttpDestination::open(uri).await?)),
            Protocol::Amqp091 => Self::Amqp091(Box::new(
                amqp091::Amqp091Connection::open(uri, context).await?,
            )),
            Protocol::Amqp10 => Self::Amqp10(Box::new(
                amqp10::Amqp10Connection::open(uri, context).await?,
            )),
        })
    }

    /// Opens an end in a virtual host of this broker. If its leader is changing, this waits for the
    /// next one.
    async fn open_in_cluster(vhost: &Name, context: &ConnectContext) -> Result<Self, LinkError> {
        loop {
            match Self::open_on_leader(vhost, context).await {
                // Another node reports the cause only as text.
                Err(error) if error.text == lost_leader_text(vhost) => {
                    tokio::time::sleep(MOVE_POLL_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    async fn open_on_leader(vhost: &Name, context: &ConnectContext) -> Result<Self, LinkError> {
        Ok(match tunnel::Tunnel::open(vhost, context).await? {
            Some(tunnel) => Self::Tunnel(Box::new(tunnel)),
            None => Self::Local(Box::new(
                local::LocalConnection::open(vhost, context).await?,
            )),
        })
    }

    pub(crate) fn cluster_name(&self) -> Option<Name> {
        match self {
            Self::Local(end) => Some(end.cluster_name()),
            Self::Tunnel(end) => Some(end.cluster_name.clone()),
            Self::Amqp091(end) => end.channel.cluster_name().map(Name::truncated_from),
            Self::Amqp10(_) | Self::Http(_) => None,
        }
    }

    /// Whether the broker sends and accepts message identifiers, which only Menzil does.
    pub(crate) fn supports_message_ids(&self) -> bool {
        match self {
            Self::Local(_) | Self::Tunnel(_) => true,
            Self::Amqp091(end) => end.channel.has_capability(CAPABILITY),
            Self::Amqp10(end) => end.supports_message_ids,
            Self::Http(_) => false,
        }
    }

    /// Whether the queue is a stream, if the end can tell.
    pub(crate) fn is_stream(&self, queue: &Name) -> Option<bool> {
        match self {
            Self::Local(end) => Some(end.is_stream(queue)),
            Self::Tunnel(end) => Some(end.is_stream(queue)),
            Self::Amqp091(_) | Self::Amqp10(_) | Self::Http(_) => None,
        }
    }

    /// Sends a request and waits for its reply. This may be used only before messages flow. Returns
    /// the message count for a queue's declaration, and otherwise 0. An AMQP 1.0 end does not wait,
    /// and always returns 0.
    pub(crate) async fn call(&mut self, request: Request) -> Result<u32, LinkError> {
        match self {
            Self::Local(end) => end.call(request).await,
            Self::Tunnel(end) => end.call(request).await,
            Self::Amqp091(end) => end.call(&request).await,
            Self::Amqp10(end) => {
                end.send(&request);
                Ok(0)
            }
            Self::Http(_) => Err(NOT_A_BROKER.into()),
        }
    }

    /// As [`BrokerConnection::call`] for each request, with one round trip and one commit for each
    /// batch of requests.
    pub(crate) async fn call_all(&mut self, requests: Vec<Request>) -> Result<(), LinkError> {
        for batch in requests.chunks(BATCH_REQUESTS_MAX) {
            match self {
                Self::Local(end) => end.call_all(batch).await?,
                Self::Tunnel(end) => end.call_all(batch).await?,
                Self::Amqp091(end) => end.call_all(batch).await?,
                Self::Amqp10(end) => batch.iter().for_each(|request| end.send(request)),
                Self::Http(_) => return Err(NOT_A_BROKER.into()),
            }
        }
        Ok(())
    }

    /// Like [`BrokerConnection::call`], but a refusal with the reply code `code` is expected. In
    /// that case, this opens a new channel and returns `None`.
    pub(crate) async fn try_call(
        &mut self,
        request: Request,
        code: u16,
    ) -> Result<Option<u32>, LinkError> {
        match self.call(request).await {
            Err(error) if error.reply_code == Some(code) => {}
            result => return result.map(Some),
        }
        self.reopen_channel().await.map(|()| None)
    }

    /// Replaces the channel after the broker has refused a request.
    pub(crate) async fn reopen_channel(&mut self) -> Result<(), LinkError> {
        match self {
            Self::Local(end) => end.reopen_channel().await,
            Self::Tunnel(end) => end.reopen_channel().await,
            Self::Amqp091(end) => Ok(end.channel.reopen().await?),
            Self::Amqp10(_) | Self::Http(_) => Ok(()),
        }
    }

    /// Declares the queue unless it exists, and returns its length.
    pub(crate) async fn ensure_queue(&mut self, queue: &Queue) -> Result<u32, LinkError> {
        if let Self::Amqp10(end) = self {
            return Box::pin(end.ensure_queue(queue)).await.map(|()| 0);
        }
        let passive_declare = Request::QueueDeclare(queue.passive_declare_request());
        if let Some(length) = self.try_call(passive_declare, NOT_FOUND).await? {
            return Ok(length);
        }
        // A queue that must already exist is declared passively again, which yields the error.
        let declare = queue.declare_request(queue.is_predeclared);
        self.call(Request::QueueDeclare(declare)).await
    }

    /// Makes a request without waiting for its reply.
    pub(crate) async fn send(&mut self, request: Request) -> Result<(), LinkError> {
        match self {
            Self::Local(end) => end.send(request).await?,
            Self::Tunnel(end) => end.send(request)?,
            Self::Amqp091(end) => end.send(&request)?,
            Self::Amqp10(end) => end.send(&request),
            Self::Http(_) => return Err(NOT_A_BROKER.into()),
        }
        Ok(())
    }

    /// Prepares for publishing with confirms. Only AMQP 1.0 needs the address.
    pub(crate) async fn start_publishing(
        &mut self,
        address: Option<&Name>,
    ) -> Result<(), LinkError> {
        match self {
            Self::Local(_) | Self::Tunnel(_) | Self::Http(_) => Ok(()),
            Self::Amqp091(end) => end
                .call(&Request::ConfirmSelect { nowait: false })
                .await
                .map(drop),
            Self::Amqp10(end) => Box::pin(end.attach_sender(address)).await,
        }
    }

    /// Tells a destination that the link's source is in the same virtual host. The quota then only
    /// throttles the link, which may be what takes the messages to their consumers.
    pub(crate) fn set_same_virtual_host(
        &mut self,
        node: &Node,
        source: Name,
    ) -> Result<(), LinkError> {
        match self {
            Self::Local(end) => end.origin = MessageOrigin::Queue(source),
            Self::Tunnel(end) if node.has_feature_level(feature_level::RELEASE_0_4) => {
                end.set_same_virtual_host(source)?;
            }
            Self::Tunnel(_) | Self::Amqp091(_) | Self::Amqp10(_) | Self::Http(_) => {}
        }
        Ok(())
    }

    /// How many messages may be published now, or why the broker blocks publishers.
    pub(crate) fn publish_capacity(&self) -> Result<usize, &str> {
        match self {
            Self::Local(end) => Ok(end.publish_credit()?.try_into().unwrap_or(usize::MAX)),
            Self::Tunnel(end) => end.publish_capacity(),
            Self::Amqp091(end) => match end.channel.blocked() {
                Some(reason) => Err(reason),
                None => Ok(if end.channel.is_full() { 0 } else { usize::MAX }),
            },
            Self::Amqp10(end) => end.publish_capacity(),
            Self::Http(_) => Ok(usize::MAX),
        }
    }

    pub(crate) async fn publish(&mut self, messages: Vec<&Publish>) -> Result<(), LinkError> {
        match self {
            Self::Local(end) => end.publish(messages.into_iter().cloned().collect()).await,
            Self::Tunnel(end) => messages.iter().try_for_each(|message| end.publish(message)),
            Self::Amqp091(end) => messages.iter().try_for_each(|message| end.publish(message)),
            Self::Amqp10(end) => messages.iter().try_for_each(|message| end.publish(message)),
            Self::Http(_) => Err(NOT_A_BROKER.into()),
        }
    }

    /// Waits until the end makes progress, and appends its events to `events`. Events may be
    /// appended even if the result is an error. If `should_read` is false, this only keeps the
    /// connection alive. It is cancel safe.
    pub(crate) async fn receive_events(
        &mut self,
        events: &mut Vec<Event>,
        should_read: bool,
    ) -> Result<(), LinkError> {
        match self {
            Self::Local(end) if should_read => end.receive_events(events).await,
            Self::Local(end) => {
                end.admission.wait_for_move().await;
                events.push(Event::LeaderChanging);
                Ok(())
            }
            Self::Tunnel(end) => end.receive_events(events, should_read).await,
            Self::Amqp091(end) if should_read => end.receive_events(events).await,
            Self::Amqp091(end) => Err(end.channel.hold().await.into()),
            Self::Amqp10(end) if should_read => end.receive_events(events).await,
            Self::Amqp10(end) => Err(end.transport.hold().await.into()),
            Self::Http(end) => end.receive_events(events).await,
        }
    }

    /// Tells a Menzil broker that the link will not consume from this source again, so that the
    /// broker need not keep the queue for it.
    pub(crate) async fn release_source(&mut self) -> Result<(), LinkError> {
        if let Self::Amqp10(end) = self {
            end.release_source();
        } else if self.supports_message_ids() {
            // The signal is a cancellation with a reserved consumer tag.
            let release = Request::Cancel {
                consumer_tag: RELEASE_TAG.into(),
                nowait: false,
            };
            self.send(release).await?;
        }
        Ok(())
    }

    /// Closes the end. `Ok` means that the broker has read all that was sent.
    pub(crate) async fn close(self) -> Result<(), LinkError> {
        let close = Box::pin(async {
            match self {
                Self::Local(_) | Self::Http(_) => Ok(()),
                Self::Tunnel(end) => end.close().await,
                Self::Amqp091(end) => end.close().await,
                Self::Amqp10(end) => end.close().await,
            }
        });
        let closed = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
        closed.unwrap_or_else(|_| Err("the broker did not answer the close".into()))
    }
}
