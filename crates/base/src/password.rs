//! Password hashes in Menzil's, RabbitMQ's and mosquitto's formats, and SCRAM keys.

mod hash;
mod mosquitto;
mod scram;
mod stored;

pub use hash::{HashMemory, PasswordHash};
pub use mosquitto::MosquittoHash;
pub use scram::ScramKeys;
pub use stored::{Hashing, StoredPassword};
