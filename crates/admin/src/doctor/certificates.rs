//! Finds certificates that expire soon: those of listeners, and the CAs of outgoing connections.
//! Also finds the clients' CAs that may not issue certificates.
//!
//! A *finding* describes a problem and suggests a fix.

use menzil_base::tls::{cas_in_use, is_expired_ca_allowed};
use menzil_node::driver::Node;

use super::finding::{Finding, Kind};
use super::report::{Audience, Report};
use super::words::{format_duration, quoted};

const WARNING_SECONDS: u64 = 30 * 86_400;
const SERIOUS_SECONDS: u64 = 7 * 86_400;

struct Expiry {
    /// The name of the finding's object.
    name: String,
    /// The subject of the finding's sentence.
    title: String,
    /// The end of the certificate's validity, in seconds since 1970.
    not_after: u64,
    /// Whether the certificate stays trusted after it expires, because of `tls_allow_expired_ca`.
    stays_trusted: bool,
    fix: &'static str,
}

pub(super) fn examine(node: &Node, report: &mut Report) {
    let now = menzil_base::clock::system_ms() / 1000;
    // A CA counts as used while a configuration has it, and each alert builds its own.
    let _alert_config = (!node.settings.alert_url.is_empty()
        && !node.settings.alert_ca.as_os_str().is_empty())
    .then(|| menzil_base::tls::alert_config(&node.settings));
    let mut expiries: Vec<_> = listener_expiries(node)
        .chain(outgoing_ca_expiries())
        .collect();
    expiries.retain(|expiry| expiry.not_after <= now + WARNING_SECONDS);
    expiries.sort_by(|a, b| (a.not_after, &a.name).cmp(&(b.not_after, &b.name)));
    expiries.dedup_by(|a, b| (a.not_after, &a.name) == (b.not_after, &b.name));
    for expiry in expiries {
        report.add(Audience::MonitoringUsers, expiry.finding(now));
    }
    for subject in node.tls.unusable_cas() {
        report.add(Audience::MonitoringUsers, unusable_ca_finding(&subject));
    }
}

fn unusable_ca_finding(subject: &str) -> Finding {
    let text = format!(
        "CA {} in tls_client_ca may not issue client certificates, so its clients are refused.",
        quoted(subject)
    );
    let fix = "Issue the CA again with the same key, CA:TRUE and the key usage keyCertSign, and \
               replace its file. It and the CAs above it must allow clientAuth, the length of the \
               chain and its names, and have no unknown critical extension. If the CA has no \
               clients, remove it. The server loads the file within 10 seconds.";
    Finding::new(Kind::UnusableCa, subject, text, fix.to_owned())
}

fn listener_expiries(node: &Node) -> impl Iterator<Item = Expiry> {
    node.tls
        .certificates()
        .into_iter()
        .map(|certificate| Expiry {
            title: format!("Certificate {}", quoted(&certificate.subject)),
            not_after: certificate.not_after,
            stays_trusted: node.tls.allows_expiry_of(&certificate),
            name: certificate.subject,
            fix: "Replace the certificate's file. The server loads it within 10 seconds, and \
              open connections stay open.",
        })
}

fn outgoing_ca_expiries() -> impl Iterator<Item = Expiry> {
    cas_in_use().into_iter().map(|ca| Expiry {
        name: format!("{} in {}", ca.subject, ca.source),
        title: format!(
            "CA {} in {}, which outgoing connections use,",
            quoted(&ca.subject),
            quoted(&ca.source)
        ),
        not_after: ca.not_after,
        stays_trusted: is_expired_ca_allowed(),
        fix: "Add the renewed CA certificate there. Then restart the link that uses it, or for \
              any other connection the server.",
    })
}

impl Expiry {
    fn finding(&self, now: u64) -> Finding {
        let seconds_left = self.not_after.saturating_sub(now);
        let when = match seconds_left {
            0 => format!("expired {} ago", format_duration(now - self.not_after)),
            _ => format!("expires in {}", format_duration(seconds_left)),
        };
        let effect = match seconds_left {
            _ if self.stays_trusted => "It stays trusted only because of tls_allow_expired_ca",
            0 => "TLS handshakes fail",
            _ => "TLS handshakes will then fail",
        };
        let text = format!("{} {when}. {effect}.", self.title);
        Finding::new(
            Kind::CertificateExpiry,
            &self.name,
            text,
            self.fix.to_owned(),
        )
        .serious_if(seconds_left <= SERIOUS_SECONDS && !self.stays_trusted)
    }
}
