//! The shard's interface to protocols and the I/O driver: commands in, effects and journal records
//! out.

mod command;
mod context;
mod effect;
pub mod forwarding;
mod generated_name;
pub mod import;
mod link;
mod log;
pub(crate) mod mqtt;
mod outbox;
mod permission;
mod refusal;
pub mod resume;
pub mod story;
pub(crate) mod stream;
mod transfer;
mod warning;

pub use command::{
    Body, ChannelKey, Command, Consume, DIRECT_REPLY_TO, ExchangeBind, ExchangeDeclare, Publish,
    PublishRef, QueueBind, QueueDeclare, Rejection, Request,
};
pub(crate) use context::Context;
pub use effect::DeliveryRun;
pub use effect::{
    ConnectionOutput, DeliveryContent, DeliveryRef, Effect, Effects, FetchRequest, Output, PAGED,
    Reply, credit_bytes,
};
pub(crate) use effect::{DELIVERY_OVERHEAD_BYTES, is_paged};
pub(crate) use generated_name::generated_name;
pub use link::{LinkOutput, LinkRequest, QueueInfo, Terminus};
pub use log::Log;
pub use outbox::{Outbox, SendBuffer};
pub use permission::{Right, Subject};
pub use refusal::{ArgumentValue, Object, Refusal};
pub use transfer::{DeadLetterError, ReplayRefusal, TargetName, TransferError};
pub use warning::Warning;
pub(crate) use warning::Warnings;
