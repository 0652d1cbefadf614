//! Bugs that a debug build can plant, to show that the seeded test of histories finds them.

/// Whether `MENZIL_TEST_BACKUP_BUG` names this bug. It is always false in a release build.
pub(crate) fn is_planted(bug: &str) -> bool {
    cfg!(debug_assertions)
        && std::env::var_os("MENZIL_TEST_BACKUP_BUG").is_some_and(|name| name == bug)
}
