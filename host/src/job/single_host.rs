//! The job of `smartup init` and `smartup join`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use config::{
    ApiAddress, AuthPass, EtcdTiming, HostOptions, HostPayload, JoinToken, K3sSource, K3sVersion,
    NodeName, PreflightCheck, ReleaseReference, Role, SetupMode,
};
use k3s::{ImageSources, K3sHost};
use remote::protocol::{VrrpWire, WireSecret};
use serde::{Deserialize, Serialize};
use system::{Result, RunSummary};

use super::setup::{change_host, check_host, survey};
use super::{Job, JobContext};
use crate::lock::lock_host;
use crate::setup::{self, HostSetup, SetupRequest, VrrpChoice};
use crate::snapshot::parse_token;

/// A job that runs the phases of a setup without an orchestrator, because the request already
/// contains the placement and the token.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetUpHost {
    options: HostOptions,
    /// The path of a [`K3sSource::File`] on the host. `options` cannot carry that source.
    k3s_binary: Option<PathBuf>,
    first: bool,
    token: Option<WireSecret>,
    agent_token: Option<WireSecret>,
    vrrp: Vrrp,
    etcd: Option<EtcdTiming>,
    cluster_k3s: Option<K3sVersion>,
    ignore: Vec<PreflightCheck>,
    timeout: Duration,
    dry_run: bool,
}

/// The serializable form of [`VrrpChoice`].
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Vrrp {
    Cluster(VrrpWire),
    Own(Option<WireSecret>, Vec<IpAddr>),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetupResult {
    pub node: NodeName,
    pub node_ip: IpAddr,
    pub role: Role,
    /// True if this server created the cluster.
    pub first: bool,
    pub api: ApiAddress,
    /// The URL at which nodes join.
    pub url: String,
    pub steps: RunSummary,
}

impl SetUpHost {
    /// Creates the job, without the parts of `request` that only cluster.yaml can set, such as images.
    /// A failure of the preflight checks in `ignore` does not stop the setup.
    pub fn new(
        request: SetupRequest,
        ignore: &[PreflightCheck],
        timeout: Duration,
        dry_run: bool,
    ) -> Self {
        let secret = |token: JoinToken| WireSecret(token.expose().to_owned());

        let mut options = request.options;
        let mut k3s_binary = None;
        match std::mem::take(&mut options.k3s) {
            K3sSource::File(path) => k3s_binary = Some(path),
            source => options.k3s = source,
        }

        Self {
            options,
            k3s_binary,
            first: request.first,
            token: request.token.map(secret),
            agent_token: request.agent_token.map(secret),
            vrrp: match request.vrrp {
                VrrpChoice::Cluster(settings) => Vrrp::Cluster(VrrpWire::from_settings(&settings)),
                VrrpChoice::Own { auth, unicast } => Vrrp::Own(
                    auth.map(|pass| WireSecret(pass.expose().to_owned())),
                    unicast,
                ),
            },
            etcd: request.etcd,
            cluster_k3s: request.cluster_k3s,
            ignore: ignore.to_vec(),
            timeout,
            dry_run,
        }
    }

    fn into_request(self) -> Result<SetupRequest> {
        Ok(SetupRequest {
            options: HostOptions {
                mode: SetupMode::Merge,
                k3s: self.k3s_binary.map_or(self.options.k3s, K3sSource::File),
                ..self.options
            },
            first: self.first,
            token: parse_token(self.token)?,
            agent_token: parse_token(self.agent_token)?,
            vrrp: match self.vrrp {
                Vrrp::Cluster(wire) => VrrpChoice::Cluster(wire.to_settings()?),
                Vrrp::Own(auth, unicast) => VrrpChoice::Own {
                    auth: auth.map(|pass| AuthPass::parse(&pass.0)).transpose()?,
                    unicast,
                },
            },
            etcd: self.etcd,
            cluster_k3s: self.cluster_k3s,
            snapshot_schedule: None,
            images: ImageSources::default(),
            payload: HostPayload::default(),
            adds_vip_san: false,
        })
    }
}

impl Job for SetUpHost {
    type Output = SetupResult;
    const INSTALLS_SMARTUP: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<SetupResult> {
        let mut host = context.open_host(self.timeout).await?;
        let _lock = lock_host(&host, self.dry_run)?;
        setup::check_datastore(&context.k3s, &host)?;

        let mut request = self.clone().into_request()?;
        if !setup::has_joined(&context.k3s, request.options.role)? {
            if request.first {
                request.etcd = Some(k3s::measure_etcd_timing(&host, &[]).await?);
            }
            if let Some(release) = default_release(request.first, request.cluster_k3s.clone())? {
                request.options.k3s =
                    or_release(&context.k3s, request.options.k3s, release).await?;
            }
        }

        let mut setup = HostSetup::resolve(&context.k3s, &host, request).await?;
        let parts = check_host(&host, &mut setup, &self.ignore, self.dry_run).await?;

        let steps = if self.dry_run {
            survey(&host, &parts).await?
        } else {
            change_host(
                &mut host,
                &mut setup,
                parts,
                &self.ignore,
                None,
                self.timeout,
                context,
            )
            .await?
        };

        Ok(SetupResult {
            node: setup.planned.node_name()?,
            node_ip: setup.membership.node_ip,
            role: setup.membership.role,
            first: setup.membership.first,
            url: setup.k3s.join_url(),
            api: setup.membership.api,
            steps,
        })
    }
}

/// Returns the release for a new node. Returns `None` if the node joins a cluster whose version is
/// unknown or is not a published release.
fn default_release(first: bool, cluster: Option<K3sVersion>) -> Result<Option<ReleaseReference>> {
    if first {
        return Ok(Some(ReleaseReference::DEFAULT.parse()?));
    }
    Ok(cluster.and_then(|version| ReleaseReference::new(version, None)))
}

/// Returns `source`, or `release` if the user selected no k3s and the host has no k3s binary.
async fn or_release(
    k3s: &K3sHost,
    source: K3sSource,
    release: ReleaseReference,
) -> Result<K3sSource> {
    if source != K3sSource::Host || k3s::source_binary(k3s, &source).await?.is_some() {
        return Ok(source);
    }
    Ok(K3sSource::Release {
        version: release,
        mirror: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joining_host_gets_only_the_version_of_its_cluster() {
        let cluster: K3sVersion = "v1.35.2+k3s1".parse().unwrap();
        let release = default_release(false, Some(cluster.clone())).unwrap();

        assert_eq!(release.unwrap().version(), &cluster);
        assert_eq!(default_release(false, None).unwrap(), None);
    }

    #[tokio::test]
    async fn only_a_host_without_k3s_gets_the_default_release() {
        let root = tempfile::tempdir().unwrap();
        let k3s = K3sHost::at(root.path());
        let release = default_release(true, None).unwrap().unwrap();
        let select = async |source| or_release(&k3s, source, release.clone()).await.unwrap();

        let file = K3sSource::File("k3s".into());
        assert_eq!(select(file.clone()).await, file);
        assert!(matches!(
            select(K3sSource::Host).await,
            K3sSource::Release { .. }
        ));

        std::fs::create_dir_all(root.path().join("usr/bin")).unwrap();
        std::fs::write(root.path().join("usr/bin/k3s"), "").unwrap();
        assert_eq!(select(K3sSource::Host).await, K3sSource::Host);
    }
}
