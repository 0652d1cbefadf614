//! The settings that the sessions of a listener share.

use menzil_model::Name;

/// The configuration of a [`crate::Session`].
#[derive(Clone, Debug)]
pub struct Config {
    /// The exchange of `/topic/` destinations.
    pub topic_exchange: Name,
    /// Whether a first frame other than CONNECT connects without a login.
    pub connects_implicitly: bool,
    /// The default of the `requeue` header of NACK.
    pub nack_requeues: bool,
    /// The largest frame before the login.
    pub initial_frame_bytes_max: usize,
    /// The largest frame after the login.
    pub frame_bytes_max: usize,
    /// The largest body.
    pub message_bytes_max: usize,
    /// The limit for all open transactions of a connection together.
    pub transaction_bytes_max: u64,
    /// The maximum number of SEND, ACK and NACK frames in one transaction.
    pub transaction_frames_max: u64,
    /// The size of the parts in which the journal stores a large body.
    pub chunk_bytes: usize,
}
