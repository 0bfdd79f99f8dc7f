//! The connections of a privileged pod that queries etcd as its host would.

use std::io;
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use async_trait::async_trait;
use reqwest::Response;
use tokio::runtime::{Builder, Handle, Runtime};
use tower::BoxError;

use crate::transport::connector::{
    ApiUsage, Connector, Destination, NetworkConnector, ProbeClient,
};
use crate::transport::etcd_endpoint::{
    EtcdChange, EtcdCredentials, EtcdEndpoint, EtcdError, EtcdStatus,
};
use crate::transport::etcd_member::Member;
use crate::transport::proto;

/// A [`NetworkConnector`] whose requests to etcd start in the network namespace of PID 1. etcd can
/// listen on the host's loopback address, and firewalls often keep pods away from its port.
#[derive(Debug, Default)]
pub struct HostNetworkConnector {
    /// The runtime of a thread in that namespace. The first request starts the thread.
    runtime: OnceLock<Result<Handle, String>>,
}

#[async_trait]
impl Connector for HostNetworkConnector {
    async fn kubernetes(
        &self,
        kubeconfig: &str,
        url: Option<&str>,
        usage: ApiUsage,
    ) -> Result<kube::Client, BoxError> {
        NetworkConnector.kubernetes(kubeconfig, url, usage).await
    }

    async fn api_probe(
        &self,
        kubeconfig: &str,
        timeout: Duration,
        idle_connections: usize,
    ) -> Result<Arc<dyn ProbeClient>, BoxError> {
        NetworkConnector
            .api_probe(kubeconfig, timeout, idle_connections)
            .await
    }

    fn etcd(
        &self,
        url: &str,
        credentials: &EtcdCredentials,
        timeout: Duration,
    ) -> Box<dyn EtcdEndpoint> {
        let runtime = self.runtime.get_or_init(|| {
            start_thread().map_err(|e| format!("cannot enter the host's network namespace: {e}"))
        });
        Box::new(HostEndpoint {
            url: url.to_owned(),
            inner: NetworkConnector.etcd(url, credentials, timeout).into(),
            runtime: runtime.clone(),
        })
    }

    async fn http(
        &self,
        destination: Destination,
        request: http::Request<Vec<u8>>,
    ) -> Result<Response, BoxError> {
        NetworkConnector.http(destination, request).await
    }
}

fn start_thread() -> io::Result<Handle> {
    let (sender, receiver) = mpsc::channel();
    std::thread::Builder::new().spawn(move || match runtime_in_host_network() {
        Ok(runtime) => {
            let _ = sender.send(Ok(runtime.handle().clone()));
            runtime.block_on(std::future::pending::<()>());
        }
        Err(e) => drop(sender.send(Err(e))),
    })?;
    receiver.recv().map_err(io::Error::other)?
}

#[cfg_attr(
    not(test),
    expect(
        clippy::disallowed_methods,
        reason = "a namespace is not a file of the host"
    )
)]
fn runtime_in_host_network() -> io::Result<Runtime> {
    system::platform::enter_network_namespace(&std::fs::File::open("/proc/1/ns/net")?)?;
    Builder::new_current_thread().enable_all().build()
}

struct HostEndpoint {
    url: String,
    inner: Arc<dyn EtcdEndpoint>,
    runtime: Result<Handle, String>,
}

impl HostEndpoint {
    async fn run<T, F>(&self, request: impl FnOnce(Arc<dyn EtcdEndpoint>) -> F) -> F::Output
    where
        T: Send + 'static,
        F: Future<Output = Result<T, EtcdError>> + Send + 'static,
    {
        let unreachable = |reason: String| EtcdError::Unreachable {
            url: self.url.clone(),
            reason,
        };
        let runtime = self.runtime.clone().map_err(unreachable)?;
        let task = runtime.spawn(request(Arc::clone(&self.inner)));
        task.await.map_err(|e| unreachable(e.to_string()))?
    }
}

#[async_trait]
impl EtcdEndpoint for HostEndpoint {
    async fn list_members(&self) -> Result<Vec<Member>, EtcdError> {
        self.run(|etcd| async move { etcd.list_members().await })
            .await
    }

    async fn status(&self) -> Result<EtcdStatus, EtcdError> {
        self.run(|etcd| async move { etcd.status().await }).await
    }

    async fn read_range(&self, range: proto::Range) -> Result<proto::Values, EtcdError> {
        self.run(|etcd| async move { etcd.read_range(range).await })
            .await
    }

    async fn change(&self, change: EtcdChange) -> Result<(), EtcdError> {
        self.run(|etcd| async move { etcd.change(change).await })
            .await
    }
}
