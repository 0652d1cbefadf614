//! The frame types and method numbers of AMQP 0-9-1.

pub(super) const FRAME_METHOD: u8 = 1;
pub(super) const FRAME_HEADER: u8 = 2;
pub(super) const FRAME_BODY: u8 = 3;
pub(super) const FRAME_HEARTBEAT: u8 = 8;
pub(super) const FRAME_END: u8 = 0xCE;
/// The size of a frame's header and end marker.
pub(super) const FRAME_OVERHEAD_BYTES: usize = 8;

/// A class number and a method number.
pub(super) type MethodId = (u16, u16);

pub(super) const CONNECTION_START: MethodId = (10, 10);
pub(super) const CONNECTION_START_OK: MethodId = (10, 11);
pub(super) const CONNECTION_TUNE: MethodId = (10, 30);
pub(super) const CONNECTION_TUNE_OK: MethodId = (10, 31);
pub(super) const CONNECTION_OPEN: MethodId = (10, 40);
pub(super) const CONNECTION_OPEN_OK: MethodId = (10, 41);
pub(super) const CONNECTION_CLOSE: MethodId = (10, 50);
pub(super) const CONNECTION_CLOSE_OK: MethodId = (10, 51);

pub(super) const CHANNEL_OPEN: MethodId = (20, 10);
pub(super) const CHANNEL_OPEN_OK: MethodId = (20, 11);
pub(super) const CHANNEL_CLOSE: MethodId = (20, 40);
pub(super) const CHANNEL_CLOSE_OK: MethodId = (20, 41);

pub(super) const EXCHANGE_DECLARE: MethodId = (40, 10);
pub(super) const EXCHANGE_DECLARE_OK: MethodId = (40, 11);
pub(super) const EXCHANGE_DELETE: MethodId = (40, 20);
pub(super) const EXCHANGE_DELETE_OK: MethodId = (40, 21);
pub(super) const EXCHANGE_BIND: MethodId = (40, 30);
pub(super) const EXCHANGE_BIND_OK: MethodId = (40, 31);
pub(super) const EXCHANGE_UNBIND: MethodId = (40, 40);
pub(super) const EXCHANGE_UNBIND_OK: MethodId = (40, 51);

pub(super) const QUEUE_DECLARE: MethodId = (50, 10);
pub(super) const QUEUE_DECLARE_OK: MethodId = (50, 11);
pub(super) const QUEUE_BIND: MethodId = (50, 20);
pub(super) const QUEUE_BIND_OK: MethodId = (50, 21);
pub(super) const QUEUE_PURGE: MethodId = (50, 30);
pub(super) const QUEUE_PURGE_OK: MethodId = (50, 31);
pub(super) const QUEUE_DELETE: MethodId = (50, 40);
pub(super) const QUEUE_DELETE_OK: MethodId = (50, 41);
pub(super) const QUEUE_UNBIND: MethodId = (50, 50);
pub(super) const QUEUE_UNBIND_OK: MethodId = (50, 51);

pub(super) const BASIC_QOS: MethodId = (60, 10);
pub(super) const BASIC_QOS_OK: MethodId = (60, 11);
pub(super) const BASIC_CONSUME: MethodId = (60, 20);
pub(super) const BASIC_CONSUME_OK: MethodId = (60, 21);
pub(super) const BASIC_CANCEL: MethodId = (60, 30);
pub(super) const BASIC_CANCEL_OK: MethodId = (60, 31);
pub(super) const BASIC_PUBLISH: MethodId = (60, 40);
pub(super) const BASIC_RETURN: MethodId = (60, 50);
pub(super) const BASIC_DELIVER: MethodId = (60, 60);
pub(super) const BASIC_GET: MethodId = (60, 70);
pub(super) const BASIC_GET_OK: MethodId = (60, 71);
pub(super) const BASIC_GET_EMPTY: MethodId = (60, 72);
pub(super) const BASIC_ACK: MethodId = (60, 80);
pub(super) const BASIC_REJECT: MethodId = (60, 90);
pub(super) const BASIC_RECOVER_ASYNC: MethodId = (60, 100);
pub(super) const BASIC_RECOVER: MethodId = (60, 110);
pub(super) const BASIC_RECOVER_OK: MethodId = (60, 111);
pub(super) const BASIC_NACK: MethodId = (60, 120);

pub(super) const CONFIRM_SELECT: MethodId = (85, 10);
pub(super) const CONFIRM_SELECT_OK: MethodId = (85, 11);

pub(super) const TX_SELECT: MethodId = (90, 10);
pub(super) const TX_SELECT_OK: MethodId = (90, 11);
pub(super) const TX_COMMIT: MethodId = (90, 20);
pub(super) const TX_COMMIT_OK: MethodId = (90, 21);
pub(super) const TX_ROLLBACK: MethodId = (90, 30);
pub(super) const TX_ROLLBACK_OK: MethodId = (90, 31);
