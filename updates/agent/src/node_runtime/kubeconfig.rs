//! Reads the current context of a kubeconfig on the host.

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kube::config::{Context, Kubeconfig};
use system::{Context as _, Error, Machine, Result};

/// Returns the URL of the API server, or `None` if the file is unreadable or names no server.
pub(super) fn server(host: &Machine, path: &Path) -> Option<String> {
    let (config, context) = read(host, path).ok()?;
    let mut clusters = config.clusters.into_iter();
    let cluster = clusters.find(|cluster| cluster.name == context.cluster)?;
    cluster.cluster?.server
}

/// Returns the client certificate in PEM format, or `None` if the user has another credential.
///
/// # Errors
/// Fails if the kubeconfig or the certificate is unreadable.
pub(super) fn client_certificate(host: &Machine, path: &Path) -> Result<Option<Vec<u8>>> {
    let (config, context) = read(host, path)?;
    let mut users = config.auth_infos.into_iter();
    let user = users.find(|user| Some(&user.name) == context.user.as_ref());
    let Some(user) = user.and_then(|user| user.auth_info) else {
        return Ok(None);
    };

    let failure = format!("cannot read the client certificate of {}", path.display());
    match (user.client_certificate_data, user.client_certificate) {
        (Some(data), _) => {
            let data: String = data.split_whitespace().collect();
            BASE64_STANDARD.decode(data).map(Some).context(failure)
        }
        // A relative path starts at the directory of the kubeconfig.
        (None, Some(file)) => {
            let file = path.parent().unwrap_or(path).join(file);
            host.fs.read(file).map(Some).context(failure)
        }
        (None, None) => Ok(None),
    }
}

fn read(host: &Machine, path: &Path) -> Result<(Kubeconfig, Context)> {
    let name = path.display();
    let text = (host.fs.read_to_string(path)).context(format!("cannot read {name}"))?;
    // The error of the parser quotes the file, which can contain a key.
    let Ok(config) = Kubeconfig::from_yaml(&text) else {
        return Err(Error::failed(format!("{name} is not a valid kubeconfig")));
    };

    let current = config.current_context.as_ref();
    let named = (config.contexts.iter()).find(|context| Some(&context.name) == current);
    let context = named.and_then(|named| named.context.clone());
    Ok((config, context.unwrap_or_default()))
}
