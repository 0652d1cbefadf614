//! The names that public items had in earlier releases.

use crate::{
    ArgumentValue, DeliveryContent, DeliveryCounters, Effects, FetchRequest, Log, MoveError,
    PolicyError, QueueDeclare, RouteDependency, SendBuffer, SessionStats, Shard, Targets, Topology,
    UnroutableDelayed, VirtualHostOptions,
};

#[deprecated(note = "use `ArgumentValue`")]
pub type Given = ArgumentValue;
#[deprecated(note = "use `DeliveryContent`")]
pub type Carried<'a> = DeliveryContent<'a>;
#[deprecated(note = "use `DeliveryCounters`")]
pub type Manners = DeliveryCounters;
#[deprecated(note = "use `DeliveryRef`")]
pub type Delivering<'a> = crate::DeliveryRef<'a>;
#[deprecated(note = "use `TopicDelivery`")]
pub type Copy<'a> = crate::TopicDelivery<'a>;
#[deprecated(note = "use `OwnedTopicDelivery`")]
pub type OwnedCopy = crate::OwnedTopicDelivery;
#[deprecated(note = "use `FetchRequest`")]
pub type Wanted = FetchRequest;
#[deprecated(note = "use `MoveError`")]
pub type Stays = MoveError;
#[deprecated(note = "use `PolicyError`")]
pub type PolicyMistake = PolicyError;
#[deprecated(note = "use `RouteDependency`")]
pub type Grounds = RouteDependency;
#[deprecated(note = "use `SendBuffer`")]
pub type Sending = SendBuffer;
#[deprecated(note = "use `SessionStats`")]
pub type Census = SessionStats;
#[deprecated(note = "use `UnroutableDelayed`")]
pub type Stray = UnroutableDelayed;
#[deprecated(note = "use `VirtualHostOptions`")]
pub type VirtualHostTerms = VirtualHostOptions;
#[deprecated(note = "use `QUEUES_PER_SCAN`")]
pub const QUEUES_LOOKED_AT: usize = crate::QUEUES_PER_SCAN;
#[deprecated(note = "use `VIEW_PAGE_SLOTS`")]
pub const VIEWED_AT_ONCE: usize = crate::VIEW_PAGE_SLOTS;

#[doc(hidden)]
impl Shard {
    #[deprecated(note = "use `for_each_reference`")]
    pub fn needs(&self, each: &mut dyn FnMut(u64, u64, u32)) {
        self.for_each_reference(each);
    }

    #[deprecated(note = "use `set_system_topic`")]
    pub fn tell(
        &mut self,
        now: u64,
        topic: (&str, &str),
        log: &mut dyn Log,
        effects: &mut dyn Effects,
    ) {
        self.set_system_topic(now, topic, log, effects);
    }

    #[deprecated(note = "use `set_near_watermark`")]
    pub fn set_tight(&mut self, is_tight: bool) {
        self.set_near_watermark(is_tight);
    }

    #[deprecated(note = "use `take_unroutable_delayed`")]
    pub fn take_strays(&mut self) -> Vec<UnroutableDelayed> {
        self.take_unroutable_delayed()
    }

    #[deprecated(note = "use `should_prefetch`")]
    pub fn has_foresight(&self) -> bool {
        self.should_prefetch()
    }

    #[deprecated(note = "use `prefetch_routes`")]
    pub fn foresee(&self, keys: &[(&[u8], &[u8])]) {
        self.prefetch_routes(keys);
    }

    #[deprecated(note = "use `set_virtual_host_options`")]
    pub fn set_terms(&mut self, terms: VirtualHostOptions) {
        self.set_virtual_host_options(terms);
    }
}

#[doc(hidden)]
impl Topology {
    #[deprecated(note = "use `has_pending_cleanup`")]
    pub fn is_behind(&self) -> bool {
        self.has_pending_cleanup()
    }

    #[deprecated(note = "use `run_cleanup`")]
    pub fn clear_away(&mut self) {
        self.run_cleanup();
    }
}

#[doc(hidden)]
impl Targets {
    #[deprecated(note = "use `route_dependency`")]
    pub fn grounds(&self) -> RouteDependency {
        self.route_dependency()
    }
}

#[doc(hidden)]
impl VirtualHostOptions {
    #[deprecated(note = "use `apply_default_type`")]
    pub fn give_type(self, declare: &mut QueueDeclare) {
        self.apply_default_type(declare);
    }
}
