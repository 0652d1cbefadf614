//! Random numbers from the operating system, for generated names.

/// Returns 128 random bits.
pub fn entropy() -> u128 {
    let mut bytes = [0; 16];
    // The error is ignored, because a node does not start on a system without randomness.
    let _ = getrandom::fill(&mut bytes);
    u128::from_ne_bytes(bytes)
}
