//! Parses the supported Redis commands. The error texts match those of Redis wherever it has the
//! same error.

use menzil_model::Escaped;

use crate::reply::{Reply, Version};
use crate::request::Argument;
use crate::subscriptions::Kind;

/// A well-formed command.
#[derive(Clone, Copy)]
pub enum Command<'a> {
    /// `SUBSCRIBE` or `PSUBSCRIBE`.
    Subscribe(Kind, &'a [Argument<'a>]),
    /// `UNSUBSCRIBE` or `PUNSUBSCRIBE`. An empty list ends all subscriptions of that kind.
    Unsubscribe(Kind, &'a [Argument<'a>]),
    /// `PUBLISH`, with the channel and the payload.
    Publish(&'a [u8], &'a [u8]),
    /// `PUBSUB NUMSUB`, with the channels.
    #[doc(hidden)]
    CountSubscribers(&'a [Argument<'a>]),
    /// `PING`, with its message.
    Ping(Option<&'a [u8]>),
    /// `ECHO`
    Echo(&'a [u8]),
    /// `MULTI`
    Multi,
    /// `EXEC`
    Exec,
    /// `DISCARD`
    Discard,
    /// `HELLO`
    Hello {
        /// `None` keeps the current version.
        version: Option<Version>,
        /// The credentials of the `AUTH` option.
        credentials: Option<Credentials<'a>>,
        /// The client name of the `SETNAME` option.
        name: Option<&'a [u8]>,
    },
    /// `AUTH`
    Auth(Credentials<'a>),
    /// `CLIENT SETNAME`
    SetName(&'a [u8]),
    /// `CLIENT GETNAME`
    GetName,
    /// `CLIENT ID`
    Id,
    /// `QUIT`
    Quit,
    /// `RESET`
    Reset,
    /// A command whose reply does not depend on the connection.
    Constant(Reply<'a>),
    /// A line of an HTTP request. It is recognized so that the connection can be closed, because a
    /// web page can make a browser send such a request with commands in its body.
    Http,
}

/// A user name and password.
#[derive(Clone, Copy)]
pub struct Credentials<'a> {
    /// The user name, which is `default` if the client gave only a password.
    pub user: &'a [u8],
    /// A password or a token.
    pub password: &'a [u8],
}

impl<'a> Command<'a> {
    /// Parses a command. The error is the reply for the client.
    pub fn parse(name: &[u8], arguments: &'a [Argument<'a>]) -> Result<Self, String> {
        let lowercase = lowercase(name);
        Ok(match (lowercase.as_slice(), arguments) {
            (b"publish", [channel, payload]) => Self::Publish(channel, payload),
            (b"subscribe", [_, ..]) => Self::Subscribe(Kind::Channel, arguments),
            (b"psubscribe", [_, ..]) => Self::Subscribe(Kind::Pattern, arguments),
            (b"unsubscribe", _) => Self::Unsubscribe(Kind::Channel, arguments),
            (b"punsubscribe", _) => Self::Unsubscribe(Kind::Pattern, arguments),
            (b"pubsub", [subcommand, channels @ ..])
                if subcommand.eq_ignore_ascii_case(b"numsub") =>
            {
                Self::CountSubscribers(channels)
            }
            (b"ping", [] | [_]) => Self::Ping(arguments.first().map(AsRef::as_ref)),
            (b"hello", _) => Self::parse_hello(arguments)?,
            (b"auth", [password]) => Self::Auth(Credentials {
                user: b"default",
                password,
            }),
            (b"auth", [user, password]) => Self::Auth(Credentials { user, password }),
            (b"client", [subcommand, rest @ ..]) => Self::parse_client(subcommand, rest)?,
            (b"quit", _) => Self::Quit,
            (b"reset", []) => Self::Reset,
            (b"echo", [message]) => Self::Echo(message),
            (b"multi", []) => Self::Multi,
            (b"exec", []) => Self::Exec,
            (b"discard", []) => Self::Discard,
            // Clients send the next commands when they connect, so they get minimal fixed replies.
            (b"select", [index]) if **index == *b"0" => Self::Constant(Reply::OK),
            (b"select", [_]) => Self::Constant(Reply::Error("ERR DB index is out of range")),
            (b"command", [docs, ..]) if docs.eq_ignore_ascii_case(b"docs") => {
                Self::Constant(Reply::Map(&[]))
            }
            (b"command", []) => Self::Constant(Reply::Array(&[])),
            (b"info", _) => Self::Constant(Reply::Bulk(INFO)),
            (b"post" | b"host:", _) => Self::Http,
            (
                b"publish" | b"subscribe" | b"psubscribe" | b"ping" | b"auth" | b"client"
                | b"reset" | b"echo" | b"select" | b"multi" | b"exec" | b"discard",
                _,
            ) => {
                let name = escape_for_display(&lowercase);
                return Err(format!(
                    "ERR wrong number of arguments for '{name}' command"
                ));
            }
            (b"pubsub" | b"spublish" | b"ssubscribe" | b"sunsubscribe", _) => {
                return Err(format!(
                    "ERR unsupported command '{}': the supported pub/sub commands are PUBLISH, \
                     (P)SUBSCRIBE, (P)UNSUBSCRIBE and PUBSUB NUMSUB",
                    escape_for_display(name)
                ));
            }
            _ => {
                return Err(format!(
                    "ERR unknown command '{}': {PUB_SUB_ONLY}",
                    escape_for_display(name)
                ));
            }
        })
    }

    /// Whether the command requires a login, which may be an anonymous one.
    pub fn needs_login(&self) -> bool {
        let logs_in = self.credentials().is_some();
        !logs_in && !matches!(self, Self::Quit | Self::Reset | Self::Http)
    }

    /// Whether the command is executed at once inside a transaction, instead of being queued or
    /// refused.
    pub fn is_immediate(&self) -> bool {
        matches!(
            self,
            Self::Multi | Self::Exec | Self::Discard | Self::Quit | Self::Reset | Self::Http
        )
    }

    /// Returns the credentials of a command that logs in.
    pub fn credentials(&self) -> Option<Credentials<'a>> {
        if let Self::Hello { credentials, .. } = self {
            *credentials
        } else if let Self::Auth(credentials) = self {
            Some(*credentials)
        } else {
            None
        }
    }

    /// Returns the error if this command is not allowed while a RESP2 client has subscriptions.
    /// Such a client could not tell the command's reply from a published message.
    pub fn refusal_while_subscribed(&self, name: &[u8]) -> Option<String> {
        let is_allowed = matches!(
            self,
            Self::Subscribe(..)
                | Self::Unsubscribe(..)
                | Self::Ping(_)
                | Self::Quit
                | Self::Reset
                | Self::Http
        );
        if is_allowed {
            return None;
        }
        Some(format!(
            "ERR Can't execute '{}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT / RESET \
             are allowed in this context",
            escape_for_display(&lowercase(name))
        ))
    }

    fn parse_hello(arguments: &'a [Argument<'a>]) -> Result<Self, String> {
        let version = match arguments.first().map(AsRef::as_ref) {
            None => None,
            Some(b"2") => Some(Version::Resp2),
            Some(b"3") => Some(Version::Resp3),
            Some(_) => return Err("NOPROTO unsupported protocol version".to_owned()),
        };
        let mut credentials = None;
        let mut name = None;
        let mut options = arguments.get(1..).unwrap_or_default();
        while let [option, values @ ..] = options {
            options = match (lowercase(option).as_slice(), values) {
                (b"auth", [user, password, rest @ ..]) => {
                    credentials = Some(Credentials { user, password });
                    rest
                }
                (b"setname", [value, rest @ ..]) => {
                    name = Some(validate_client_name(value)?);
                    rest
                }
                _ => {
                    let option = escape_for_display(option);
                    return Err(format!("ERR Syntax error in HELLO option '{option}'"));
                }
            };
        }
        Ok(Self::Hello {
            version,
            credentials,
            name,
        })
    }

    fn parse_client(subcommand: &[u8], arguments: &'a [Argument<'a>]) -> Result<Self, String> {
        match (lowercase(subcommand).as_slice(), arguments) {
            (b"setname", [name]) => validate_client_name(name).map(Self::SetName),
            (b"getname", []) => Ok(Self::GetName),
            (b"id", []) => Ok(Self::Id),
            (b"setinfo", [_, _]) => Ok(Self::Constant(Reply::OK)),
            _ => Err(format!(
                "ERR unknown subcommand or wrong number of arguments for '{}': {PUB_SUB_ONLY}",
                escape_for_display(subcommand)
            )),
        }
    }
}

/// Formats a client's text for an error or a log line: shortened, and without line breaks.
pub fn escape_for_display(text: &[u8]) -> Escaped<'_> {
    Escaped(shortened(text))
}

/// Converts a command or option name to lowercase. No valid name is long enough to be shortened.
fn lowercase(name: &[u8]) -> Vec<u8> {
    shortened(name).to_ascii_lowercase()
}

fn shortened(text: &[u8]) -> &[u8] {
    text.get(..SHOWN_BYTES_MAX).unwrap_or(text)
}

fn validate_client_name(name: &[u8]) -> Result<&[u8], String> {
    if name.len() > NAME_BYTES_MAX {
        Err(format!(
            "ERR Client names have at most {NAME_BYTES_MAX} bytes."
        ))
    } else if name.iter().all(u8::is_ascii_graphic) {
        Ok(name)
    } else {
        Err("ERR Client names cannot contain spaces, newlines or special characters.".to_owned())
    }
}

const PUB_SUB_ONLY: &str =
    "this server is a pub/sub bus and stores no keys; use SUBSCRIBE, PSUBSCRIBE or PUBLISH";
/// The fields that clients read to decide whether the server is ready.
const INFO: &[u8] =
    b"# Server\r\nserver_name:menzil\r\nredis_version:7.0.0\r\nredis_mode:standalone\r\nloading:0\r\n";
const SHOWN_BYTES_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 255;
