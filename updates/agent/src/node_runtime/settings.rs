//! The file in which an administrator supplies the facts that the discovery misses.
//!
//! The file is on the host, because a kubeconfig can name a command. Permission to edit the
//! `UpdateManager` must not allow running an arbitrary binary as root.

use std::path::PathBuf;

use serde::Deserialize;
use system::{Context as _, Error, Machine, Result};
use updates_api::names::NODE_SETTINGS_FILE;
use updates_api::{HostPath, ServiceName, WebUrl};

use super::value::{EtcdAccess, EtcdTls, LocalMember};

/// The maximum size of the file in bytes.
const MAX_SIZE: u64 = 64 << 10;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct NodeSettings {
    pub kubelet_unit: Option<ServiceName>,
    kubelet_kubeconfig: Option<HostPath>,
    pub etcd: Option<EtcdSettings>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct EtcdSettings {
    /// The client URL of the member on this host.
    url: WebUrl,
    ca_file: HostPath,
    cert_file: HostPath,
    key_file: HostPath,
}

impl NodeSettings {
    /// # Errors
    /// Fails if the file is unreadable, too large or invalid.
    pub(super) fn read(host: &Machine) -> Result<Self> {
        let invalid = |cause: &str| Error::invalid(format!("{NODE_SETTINGS_FILE} {cause}"));
        let metadata = host.fs.metadata(NODE_SETTINGS_FILE);
        if metadata.is_ok_and(|file| file.len() > MAX_SIZE) {
            return Err(invalid("is larger than 64 KiB"));
        }
        let bytes = system::if_found(host.fs.read(NODE_SETTINGS_FILE));
        let Some(bytes) = bytes.context(format!("cannot read {NODE_SETTINGS_FILE}"))? else {
            return Ok(Self::default());
        };

        let settings = serde_saphyr::from_slice::<Option<Self>>(&bytes).map_err(|e| {
            let cause = e.without_snippet();
            invalid(&format!(
                "is invalid: {cause}; correct the file on the host"
            ))
        })?;
        Ok(settings.unwrap_or_default())
    }

    pub(super) fn kubeconfig(&self) -> Option<PathBuf> {
        (self.kubelet_kubeconfig.as_ref()).map(|path| path.as_str().into())
    }
}

impl EtcdSettings {
    pub(super) fn access(&self) -> EtcdAccess {
        EtcdAccess {
            local: Some(LocalMember {
                url: self.url.to_string(),
                name: None,
            }),
            endpoints: Vec::new(),
            tls: Some(EtcdTls {
                ca_file: self.ca_file.as_str().into(),
                cert_file: self.cert_file.as_str().into(),
                key_file: self.key_file.as_str().into(),
            }),
        }
    }
}
