//! Counters for shards, exchanges, queues and channels.

mod counters;
mod traffic;

pub use counters::Counters;
pub use traffic::{Consumed, DeliveryCounters, Publishes, Traffic};

/// Implements `+=` field by field. Omitting a field is a compile error.
#[doc(hidden)]
#[macro_export]
macro_rules! add_by_field {
    ($name:ty: $($field:ident)+) => {
        impl std::ops::AddAssign for $name {
            fn add_assign(&mut self, Self { $($field),+ }: Self) {
                $(self.$field += $field;)+
            }
        }
    };
}
