//! Checks key usages, path lengths and name constraints along a certification path. OpenSSL applies
//! these restrictions to the whole path, but rustls applies them only to a part of the path.
//!
//! The *leaf* is the peer's own certificate. The error messages refer to it as "it".
//!
//! Invariant: the signatures and the restrictions are checked on the same path, so a peer cannot
//! avoid a restriction by sending an additional certificate.

use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, Error};
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc5280 as id;
use x509_cert::ext::pkix::BasicConstraints;
use x509_cert::spki::ObjectIdentifier;

use crate::authorities::{Authorities, Authority, Candidate, INTERMEDIATES_MAX, select_candidate};
use crate::certificate::custom_error;
use crate::name_constraints::{Role, permits_names};
use crate::summary::{CertificateSummary, parse_elements, parse_sequence};

/// The maximum number of partial paths that are built from a peer's certificates.
const PARTIAL_PATHS_MAX: usize = 64;
/// The maximum number of paths to one trusted CA that are verified.
const PATHS_MAX: usize = 8;

const NETSCAPE_TYPE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.16.840.1.113730.1.1");

/// The extensions that may be critical.
const KNOWN_EXTENSIONS: [ObjectIdentifier; 14] = [
    id::ID_CE_BASIC_CONSTRAINTS,
    id::ID_CE_CERTIFICATE_POLICIES,
    id::ID_CE_CRL_DISTRIBUTION_POINTS,
    id::ID_CE_EXT_KEY_USAGE,
    id::ID_CE_INHIBIT_ANY_POLICY,
    id::ID_CE_KEY_USAGE,
    id::ID_CE_NAME_CONSTRAINTS,
    id::ID_CE_POLICY_CONSTRAINTS,
    id::ID_CE_POLICY_MAPPINGS,
    id::ID_CE_SUBJECT_ALT_NAME,
    NETSCAPE_TYPE,
    // The IP addresses and AS numbers of RFC 3779, and OCSP's `nocheck`.
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.7"),
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.1.8"),
    ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.48.1.5"),
];

// The bits of `keyUsage`.
const DIGITAL_SIGNATURE: u8 = 0x80;
const KEY_ENCIPHERMENT: u8 = 0x20;
const KEY_AGREEMENT: u8 = 0x08;
const KEY_CERT_SIGN: u8 = 0x04;

/// The usages that a TLS client or server needs, with one field for each extension that can
/// restrict them. If a certificate has the extension, it must include at least one of the field's
/// values.
pub(crate) struct Purpose {
    extended_usages: &'static [ObjectIdentifier],
    key_usages: u8,
    /// The bit of `nsCertType` for an SSL client or an SSL server.
    netscape_type: u8,
}

pub(crate) const CLIENT: Purpose = Purpose {
    extended_usages: &[id::ID_KP_CLIENT_AUTH],
    key_usages: DIGITAL_SIGNATURE | KEY_AGREEMENT,
    netscape_type: 0x80,
};

pub(crate) const SERVER: Purpose = Purpose {
    extended_usages: &[
        id::ID_KP_SERVER_AUTH,
        // Netscape's and Microsoft's Server Gated Cryptography.
        ObjectIdentifier::new_unwrap("2.16.840.1.113730.4.1"),
        ObjectIdentifier::new_unwrap("1.3.6.1.4.1.311.10.3.3"),
    ],
    key_usages: DIGITAL_SIGNATURE | KEY_AGREEMENT | KEY_ENCIPHERMENT,
    netscape_type: 0x40,
};

/// A peer's certificates, and what they are checked against.
pub(crate) struct PeerChain<'a> {
    /// The encoded leaf.
    pub(crate) der: &'a [u8],
    pub(crate) intermediates: &'a [CertificateDer<'a>],
    pub(crate) purpose: Purpose,
}

impl PeerChain<'_> {
    /// Finds a path to `ca` that breaks no restriction, and whose intermediate CAs pass `verify`.
    pub(crate) fn check_path_to(
        &self,
        ca: &Candidate<'_>,
        verify: impl Fn(&[CertificateDer<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let leaf = CertificateSummary::parse(self.der).ok_or(CertificateError::BadEncoding)?;
        let peer_cas: Vec<_> = self
            .intermediates
            .iter()
            .take(INTERMEDIATES_MAX)
            .filter(|der| **der != ca.authority.der)
            .filter_map(|der| {
                Some(Intermediate {
                    der,
                    summary: CertificateSummary::parse(der)?,
                })
            })
            .collect();

        let paths = find_paths(&leaf, &peer_cas, &ca.authority.summary);
        // One path that passes all checks is enough.
        select_candidate(paths, |path| {
            let encoded: Vec<_> = path
                .iter()
                .map(|intermediate| intermediate.der.into())
                .collect();
            verify(&encoded)?;
            self.check_leaf(&leaf)?;
            let mut subordinates = vec![&leaf];
            for intermediate in path {
                self.check_ca(&intermediate.summary, &subordinates)?;
                subordinates.push(&intermediate.summary);
            }
            self.check_trusted(&ca.chain, subordinates)
        })?;
        Ok(())
    }

    /// Checks the restrictions of `chain`, which is a trusted CA followed by its trusted issuers.
    fn check_trusted<'c>(
        &self,
        chain: &[&'c Authority],
        mut subordinates: Vec<&'c CertificateSummary>,
    ) -> Result<(), Error> {
        for ca in chain {
            self.check_ca(&ca.summary, &subordinates)?;
            require(
                ca.can_issue(),
                "a CA in its chain lacks CA:TRUE: issue that CA again",
            )?;
            subordinates.push(&ca.summary);
        }
        Ok(())
    }

    fn check_leaf(&self, leaf: &CertificateSummary) -> Result<(), Error> {
        require(
            allows_any(leaf, id::ID_CE_KEY_USAGE, self.purpose.key_usages),
            "its keyUsage does not allow TLS: issue it again with digitalSignature",
        )?;
        require(
            allows_any(leaf, NETSCAPE_TYPE, self.purpose.netscape_type),
            "its nsCertType is for another purpose: issue it again without that extension",
        )
    }

    /// Checks the restrictions of one CA. `subordinates` is the path below that CA, beginning with
    /// the leaf.
    fn check_ca(
        &self,
        ca: &CertificateSummary,
        subordinates: &[&CertificateSummary],
    ) -> Result<(), Error> {
        require(
            allows_any(ca, id::ID_CE_KEY_USAGE, KEY_CERT_SIGN),
            "a CA in its chain lacks the key usage keyCertSign: issue that CA again",
        )?;

        let allows_purpose = match ca.extension(id::ID_CE_EXT_KEY_USAGE) {
            Some(der) => parse_sequence(der)
                .unwrap_or_default()
                .iter()
                .any(|usage| contains(self.purpose.extended_usages, usage.content)),
            None => true,
        };
        require(
            allows_purpose,
            "the extendedKeyUsage of a CA in its chain is for another purpose: issue that CA \
             again with clientAuth for clients, or serverAuth for servers",
        )?;
        require(
            ca.extensions.iter().all(|extension| {
                !extension.is_critical || contains(&KNOWN_EXTENSIONS, &extension.id)
            }),
            "a CA in its chain has an unknown critical extension: issue that CA again without it",
        )?;
        check_constraints(ca, subordinates)
    }
}

/// Returns the subjects of the CAs that can admit no client, because of their own restrictions or
/// the restrictions of their issuers.
pub(crate) fn cas_unusable_for_clients(authorities: &Authorities) -> Vec<String> {
    // There is no real peer here. An empty certificate stands for any client, so that only the CAs'
    // own restrictions can fail.
    let peer = PeerChain {
        der: &[],
        intermediates: &[],
        purpose: CLIENT,
    };
    let placeholder_client = CertificateSummary::default();
    let (usable, unusable): (Vec<_>, Vec<_>) = authorities
        .iter()
        .filter(|ca| ca.can_issue())
        .partition(|ca| {
            authorities
                .chains_from(ca)
                .iter()
                .any(|chain| peer.check_trusted(chain, vec![&placeholder_client]).is_ok())
        });

    // A CA is not reported if a usable one with the same subject replaces it.
    unusable
        .iter()
        .filter(|ca| {
            usable
                .iter()
                .all(|renewed| renewed.summary.subject != ca.summary.subject)
        })
        .map(|ca| ca.summary.subject_text())
        .collect()
}

struct Intermediate<'a> {
    der: &'a [u8],
    summary: CertificateSummary,
}

/// The sequences of intermediate CAs whose names lead from `leaf` to `ca`, shortest first.
fn find_paths<'a>(
    leaf: &CertificateSummary,
    peer_cas: &'a [Intermediate<'a>],
    ca: &CertificateSummary,
) -> Vec<Vec<&'a Intermediate<'a>>> {
    // This is a breadth-first search, with `partial` as its queue.
    let mut partial: Vec<Vec<&Intermediate<'_>>> = vec![Vec::new()];
    let mut complete = Vec::new();
    for index in 0..PARTIAL_PATHS_MAX {
        let Some(path) = partial.get(index).cloned() else {
            break;
        };
        let issuer = &path
            .last()
            .map_or(leaf, |intermediate| &intermediate.summary)
            .issuer;
        for next in peer_cas
            .iter()
            .filter(|intermediate| intermediate.summary.subject == *issuer)
        {
            let is_in_path = path.iter().any(|intermediate| intermediate.der == next.der);
            if !is_in_path && partial.len() < PARTIAL_PATHS_MAX {
                partial.push([path.as_slice(), &[next]].concat());
            }
        }
        if *issuer == ca.subject && complete.len() < PATHS_MAX {
            complete.push(path);
        }
    }
    complete
}

/// Checks a CA's path length and name constraints. Self-issued intermediate CAs are exempt from
/// both (RFC 5280 §6.1).
fn check_constraints(
    ca: &CertificateSummary,
    subordinates: &[&CertificateSummary],
) -> Result<(), Error> {
    let (leaf, intermediates) = subordinates
        .split_first()
        .ok_or(CertificateError::BadEncoding)?;
    let mut intermediates = intermediates
        .iter()
        .filter(|intermediate| !intermediate.is_self_issued());
    let length_max = ca
        .extension(id::ID_CE_BASIC_CONSTRAINTS)
        .and_then(|der| BasicConstraints::from_der(der).ok()?.path_len_constraint);
    require(
        length_max.is_none_or(|max| intermediates.clone().count() <= usize::from(max)),
        "its chain is longer than the pathlen of a CA allows: issue that CA again with a higher one",
    )?;

    let Some(constraints) = ca.extension(id::ID_CE_NAME_CONSTRAINTS) else {
        return Ok(());
    };
    // The placeholder client of `cas_unusable_for_clients` has no names to check. A real
    // certificate's subject is never empty here, because it includes its DER header.
    let is_placeholder = leaf.subject.is_empty();
    let allows_leaf = is_placeholder || permits_names(constraints, leaf, Role::Leaf);
    let allows_path = allows_leaf
        && intermediates
            .all(|intermediate| permits_names(constraints, intermediate, Role::Intermediate));
    require(
        allows_path,
        "the nameConstraints of a CA forbid a name in its chain: issue it with permitted names",
    )
}

/// Whether an extension that is a bit string is absent, or has one of `bits` in its first byte.
fn allows_any(certificate: &CertificateSummary, extension: ObjectIdentifier, bits: u8) -> bool {
    certificate.extension(extension).is_none_or(|der| {
        // The content of a bit string begins with its number of unused bits.
        let first = parse_elements(der).and_then(|values| values.first()?.content.get(1).copied());
        first.is_some_and(|first| first & bits != 0)
    })
}

fn contains(oids: &[ObjectIdentifier], id: &[u8]) -> bool {
    oids.iter().any(|oid| oid.as_bytes() == id)
}

fn require(is_met: bool, reason: &'static str) -> Result<(), Error> {
    if is_met {
        Ok(())
    } else {
        Err(custom_error(reason).into())
    }
}
