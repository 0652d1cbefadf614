//! Detects servers and clusters that have not been upgraded to release 0.4.0, so that commands can
//! warn before they move or delete messages there.

use super::Client;
use crate::output::{field, print_warning};

/// A cluster has this feature level once all of its members run release 0.4.0.
const UPGRADED_FEATURE_LEVEL: u64 = 3;

impl Client {
    /// Whether the server or a member of its cluster runs a release before 0.4.0. It is false if
    /// the check fails. Only a user with the `monitoring` tag can check the other members.
    #[doc(hidden)]
    pub fn needs_upgrade(&self) -> bool {
        let status = match self.get(&["cluster"]) {
            Err(error) if error.status.is_none() => return false,
            status => status.unwrap_or_default(),
        };
        match field(&status, "feature_level").as_u64() {
            Some(level) => level < UPGRADED_FEATURE_LEVEL,
            None => self.lacks_import_route(),
        }
    }

    /// Whether the server lacks the route for message imports, which release 0.4.0 added.
    ///
    /// A server that has the route answers a `GET` with 405 for any queue name, and an older server
    /// answers with 404. The reported version cannot be used, because operators can configure it.
    fn lacks_import_route(&self) -> bool {
        self.get(&["queues", "/", "any", "import"])
            .is_err_and(|error| error.status == Some(404))
    }

    pub(crate) fn warn_if_not_upgraded(&self) {
        if self.needs_upgrade() {
            print_warning(
                "menzil: warning: a release before 0.4.0 may execute this command, and can lose \
                 messages or delete the wrong ones; finish the upgrade first, or make sure that an \
                 upgraded node leads the virtual host",
            );
        }
    }
}
