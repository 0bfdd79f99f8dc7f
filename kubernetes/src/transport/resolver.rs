//! Resolves the DNS name of an API server without the C library, whose `getaddrinfo` does not work
//! in a statically linked binary.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::ResolverConfig;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use system::{Context as _, Error, Result};
use tokio::sync::OnceCell;

const HOSTS: &str = "/etc/hosts";

/// A name resolver that searches `/etc/hosts` first, and queries DNS only if the file does not list
/// the name. Clones share one DNS cache.
///
/// hickory also reads `/etc/hosts`, but still queries DNS for the IP family that the file lacks.
/// Without a reachable name server, that query outlasts the timeouts of the API clients.
#[derive(Clone, Default)]
pub(crate) struct NameResolver(Arc<OnceCell<TokioResolver>>);

impl NameResolver {
    /// Returns all addresses of `name`. The port is 0, which an HTTP connector replaces.
    pub(crate) async fn lookup(&self, name: &str) -> Result<std::vec::IntoIter<SocketAddr>> {
        #[expect(
            clippy::disallowed_methods,
            reason = "the resolver is part of the real network"
        )]
        let hosts = std::fs::read_to_string(HOSTS).unwrap_or_default();
        let mut addresses = addresses_in_hosts(&hosts, name);

        if addresses.is_empty() {
            let dns = self.0.get_or_try_init(|| async { system_resolver() });
            let found = dns.await?.lookup_ip(name).await;
            // API errors show only their innermost cause, so the name must be in the same message.
            let found = found.map_err(|e| Error::failed(format!("cannot resolve {name}: {e}")))?;
            addresses.extend(found.iter());
        }

        let sockets: Vec<SocketAddr> = addresses.iter().map(|ip| SocketAddr::new(*ip, 0)).collect();
        Ok(sockets.into_iter())
    }
}

impl Resolve for NameResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let resolver = self.clone();
        Box::pin(async move {
            let addresses: Addrs = Box::new(resolver.lookup(name.as_str()).await?);
            Ok(addresses)
        })
    }
}

fn system_resolver() -> Result<TokioResolver> {
    // hickory resolves `localhost` even without a name server.
    let builder = TokioResolver::builder_tokio().unwrap_or_else(|_| {
        TokioResolver::builder_with_config(
            ResolverConfig::default(),
            TokioRuntimeProvider::default(),
        )
    });
    builder
        .build()
        .context("cannot initialize the DNS resolver")
}

/// Returns the addresses of `name` in the text of a hosts file (hosts(5)), in the order of the file.
fn addresses_in_hosts(hosts: &str, name: &str) -> Vec<IpAddr> {
    let address_in = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address: IpAddr = words.next()?.parse().ok()?;
        words
            .any(|word| word.eq_ignore_ascii_case(name))
            .then_some(address)
    };
    hosts.lines().filter_map(address_in).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hosts_file_can_list_several_addresses_for_a_name() {
        let hosts =
            "10.0.0.5 lb.example.org LB\n# 10.0.0.6 lb\n10.0.0.7 other # lb\n\nfd00::5\tlb\n";
        let expected: [IpAddr; 2] = ["10.0.0.5", "fd00::5"].map(|text| text.parse().unwrap());
        assert_eq!(addresses_in_hosts(hosts, "lb"), expected);
        assert!(addresses_in_hosts(hosts, "example.org").is_empty());
    }
}
