//! The source or destination (an *end*) of a shovel or federation link, on another broker that is
//! reached over AMQP 0-9-1.

use bytes::Bytes;
use menzil_client::raw::{self, Channel, Method, Received, methods};
use menzil_core::forwarding::{MessageId, is_transient};
use menzil_core::{Publish, Request};
use menzil_model::{Name, Properties};

use super::{ConnectContext, Event, LinkError};
use crate::spec::Queue;
use crate::uri::Uri;

pub(crate) struct Amqp091Connection {
    pub(super) channel: Channel,
}

pub(crate) struct QueueCounts {
    /// The number of messages that are ready for delivery.
    pub(crate) messages: u32,
    pub(crate) consumers: u32,
}

impl Amqp091Connection {
    pub(super) async fn open(uri: &Uri, context: &ConnectContext) -> Result<Self, LinkError> {
        let mut options = uri.load_options().await?;
        options.name = Some(context.connection_name.clone());
        let mut channel = Channel::open(&options, usize::MAX).await?;
        channel.discard_bodies_over(context.body_bytes_max());
        Ok(Self { channel })
    }

    /// Sends a request and waits for its reply. Returns the message count for a queue's
    /// declaration, and otherwise 0.
    pub(super) async fn call(&mut self, request: &Request) -> Result<u32, LinkError> {
        let reply = self.channel.call(&request_to_method(request)?).await?;
        Ok(match raw::decode(&reply)? {
            Method::QueueDeclareOk(reply) => reply.message_count,
            _ => 0,
        })
    }

    /// Returns the queue's counts from a passive declaration. This may be used only before messages
    /// flow.
    pub(crate) async fn queue_counts(&mut self, queue: &Queue) -> Result<QueueCounts, LinkError> {
        let request = Request::QueueDeclare(queue.passive_declare_request());
        let reply = self.channel.call(&request_to_method(&request)?).await?;
        match raw::decode(&reply)? {
            Method::QueueDeclareOk(reply) => Ok(QueueCounts {
                messages: reply.message_count,
                consumers: reply.consumer_count,
            }),
            other => Err(format!("{} is not a reply to queue.declare", other.id()).into()),
        }
    }

    pub(super) async fn call_all(&mut self, requests: &[Request]) -> Result<(), LinkError> {
        for request in requests {
            self.channel.send(&request_to_method(request)?);
        }
        for _ in requests {
            self.channel.reply().await?;
        }
        Ok(())
    }

    /// Queues a request without waiting for its reply.
    pub(super) fn send(&mut self, request: &Request) -> Result<(), LinkError> {
        let ids: Vec<u8>;
        let method = match request {
            // This Menzil extension announces the identifiers of the next publishes, so that the
            // broker can recognize duplicates.
            Request::Identify(identify) => {
                ids = identify
                    .ids
                    .iter()
                    .flat_map(|id| id.to_be_bytes())
                    .collect();
                Method::ConfirmIdentify(methods::ConfirmIdentify {
                    link: identify.link,
                    prefetch_count: identify.prefetch,
                    ids: &ids,
                })
            }
            other => request_to_method(other)?,
        };
        self.channel.send(&method);
        Ok(())
    }

    pub(super) fn publish(&mut self, message: &Publish) -> Result<(), LinkError> {
        let method = methods::BasicPublish {
            ticket: 0,
            exchange: message.exchange.as_bytes(),
            routing_key: message.routing_key.as_bytes(),
            mandatory: message.mandatory,
            immediate: false,
        };
        // The stored properties may include a message's original AMQP 1.0 sections, which are not
        // sent over AMQP 0-9-1.
        let (_, properties) = Properties::split(&message.properties);
        match message.body.as_slice() {
            [whole] => self.channel.publish(method, properties, whole)?,
            parts => self.channel.publish(method, properties, &parts.concat())?,
        }
        Ok(())
    }

    /// Appends the events that have arrived. If there are none, it first waits for socket I/O.
    pub(super) async fn receive_events(
        &mut self,
        events: &mut Vec<Event>,
    ) -> Result<(), LinkError> {
        // Input that was read while waiting for an earlier reply may still be buffered.
        self.collect_events(events)?;
        if events.is_empty() {
            self.channel.transfer().await?;
        }
        self.collect_events(events)
    }

    fn collect_events(&mut self, events: &mut Vec<Event>) -> Result<(), LinkError> {
        while let Some(received) = self.channel.receive()? {
            let event = match received {
                Received::Confirm {
                    sequence,
                    multiple,
                    is_ack,
                } => Event::Confirm {
                    sequence,
                    multiple,
                    is_accepted: is_ack,
                },
                Received::Message {
                    method,
                    properties,
                    body,
                } => content_to_event(&method, properties, body, self.channel.is_body_discarded())?,
                Received::Other(method) => match raw::decode(&method)? {
                    Method::BasicConsumeOk(_) => Event::ConsumerStarted,
                    Method::QueueDeclareOk(reply) => Event::QueueLength(reply.message_count),
                    Method::BasicCancel(_) => return Err(LinkError::consumer_cancelled()),
                    _ => continue,
                },
            };
            events.push(event);
        }
        Ok(())
    }

    /// Closes the channel before the connection. RabbitMQ handles a channel's methods in order, but
    /// may close the connection before it has handled them.
    pub(super) async fn close(mut self) -> Result<(), LinkError> {
        let close = methods::ChannelClose {
            reply_code: 200,
            reply_text: b"OK",
            class_id: 0,
            method_id: 0,
        };
        self.channel.send(&Method::ChannelClose(close));
        loop {
            match self.channel.receive()? {
                Some(Received::Other(reply))
                    if matches!(raw::decode(&reply)?, Method::ChannelCloseOk(_)) =>
                {
                    return Ok(self.channel.close().await?);
                }
                Some(_) => {}
                None => self.channel.transfer().await?,
            }
        }
    }
}

/// Converts a `basic.deliver` or a `basic.return`, with its content, to an event.
fn content_to_event(
    method: &[u8],
    properties: Bytes,
    body: Bytes,
    is_too_large: bool,
) -> Result<Event, LinkError> {
    let to_publish = |exchange, key| Publish {
        exchange: Name::truncated_from(exchange),
        routing_key: Name::truncated_from(key),
        mandatory: false,
        properties,
        body: if body.is_empty() {
            Vec::new()
        } else {
            vec![body]
        },
    };
    match raw::decode(method)? {
        Method::BasicDeliver(deliver) => Ok(Event::Delivery {
            tag: deliver.delivery_tag,
            is_redelivered: deliver.redelivered,
            // A Menzil broker encodes the message's identifier and durability in the consumer tag.
            id: MessageId::of_tag(deliver.consumer_tag),
            is_transient: is_transient(deliver.consumer_tag),
            is_too_large,
            message: to_publish(deliver.exchange, deliver.routing_key),
        }),
        // Without its body, a return could be matched with the wrong publish.
        Method::BasicReturn(_) if is_too_large => {
            Err("a returned message is too large: raise message_bytes_max".into())
        }
        Method::BasicReturn(returned) => Ok(Event::Returned(to_publish(
            returned.exchange,
            returned.routing_key,
        ))),
        other => Err(format!("{} has no content", other.id()).into()),
    }
}

/// Converts a link's request to a method. No method has `nowait` set.
pub(super) fn request_to_method(request: &Request) -> Result<Method<'_>, LinkError> {
    let ticket = 0;
    let nowait = false;
    macro_rules! binding {
        ($method:ident, $bind:ident) => {
            Method::$method(methods::$method {
                ticket,
                destination: $bind.destination.as_bytes(),
                source: $bind.source.as_bytes(),
                routing_key: $bind.routing_key.as_bytes(),
                nowait,
                arguments: $bind.arguments.as_bytes(),
            })
        };
    }
    Ok(match request {
        Request::ExchangeDeclare(declare) => Method::ExchangeDeclare(methods::ExchangeDeclare {
            ticket,
            exchange: declare.exchange.as_bytes(),
            kind: declare.kind.as_bytes(),
            passive: declare.passive,
            durable: declare.durable,
            auto_delete: declare.auto_delete,
            internal: declare.internal,
            nowait,
            arguments: declare.arguments.as_bytes(),
        }),
        Request::ExchangeDelete {
            exchange,
            if_unused,
            ..
        } => Method::ExchangeDelete(methods::ExchangeDelete {
            ticket,
            exchange: exchange.as_bytes(),
            if_unused: *if_unused,
            nowait,
        }),
        Request::ExchangeBind(bind) => binding!(ExchangeBind, bind),
        Request::ExchangeUnbind(bind) => binding!(ExchangeUnbind, bind),
        Request::QueueDeclare(declare) => Method::QueueDeclare(methods::QueueDeclare {
            ticket,
            queue: declare.queue.as_bytes(),
            passive: declare.passive,
            durable: declare.durable,
            exclusive: declare.exclusive,
            auto_delete: declare.auto_delete,
            nowait,
            arguments: declare.arguments.as_bytes(),
        }),
        Request::QueueBind(bind) => Method::QueueBind(methods::QueueBind {
            ticket,
            queue: bind.queue.as_bytes(),
            exchange: bind.exchange.as_bytes(),
            routing_key: bind.routing_key.as_bytes(),
            nowait,
            arguments: bind.arguments.as_bytes(),
        }),
        Request::QueueUnbind(bind) => Method::QueueUnbind(methods::QueueUnbind {
            ticket,
            queue: bind.queue.as_bytes(),
            exchange: bind.exchange.as_bytes(),
            routing_key: bind.routing_key.as_bytes(),
            arguments: bind.arguments.as_bytes(),
        }),
        Request::QueueDelete {
            queue,
            if_unused,
            if_empty,
            ..
        } => Method::QueueDelete(methods::QueueDelete {
            ticket,
            queue: queue.as_bytes(),
            if_unused: *if_unused,
            if_empty: *if_empty,
            nowait,
        }),
        &Request::Qos {
            prefetch_size,
            prefetch_count,
            global,
        } => Method::BasicQos(methods::BasicQos {
            prefetch_size,
            prefetch_count,
            global,
        }),
        Request::Consume(consume) => Method::BasicConsume(methods::BasicConsume {
            ticket,
            queue: consume.queue.as_bytes(),
            consumer_tag: consume.consumer_tag.as_bytes(),
            no_local: consume.no_local,
            no_ack: consume.no_ack,
            exclusive: consume.exclusive,
            nowait,
            arguments: consume.arguments.as_bytes(),
        }),
        Request::Cancel { consumer_tag, .. } => Method::BasicCancel(methods::BasicCancel {
            consumer_tag: consumer_tag.as_bytes(),
            nowait,
        }),
        &Request::Ack {
            delivery_tag,
            multiple,
        } => Method::BasicAck(methods::BasicAck {
            delivery_tag: delivery_tag.0,
            multiple,
        }),
        &Request::Reject {
            delivery_tag,
            multiple,
            requeue,
            ..
        } => Method::BasicNack(methods::BasicNack {
            delivery_tag: delivery_tag.0,
            multiple,
            requeue,
        }),
        Request::ConfirmSelect { .. } => Method::ConfirmSelect(methods::ConfirmSelect { nowait }),
        _ => return Err("links do not make this request".into()),
    })
}
