//! AMQP 0-9-1 frames and methods, without I/O. The broker and the client library share them.

pub mod frame;
pub mod method;
#[rustfmt::skip]
pub mod methods;
