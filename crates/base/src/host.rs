//! The host name, the node name and loopback address checks.

pub mod resources;

use std::net::IpAddr;
use std::sync::LazyLock;

use hyper::http::uri::Authority;

/// The host name of this machine.
pub fn name() -> &'static str {
    static NAME: LazyLock<String> = LazyLock::new(|| {
        let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
        name.as_deref().unwrap_or("localhost").trim().to_owned()
    });
    &NAME
}

static NODE_NAME: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// The node's name: `menzil@HOST`, or its name in a cluster.
pub fn node_name() -> &'static str {
    static NAME: LazyLock<String> = LazyLock::new(|| format!("menzil@{}", name()));
    NODE_NAME.get().unwrap_or_else(|| &NAME)
}

/// Sets the name of a cluster member. Only the first call has an effect.
pub fn set_node_name(name: &str) {
    NODE_NAME.get_or_init(|| name.to_owned());
}

/// The RabbitMQ release whose behaviour and API Menzil follows. Tools use this version to decide
/// which requests to send.
pub const RABBITMQ_VERSION: &str = "4.3.0";

/// Whether an HTTP `Host` header is an IP address or a name of this machine. Any other name
/// suggests a proxy, or a DNS rebinding attack that points a foreign name at 127.0.0.1.
pub fn is_own_host(header: &str) -> bool {
    header.parse().is_ok_and(|authority: Authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.parse::<IpAddr>().is_ok()
            || host.eq_ignore_ascii_case("localhost")
            || host.eq_ignore_ascii_case(name())
    })
}

/// The source address with which a shovel or federation link connects to this machine if the user
/// who defined the link is not an administrator. It does not count as loopback, so the link gets no
/// more access than a remote client.
pub const REMOTE_LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 255, 0, 1));

/// Whether `address` is a loopback address other than [`REMOTE_LOOPBACK`].
pub fn is_loopback(address: IpAddr) -> bool {
    let address = address.to_canonical();
    address.is_loopback() && address != REMOTE_LOOPBACK
}
