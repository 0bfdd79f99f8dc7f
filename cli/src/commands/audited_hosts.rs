//! Connects the audit in `updates-client`, which has no SSH, to the hosts in `cluster`.

use async_trait::async_trait;
use cluster::hosts::set::HostSet;
use cluster::updates::audit;
use config::HostSpec;
use kubernetes::route::ApiRoute;
use system::Result;
use updates_agent::{HostReleases, PackageCheck, StoredHistory};
use updates_api::CveId;
use updates_client::audit::AuditHosts;

pub struct AuditedHosts(pub Box<dyn HostSet>);

#[async_trait(?Send)]
impl AuditHosts for AuditedHosts {
    fn is_local(&self) -> bool {
        self.0.is_local()
    }

    async fn find_route(&self) -> Result<Option<ApiRoute>> {
        audit::find_route(&*self.0).await
    }

    async fn read_local_history(&self) -> Result<(String, StoredHistory)> {
        audit::read_local_history(&*self.0).await
    }

    async fn read_histories(&self) -> Vec<(&HostSpec, Result<(String, StoredHistory)>)> {
        audit::read_histories(&*self.0).await
    }

    async fn check_packages(
        &self,
        node: &str,
        host: Option<&HostSpec>,
        cves: &[CveId],
    ) -> Result<PackageCheck> {
        audit::check_packages(&*self.0, node, host, cves).await
    }

    async fn read_releases(&self, host: Option<&HostSpec>) -> Result<HostReleases> {
        audit::read_releases(&*self.0, host).await
    }
}
