//! The bits of the flags byte in an encoded exchange or queue definition.

pub(super) const EXCHANGE_DURABLE: u8 = 1;
pub(super) const EXCHANGE_AUTO_DELETE: u8 = 2;
pub(super) const EXCHANGE_INTERNAL: u8 = 4;

pub(super) const QUEUE_DURABLE: u8 = 1;
pub(super) const QUEUE_EXCLUSIVE: u8 = 2;
pub(super) const QUEUE_AUTO_DELETE: u8 = 4;
