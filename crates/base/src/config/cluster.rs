//! The settings with which a node becomes a member of a cluster.

use std::fs::File;
use std::io::Read as _;

use super::Settings;
use super::constraints::SettingError;

const NAME_BYTES_MAX: usize = 255;
const SECRET_BYTES_MAX: u64 = 4096;

impl Settings {
    /// `cluster_secret`, or the content of `cluster_secret_file`, without surrounding white space.
    pub fn read_cluster_secret(&self) -> Result<Option<String>, String> {
        let path = &self.cluster_secret_file;
        if path.as_os_str().is_empty() {
            let secret = self.cluster_secret.trim();
            return Ok((!secret.is_empty()).then(|| secret.to_owned()));
        }

        let mut text = String::new();
        let read = File::open(path)
            .and_then(|file| file.take(SECRET_BYTES_MAX + 1).read_to_string(&mut text));
        let problem = match read {
            Ok(bytes) if bytes as u64 <= SECRET_BYTES_MAX => {
                return Ok(Some(text.trim().to_owned()));
            }
            Ok(_) => format!("it is larger than {SECRET_BYTES_MAX} bytes"),
            Err(error) => error.to_string(),
        };
        Err(format!(
            "cannot read cluster_secret_file {}: {problem}; it must contain only the secret, as \
             `openssl rand -hex 32` prints it",
            path.display()
        ))
    }

    /// Checks the node's name and zone, and that the secret has only one source.
    pub(super) fn check_cluster(&self) -> Result<(), SettingError> {
        let is_unprintable = |c: char| c.is_control() || c.is_whitespace();
        for (setting, value, example) in [
            ("node_name", &self.node_name, "menzil@node1"),
            ("cluster_zone", &self.cluster_zone, "eu-west-1a"),
        ] {
            if value.len() > NAME_BYTES_MAX || value.contains(is_unprintable) {
                let message = format!(
                    "{setting} must be at most {NAME_BYTES_MAX} bytes, without spaces or control \
                     characters, such as {example}"
                );
                return Err(SettingError::new(setting, message));
            }
        }
        if !self.cluster_secret.is_empty() && !self.cluster_secret_file.as_os_str().is_empty() {
            let message = "cluster_secret and cluster_secret_file are both set: remove one of them";
            return Err(SettingError::new("cluster_secret_file", message));
        }
        Ok(())
    }
}
