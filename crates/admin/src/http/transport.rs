//! Serves HTTP connections, and limits what each client may use.

pub(crate) mod access_log;
pub(crate) mod browser;
mod client_io;
pub(crate) mod quota;
pub(crate) mod serve;
pub(crate) mod site;
pub(crate) mod slots;
pub(crate) mod socket;
pub(crate) mod system_user;
