//! The names that the methods which `menzil-server` exports had in earlier releases.

use crate::auth::users::{PasswordFingerprint, UserDirectory, Users};

#[doc(hidden)]
impl Users {
    #[deprecated(note = "use `with_directory`")]
    pub fn look<T>(&self, inspect: impl FnOnce(UserDirectory<'_>) -> T) -> T {
        self.with_directory(inspect)
    }

    #[deprecated(note = "use `password_fingerprint`")]
    pub fn stamp(&self, user: &[u8]) -> Option<PasswordFingerprint> {
        self.password_fingerprint(user)
    }
}
