//! Cached routing results. The routing itself is in `topology`.

mod route;
mod route_cache;

pub(crate) use route::Route;
pub(crate) use route_cache::{CachedRoute, RouteCache};
