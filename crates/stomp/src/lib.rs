//! The codec and session of STOMP 1.0 to 1.2, without I/O.
