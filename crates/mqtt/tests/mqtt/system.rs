//! The tests that need Eclipse Mosquitto's packet sequences.

mod codec_sequences;
mod sequence_files;
mod session_sequences;
