//! Warnings about indirect message loss, which the help texts of several commands share.

/// For the commands that stop, restart, change or delete a shovel or federation link.
pub(super) const LINK_WARNING: &str = "\
When a shovel or federation link stops, restarts or changes, an auto-delete
source queue without other consumers can be deleted with its messages, and a
delivery limit can discard the messages in transit. An auto-delete exchange that
loses its last binding is deleted too, with its delayed and retained messages.
While a link is stopped, its source can expire, and TTLs and length limits
still apply. Deleting a link, or removing a member of an upstream set, deletes
the queue that it owns at its source, with its messages.";

/// For pausing an MQTT bridge.
pub(super) const BRIDGE_WARNING: &str = "\
While a bridge is paused, messages that no session keeps for it can be lost,
such as those with QoS 0 or beyond a session's limits and expiry.";

/// For the commands that change a user's tags or permissions.
pub(super) const PERMISSIONS_WARNING: &str = "\
Any change of rights, even a grant, can restart or suspend the user's shovels
and federation links. This can delete their auto-delete or expiring sources with
their messages; see `menzil ctl pause_shovel --help`.";
