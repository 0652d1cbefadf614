//! The addresses at which the listeners of a server may be reached from here.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::Value;

use crate::output::{array_items, field};

/// Returns `HOST:PORT` for each listener of `protocol` on the node that answered `/api/overview`.
/// For each listener, the address that is most likely to work comes first. `api_host` is the host
/// in the API's URL, and `None` for the control socket.
pub(super) fn addresses(overview: &Value, protocol: &str, api_host: Option<&str>) -> Vec<String> {
    let is_local = api_host.is_none_or(|host| {
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
    });
    let mut found = Vec::new();
    for listener in array_items(field(overview, "listeners")) {
        let ip = field(listener, "ip_address").as_str().unwrap_or_default();
        let (Ok(ip), Some(port)) = (ip.parse::<IpAddr>(), field(listener, "port").as_u64()) else {
            continue;
        };
        if field(listener, "protocol") != protocol
            || field(listener, "node") != field(overview, "node")
        {
            continue;
        }
        // Try the API's host name if the listener is bound to all interfaces, or if the server is
        // remote, where its own IP address may be unreachable.
        let named = if ip.is_unspecified() || !is_local {
            api_host
        } else {
            None
        };
        let ip_hosts = match ip {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) if api_host.is_none() => vec!["127.0.0.1".to_owned()],
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) if api_host.is_none() => {
                vec!["[::1]".to_owned(), "127.0.0.1".to_owned()]
            }
            // Neither a wildcard nor another machine's loopback address leads to the server.
            _ if ip.is_unspecified() || ip.is_loopback() && !is_local => Vec::new(),
            IpAddr::V4(ip) => vec![ip.to_string()],
            IpAddr::V6(ip) => vec![format!("[{ip}]")],
        };
        for host in named.into_iter().chain(ip_hosts.iter().map(String::as_str)) {
            let address = format!("{host}:{port}");
            if !found.contains(&address) {
                found.push(address);
            }
        }
    }
    found
}
