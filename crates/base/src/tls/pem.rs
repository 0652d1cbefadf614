//! Reads the PEM files (RFC 7468) that the TLS settings name. A setting names either one file or a
//! directory of files, and a file may be in UTF-8 or UTF-16.
//!
//! Invariant: an error names the setting and its file, and never shows key material.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use base64ct::{Base64Unpadded, Encoding as _};
use menzil_tls::Authorities;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use x509_cert::der::{Decode as _, Reader as _, SliceReader};
use x509_cert::{Certificate, TbsCertificate};

use crate::Secret;
use crate::text_file::Text;

const DIRECTORY_FILES_MAX: usize = 4096;

/// The content of a file when it was read.
#[derive(PartialEq)]
pub(crate) struct PemFile {
    /// The setting and the path, for error messages.
    pub(super) place: String,
    bytes: Secret,
}

/// The part of a file from a `BEGIN` line to its `END` line.
pub(super) struct Section {
    /// The number of the `BEGIN` line.
    pub(super) line: usize,
    pub(super) label: String,
    /// The cipher and IV of a key that is encrypted in OpenSSL's traditional format.
    pub(super) dek_info: Option<String>,
    pub(super) der: Secret,
}

impl PemFile {
    /// Wraps content that the caller has read. `place` is its setting and path.
    pub(super) fn new(place: String, bytes: Vec<u8>) -> Self {
        Self {
            place,
            bytes: Secret::new(bytes),
        }
    }

    /// Reads a file. Returns `None` if the path is empty.
    pub(crate) fn read(setting: &str, path: &Path) -> Result<Option<Self>, String> {
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let place = format!("{setting} {}", path.display());
        let bytes = std::fs::read(path)
            .map_err(|error| format!("{place}: cannot read the file: {error}"))?;
        Ok(Some(Self::new(place, bytes)))
    }

    /// Reads a file like [`Self::read`]. If the path is a directory, its certificate files are
    /// concatenated and treated as one file. `FILE:DIRECTORY` names both.
    pub(super) fn read_file_or_directory(
        setting: &str,
        path: &Path,
    ) -> Result<Option<Self>, String> {
        let (file, directory) = match path.to_str().and_then(|text| text.split_once(':')) {
            Some((file, directory)) if !path.exists() => (Some(file.into()), Path::new(directory)),
            Some(_) | None => (None, path),
        };
        if !directory.is_dir() {
            return Self::read(setting, path);
        }
        let place = format!("{setting} {}", path.display());
        let mut paths = certificate_files(directory)
            .map_err(|error| format!("{place}: cannot read the directory: {error}"))?;
        paths.extend::<Option<PathBuf>>(file);

        let mut text = String::new();
        for path in paths {
            if let Some(file) = Self::read(setting, &path)? {
                // Each file is validated separately, so that an error can name it.
                file.validate_certificates()?;
                text.push_str(Text::decode(file.bytes.reveal()).as_str_lossy());
                text.push('\n');
            }
        }
        Ok(Some(Self::new(place, text.into_bytes())))
    }

    /// Returns an error if a certificate in the file is damaged.
    fn validate_certificates(&self) -> Result<(), String> {
        for section in self.sections(|label| label == "CERTIFICATE")? {
            // rustls is tried first, because operating systems include old CA certificates that
            // rustls accepts and `parse_certificate` rejects.
            let der = CertificateDer::from(section.der.reveal());
            let is_accepted_by_rustls = RootCertStore::empty().add(der).is_ok();
            if !is_accepted_by_rustls {
                self.parse_certificate(&section)?;
            }
        }
        Ok(())
    }

    /// Reads the certificates in all files of a directory, which may be empty or missing. Returns
    /// `None` if the path is empty.
    ///
    /// A file without a readable certificate is skipped. An error would make the whole reload fail.
    /// The previous certificates would then remain trusted, including any that were deleted from
    /// the directory.
    pub(super) fn read_directory(
        setting: &str,
        directory: &Path,
    ) -> Result<Option<Vec<CertificateDer<'static>>>, String> {
        if directory.as_os_str().is_empty() {
            return Ok(None);
        }
        let paths = match sorted_entries(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            paths => paths.map_err(|error| {
                let directory = directory.display();
                format!("{setting} {directory}: cannot read the directory: {error}")
            })?,
        };

        let mut certificates = Vec::new();
        for path in paths.iter().filter(|path| path.is_file()) {
            if let Ok(Some(file)) = Self::read(setting, path)
                && let Ok(found) = file.certificates()
            {
                certificates.extend(found);
            }
        }
        Ok(Some(certificates))
    }

    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let sections = self
            .required_sections("CERTIFICATE", "certificate")?
            .into_iter();
        Ok(sections
            .map(|section| section.der.reveal().to_vec().into())
            .collect())
    }

    /// Returns the certificates that may complete a chain, including those in OpenSSL's form
    /// `TRUSTED CERTIFICATE`. That form appends trust settings, which are left out.
    pub(super) fn issuers(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let trusted = self.sections(|label| label == "TRUSTED CERTIFICATE")?;
        if trusted.is_empty() {
            return self.certificates();
        }
        let without_settings = |section: &Section| {
            let mut reader = SliceReader::new(section.der.reveal()).ok()?;
            Some(reader.tlv_bytes().ok()?.to_vec().into())
        };
        let mut issuers = self.certificates().unwrap_or_default();
        issuers.extend(trusted.iter().filter_map(without_settings));
        Ok(issuers)
    }

    pub(super) fn add_to_authorities(&self, authorities: &mut Authorities) -> Result<(), String> {
        for der in self.certificates()? {
            authorities.add(der).map_err(|error| self.error(error))?;
        }
        Ok(())
    }

    pub(super) fn parsed_certificates(
        &self,
    ) -> Result<Vec<(TbsCertificate, CertificateDer<'static>)>, String> {
        self.required_sections("CERTIFICATE", "certificate")?
            .into_iter()
            .map(|section| {
                Ok((
                    self.parse_certificate(&section)?,
                    section.der.reveal().to_vec().into(),
                ))
            })
            .collect()
    }

    fn parse_certificate(&self, section: &Section) -> Result<TbsCertificate, String> {
        let certificate = Certificate::from_der(section.der.reveal()).map_err(|error| {
            let what = format!("the certificate is damaged ({error}): copy it again");
            self.error_at(section.line, what)
        })?;
        Ok(certificate.tbs_certificate().clone())
    }

    /// Returns the sections with this label, or an error if there is none. `what` describes their
    /// content in that error.
    pub(super) fn required_sections(
        &self,
        label: &str,
        what: &str,
    ) -> Result<Vec<Section>, String> {
        let sections = self.sections(|found| found == label)?;
        if sections.is_empty() {
            return Err(self.error(format!(
                "found no {what} in PEM format; convert a DER or PKCS#12 file with openssl"
            )));
        }
        Ok(sections)
    }

    /// The sections with a wanted label. All other text is ignored.
    pub(super) fn sections(
        &self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<Section>, String> {
        let bytes = self.bytes.reveal();
        let contains = |marker: &[u8]| bytes.windows(marker.len()).any(|window| window == marker);
        // The second marker is `-BEGIN` in UTF-16.
        if contains(b"-BEGIN") && contains(b"-\0B\0E\0G\0I\0N") {
            return Err(self.error("the file mixes UTF-8 and UTF-16: save all of it as UTF-8"));
        }

        let text = Text::decode(bytes);
        let mut lines = (1_usize..)
            .zip(text.as_str_lossy().lines())
            .flat_map(|(number, line)| split_joined_markers(line).map(|part| (number, part)));

        let mut sections = Vec::new();
        while let Some((number, line)) = lines.next() {
            let label = line
                .strip_prefix("-----BEGIN ")
                .map(|label| label.trim_end_matches('-'));
            if let Some(label) = label.filter(|label| is_wanted(label)) {
                let body = lines.by_ref().map(|(_, line)| line);
                let Some(section) = parse_section(number, label, body) else {
                    return Err(self.error_at(
                        number,
                        "the PEM section is truncated or damaged: copy it again",
                    ));
                };
                sections.push(section);
            }
        }
        Ok(sections)
    }

    /// Formats an error message that names the setting and the file.
    pub(super) fn error(&self, what: impl Display) -> String {
        format!("{}: {what}", self.place)
    }

    pub(super) fn error_at(&self, line: usize, what: impl Display) -> String {
        format!("{}:{line}: {what}", self.place)
    }
}

/// Splits a line that has an `END` marker directly before a `BEGIN` marker. Such a line results
/// from concatenating files that lack a final newline. For any other line, the first part is empty.
fn split_joined_markers(line: &str) -> [&str; 2] {
    let begin_offset = match line.find("----------BEGIN ") {
        // The first five hyphens belong to the `END` marker.
        Some(offset) => offset + "-----".len(),
        None => 0,
    };
    let (end_marker, rest) = line.split_at(begin_offset);
    [end_marker.trim(), rest.trim()]
}

/// Reads `body` up to and including the `END` line. Returns `None` if it is truncated or damaged.
fn parse_section<'a>(
    line: usize,
    label: &str,
    body: impl Iterator<Item = &'a str>,
) -> Option<Section> {
    let mut base64 = String::new();
    let mut dek_info = None;
    for text in body {
        if text.starts_with("-----END ") {
            let der = Base64Unpadded::decode_vec(base64.trim_end_matches('=')).ok()?;
            return Some(Section {
                line,
                label: label.to_owned(),
                dek_info,
                der: Secret::new(der),
            });
        } else if let Some(value) = text.strip_prefix("DEK-Info:") {
            dek_info = Some(value.trim().to_owned());
        } else if !text.starts_with("Proc-Type:") {
            base64.extend(text.split_whitespace());
        }
    }
    None
}

/// Lists a directory. Returns an error if it has more than [`DIRECTORY_FILES_MAX`] entries.
fn sorted_entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory)?.take(DIRECTORY_FILES_MAX + 1);
    let mut paths: Vec<PathBuf> = entries
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<io::Result<_>>()?;
    if paths.len() > DIRECTORY_FILES_MAX {
        let what = format!("it has more than {DIRECTORY_FILES_MAX} files");
        return Err(io::Error::other(what));
    }
    paths.sort();
    Ok(paths)
}

/// Lists the certificate files of a directory. These are the links that `openssl rehash` made,
/// because OpenSSL trusts nothing else there. Without such links, they are the `.pem` and `.crt`
/// files.
fn certificate_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = sorted_entries(directory)?;
    if paths.iter().any(|path| is_hash_link(path)) {
        paths.retain(|path| is_hash_link(path));
    } else {
        paths.retain(|path| {
            path.extension()
                .is_some_and(|extension| extension == "pem" || extension == "crt")
        });
    }
    paths.retain(|path| path.is_file());
    Ok(paths)
}

/// Whether the file is named like a link of `openssl rehash`, such as `5ed36f99.0`.
fn is_hash_link(path: &Path) -> bool {
    let name = path
        .file_name()
        .and_then(|name| name.to_str()?.split_once('.'));
    name.is_some_and(|(hash, number)| {
        hash.len() == 8 && u32::from_str_radix(hash, 16).is_ok() && number.parse::<u8>().is_ok()
    })
}
