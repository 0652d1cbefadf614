//! Redis clients. A connection is a clean MQTT session, and a channel is the topic of that name.

mod access;
mod connection;
mod executor;
mod framing;
mod names;

use std::sync::Arc;

use menzil_base::config::{Listener, Protocol};
use menzil_node::auth::sessions::TopicRules;
use menzil_node::driver::outbound::Outbound;

use self::connection::Connection;
use crate::mqtt;
use crate::service::{self, Incoming};

/// A Redis listener has the virtual host, login rules and topic rules of MQTT.
pub(crate) struct Service {
    pub(crate) mqtt: Arc<mqtt::Service>,
}

impl service::Service for Service {
    fn accept(self: Arc<Self>, incoming: Incoming<'_>, first_input: &mut [u8]) {
        let outbound = Outbound::Resp(Box::default());
        if let Some(state) = incoming.admit(Protocol::Resp, outbound, None) {
            crate::connection::spawn(Connection::new(state, Arc::clone(&self.mqtt)), first_input);
        }
    }

    fn reload(&self, listener: &Listener, rules: Option<Arc<TopicRules>>) {
        self.mqtt.reload(listener, rules);
    }
}
