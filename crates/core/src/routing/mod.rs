//! Cached routing results. The routing itself is in `topology`.

mod properties;
mod route;
mod route_cache;

pub(crate) use properties::{EntryProperties, is_routing_header};
pub(crate) use route::{Route, RouteMatch};
pub(crate) use route_cache::{CachedRoute, RouteCache, TargetSummary};
