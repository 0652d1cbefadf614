//! A shard in a cluster: its roles, and the state that outlasts a change of leader.

pub(crate) mod follower;
pub(crate) mod handoff;
pub(crate) mod leader;
pub(crate) mod resume;
