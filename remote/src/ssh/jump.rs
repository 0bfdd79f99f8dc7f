//! Shares a single connection per jump host among all targets. With a connection per target, sshd
//! would reject most connections of a large cluster (`MaxStartups`).

use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use system::{Error, Result};
use tokio::sync::OnceCell;

use super::SshOptions;
use super::known_name::KnownName;
use super::route::RouteHop;
use super::session::{OpenJump, open_session};

/// A cache of connections to jump hosts, shared by all clones. A connection stays open until the
/// last clone and the last connection through the jump host are dropped.
#[derive(Clone, Default)]
pub struct JumpCache(Arc<Mutex<HashMap<RouteKey, Arc<OnceCell<JumpResult>>>>>);

/// The cache key of a jump host: the key of each hop up to and including the jump host.
type RouteKey = Vec<HopKey>;

/// The settings that identify the connection to one hop. The same address can refer to different
/// hosts if the `ProxyCommand` or the `HostKeyAlias` differs.
#[derive(PartialEq, Eq, Hash)]
struct HopKey {
    user: String,
    host: String,
    port: u16,
    key_files: Vec<PathBuf>,
    proxy_command: Option<String>,
    known_as: KnownName,
}

/// The result of connecting to a jump host. All waiting callers share a failure, and a later caller
/// retries.
type JumpResult = std::result::Result<Arc<OpenJump>, Arc<Error>>;

/// Connects to each of `hops` through the preceding hop, and returns the last connection. Returns
/// `None` if `hops` is empty.
pub(super) async fn connect_through(
    hops: &[RouteHop],
    options: &SshOptions,
) -> Result<Option<Arc<OpenJump>>> {
    let mut last = None;
    for (n, hop) in hops.iter().enumerate() {
        let previous: Option<Arc<OpenJump>> = last;
        let cell = options.jumps.connection_cell(&hops[..=n]);
        let opened = cell.get_or_init(async || {
            match open_session(hop, previous.as_deref(), options).await {
                Ok(session) => Ok(Arc::new(OpenJump {
                    session,
                    previous: previous.clone(),
                })),
                Err(e) => Err(Arc::new(e)),
            }
        });
        match opened.await {
            Ok(jump) => last = Some(jump.clone()),
            Err(e) => return Err(copy_error(e)),
        }
    }
    Ok(last)
}

impl JumpCache {
    /// Returns the cache entry for the connection to the last of `hops`. Replaces the entry if the
    /// connection failed or was closed.
    fn connection_cell(&self, hops: &[RouteHop]) -> Arc<OnceCell<JumpResult>> {
        let key: RouteKey = hops
            .iter()
            .map(|hop| HopKey {
                user: hop.user.clone(),
                host: hop.host.clone(),
                port: hop.port,
                key_files: hop.identities.files.clone(),
                proxy_command: hop.proxy_command.clone(),
                known_as: hop.known_as.clone(),
            })
            .collect();

        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cell = entries.entry(key).or_default();
        if cell.get().is_some_and(|opened| {
            opened
                .as_ref()
                .map_or(true, |jump| jump.session.handle.is_closed())
        }) {
            *cell = Arc::default();
        }
        cell.clone()
    }
}

fn copy_error(e: &Error) -> Error {
    let mut copy = Error::failed(e.chain());
    copy.kind = e.kind;
    copy.hint.clone_from(&e.hint);
    copy
}

impl fmt::Debug for JumpCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Jumps")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ssh::route::LoginIdentities;

    fn hop() -> RouteHop {
        RouteHop {
            name: "bastion".into(),
            host: "10.0.0.1".into(),
            port: 22,
            user: "root".into(),
            proxy_command: None,
            identities: LoginIdentities {
                files: Vec::new(),
                named: false,
                only: false,
                agent: None,
            },
            known_as: KnownName::of_host("10.0.0.1", 22),
            known_hosts: Vec::new(),
            revoked_keys: None,
            new_keys: None,
            hash_names: false,
            pinned: None,
        }
    }

    #[test]
    fn different_jump_hosts_with_the_same_address_do_not_share_a_connection() {
        let cache = JumpCache::default();
        let first = cache.connection_cell(&[hop()]);
        let is_shared = |other: RouteHop| Arc::ptr_eq(&first, &cache.connection_cell(&[other]));
        assert!(is_shared(hop()));
        assert!(!is_shared(RouteHop {
            proxy_command: Some("connect site-b".into()),
            ..hop()
        }));
        assert!(!is_shared(RouteHop {
            known_as: KnownName::Alias("site-b".into()),
            ..hop()
        }));
    }
}
