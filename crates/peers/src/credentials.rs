//! A member's identity: the cluster's certificate authority (CA) and the node's own certificate.
//!
//! A node's certificate has one name, which contains the node ID and the cluster ID.

use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};

use crate::files::{self, ClusterFiles};
use crate::proof::{Digest, hex, random, sha256};
use crate::socket;
use crate::token::Token;

const NAME_BYTES_MAX: usize = 255;
/// Node IDs have this many bits, so that they are exact as floating-point numbers in JSON.
const NODE_ID_BITS: u32 = 53;

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The node ID: a random number that is not zero, and below 2^53.
    pub id: u64,
    /// The name that operators see.
    pub name: String,
    /// `HOST:PORT`, resolved for every connection.
    pub address: String,
}

impl Peer {
    pub(crate) fn new(seed: &Digest, name: &str, address: &str) -> Result<Self, String> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
            return Err(format!(
                "a node name must have 1 to {NAME_BYTES_MAX} bytes and no control characters"
            ));
        }
        socket::split_address(address)?;
        // The public ID is a hash of the private seed. Somebody who has only a used token therefore
        // cannot repeat the join under the ID of the node that used it.
        let hash = sha256(seed).first_chunk().copied().unwrap_or_default();
        let leading_bits = u64::from_be_bytes(hash) >> (u64::BITS - NODE_ID_BITS);
        Ok(Self {
            id: leading_bits.max(1),
            name: name.to_owned(),
            address: address.to_owned(),
        })
    }
}

/// What a node needs to be a member. It includes the CA's key, so every member can admit others.
#[derive(Clone, Serialize, Deserialize)]
pub struct Credentials {
    pub(crate) authority: Authority,
    pub(crate) peer: Peer,
    certificate: String,
    key: String,
}

/// The cluster's CA, in PEM.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Authority {
    cluster_id: String,
    certificate: String,
    key: String,
}

impl Credentials {
    /// Reads the credentials from `DATA_DIR/cluster`. Returns `None` if the node is not a member.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, String> {
        ClusterFiles::in_data_dir(data_dir).read(files::CREDENTIALS)
    }

    /// Creates a cluster ID, a CA and the first member. Nothing is stored.
    pub fn found(name: &str, address: &str) -> Result<Self, String> {
        Authority::new()?.issue(Peer::new(&random(), name, address)?)
    }

    /// Returns credentials for this node as the first member of a new cluster, for forced recovery.
    /// Nothing is stored.
    pub fn refound(&self) -> Result<Self, String> {
        Authority::new()?.issue(self.peer())
    }

    /// Validates and replaces the node's address. Nothing is stored.
    pub fn with_address(mut self, address: &str) -> Result<Self, String> {
        socket::split_address(address)?;
        address.clone_into(&mut self.peer.address);
        Ok(self)
    }

    /// Replaces the node's name. Nothing is stored.
    #[must_use]
    pub fn with_name(mut self, name: &str) -> Self {
        name.clone_into(&mut self.peer.name);
        self
    }

    /// Writes the credentials to `DATA_DIR/cluster` atomically.
    pub fn store(&self, data_dir: &Path) -> Result<(), String> {
        ClusterFiles::in_data_dir(data_dir).write(files::CREDENTIALS, self)
    }

    /// The cluster's random ID, in hexadecimal.
    pub fn cluster_id(&self) -> &str {
        &self.authority.cluster_id
    }

    /// This node.
    pub fn peer(&self) -> Peer {
        self.peer.clone()
    }

    /// A new random token with which a node can join through this member.
    pub fn token(&self) -> Token {
        let authority = self.authority_certificate();
        Token {
            address: self.peer.address.clone(),
            fingerprint: sha256(authority.as_deref().unwrap_or_default()),
            secret: random(),
        }
    }

    /// Whether a member of this cluster created the token.
    pub fn is_issuer_of(&self, token: &Token) -> bool {
        // Every token of this cluster carries the same fingerprint of its CA.
        self.token().fingerprint == token.fingerprint
    }

    pub(crate) fn authority_certificate(&self) -> Result<CertificateDer<'static>, String> {
        CertificateDer::from_pem_slice(self.authority.certificate.as_bytes())
            .map_err(corruption_error)
    }

    /// Returns the node's certificate chain. It includes the CA's certificate, because a joining
    /// node knows only the fingerprint.
    pub(crate) fn chain(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let certificate = CertificateDer::from_pem_slice(self.certificate.as_bytes())
            .map_err(corruption_error)?;
        Ok(vec![certificate, self.authority_certificate()?])
    }

    pub(crate) fn key(&self) -> Result<PrivateKeyDer<'static>, String> {
        PrivateKeyDer::from_pem_slice(self.key.as_bytes()).map_err(corruption_error)
    }
}

impl Authority {
    fn new() -> Result<Self, String> {
        let cluster_id = hex(&random::<16>());
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(issuance_error)?;
        let certificate = authority_parameters(&cluster_id).self_signed(&key);
        Ok(Self {
            cluster_id,
            certificate: certificate.map_err(issuance_error)?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// Creates a key and a certificate for the node.
    pub(crate) fn issue(self, peer: Peer) -> Result<Credentials, String> {
        let authority_key = KeyPair::from_pem(&self.key).map_err(issuance_error)?;
        let issuer = Issuer::new(authority_parameters(&self.cluster_id), authority_key);
        let name = certificate_name(&self.cluster_id, peer.id);
        let mut parameters = CertificateParams::new([name]).map_err(issuance_error)?;
        let subject = format!("Menzil node {}", peer.id);
        parameters
            .distinguished_name
            .push(DnType::CommonName, subject);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(issuance_error)?;
        let certificate = parameters
            .signed_by(&key, &issuer)
            .map_err(issuance_error)?;
        Ok(Credentials {
            authority: self,
            peer,
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }
}

pub(crate) fn certificate_name(cluster_id: &str, node_id: u64) -> String {
    format!("n{node_id}.c{cluster_id}.menzil.invalid")
}

fn authority_parameters(cluster_id: &str) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    let subject = format!("Menzil cluster {cluster_id}");
    parameters
        .distinguished_name
        .push(DnType::CommonName, subject);
    // A path length of 0 allows no intermediate CAs.
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters
}

fn issuance_error(error: impl std::fmt::Display) -> String {
    format!("cannot create a cluster certificate: {error}")
}

pub(crate) fn corruption_error(error: impl std::fmt::Display) -> String {
    format!(
        "cluster/{} in the data directory is damaged: {error}; join the cluster again with an \
         empty data directory",
        files::CREDENTIALS
    )
}
