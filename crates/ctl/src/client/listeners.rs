//! The addresses at which the listeners of a server may be reached from here.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::Value;

use crate::output::{array_items, field};

/// Returns `HOST:PORT` for each listener of `protocol` on the node that answered `/api/overview`.
/// For each listener, the address that is most likely to work comes first. `api_host` is the host
/// in the API's URL, and `None` for the control socket.
pub(super) fn addresses(overview: &Value, protocol: &str, api_host: Option<&str>) -> Vec<String> {
    let mut addresses = Vec::new();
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
        for host in candidate_hosts(ip, api_host) {
            let address = format!("{host}:{port}");
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
    }
    addresses
}

/// Returns the hosts at which a listener that is bound to `ip` may be reachable.
fn candidate_hosts(ip: IpAddr, api_host: Option<&str>) -> Vec<String> {
    let is_local = api_host.is_none_or(|host| {
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
    });
    // Try the API's host name if the listener is bound to all interfaces, or if the server is
    // remote, where its own IP address may be unreachable.
    let host_name = if ip.is_unspecified() || !is_local {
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
        _ if ip.is_unspecified() || (ip.is_loopback() && !is_local) => Vec::new(),
        IpAddr::V4(ip) => vec![ip.to_string()],
        IpAddr::V6(ip) => vec![format!("[{ip}]")],
    };
    host_name
        .map(str::to_owned)
        .into_iter()
        .chain(ip_hosts)
        .collect()
}
