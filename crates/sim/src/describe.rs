//! Formats commands, effects and protocol messages as trace lines.

use bytes::Bytes;
use menzil_core::{Command, Effect, Output, Request};
use menzil_model::Message;

use crate::body;
use crate::message::{ClientMessage, ServerMethod};

pub(crate) fn client_message(message: &ClientMessage) -> String {
    match message {
        ClientMessage::OpenChannel(channel) => format!("opens {channel}"),
        ClientMessage::CloseChannel(channel) => format!("closes {channel}"),
        ClientMessage::Request(channel, request) => {
            format!("on {channel}: {}", format_request(request))
        }
        ClientMessage::CloseConnection => "closes the connection".to_owned(),
    }
}

pub(crate) fn format_command(command: &Command) -> String {
    match command {
        Command::Request { channel, request } => format!(
            "{}.{} {}",
            channel.connection,
            channel.channel.number(),
            format_request(request)
        ),
        Command::Fetched { queue, messages } => {
            let read: Vec<String> = messages
                .iter()
                .map(|(sequence, message)| {
                    let message = message.as_deref().map(format_message);
                    format!("{sequence} {message:?}")
                })
                .collect();
            format!("fetched for {queue}: {}", read.join(", "))
        }
        other => format!("{other:?}"),
    }
}

fn format_request(request: &Request) -> String {
    match request {
        Request::Publish(publish) => format!(
            "publish {} to '{}' '{}' {:?}",
            format_body(&publish.body),
            publish.exchange,
            publish.routing_key,
            publish.properties.last(),
        ),
        other => format!("{other:?}"),
    }
}

pub(crate) fn format_effect(effect: &Effect) -> String {
    match effect {
        Effect::Channel { to, after, output } => format!(
            "{}.{} after {after}: {}",
            to.connection,
            to.channel.number(),
            format_output(output)
        ),
        other => format!("{other:?}"),
    }
}

fn format_output(output: &Output) -> String {
    match output {
        Output::Deliver {
            consumer_tag,
            delivery_tag,
            redelivered,
            message,
            properties: _,
        } => format!(
            "deliver {} to {consumer_tag} as {delivery_tag}, redelivered: {redelivered}",
            format_message(message)
        ),
        Output::GetOk {
            delivery_tag,
            redelivered,
            message,
            ..
        } => format!(
            "get-ok {} as {delivery_tag}, redelivered: {redelivered}",
            format_message(message)
        ),
        Output::Return { message } => format!("return {}", format_message(message)),
        other => format!("{other:?}"),
    }
}

pub(crate) fn server_method(method: &ServerMethod) -> String {
    match method {
        ServerMethod::Content {
            delivery_tag,
            redelivered,
            body,
            ..
        } => format!(
            "message {} as {delivery_tag} {redelivered}",
            format_body(body)
        ),
        ServerMethod::Returned { body } => format!("{} back", format_body(body)),
        other => format!("{other:?}"),
    }
}

fn format_message(message: &Message) -> String {
    format_body(&message.body_parts().collect::<Vec<_>>())
}

fn format_body(parts: &[Bytes]) -> String {
    match body::verify_body(parts) {
        Ok((number, length)) => format!("{number} ({length} bytes)"),
        Err(error) => error,
    }
}
