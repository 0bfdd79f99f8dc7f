//! Leader election among the servers. The election uses a Lease in `kube-system` and the same
//! timings as k3s.

use crate::{error, info};
use anyhow::Result;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time for which the leader election Lease is valid after the last renewal.
const LEASE_DURATION: Duration = Duration::from_secs(45);
/// The time without a successful renewal after which the leader considers the Lease lost.
const RENEW_DEADLINE: Duration = Duration::from_secs(30);
/// The interval between attempts to acquire or renew the lease.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

pub struct Election {
    api: Api<Lease>,
    name: &'static str,
    identity: String,
}

impl Election {
    /// Creates a candidate for the Lease `name`. `identity` identifies this server as the holder.
    pub fn new(client: &Client, name: &'static str, identity: &str) -> Self {
        Self {
            api: Api::namespaced(client.clone(), "kube-system"),
            name,
            identity: identity.to_owned(),
        }
    }

    /// Waits until this server has acquired the lease.
    pub async fn acquire(&self) {
        let mut seen: Option<(Lease, Instant)> = None;
        loop {
            match self.attempt(&mut seen).await {
                Ok(true) => return info!("successfully acquired lease kube-system/{}", self.name),
                Ok(false) => {}
                Err(e) => error!(
                    "error retrieving resource lock kube-system/{}: {e:#}",
                    self.name
                ),
            }
            sleep(RETRY_PERIOD).await;
        }
    }

    /// Renews the lease periodically, and returns when the lease is lost.
    pub async fn renew_until_lost(&self) {
        let mut renewed = Instant::now();
        while renewed.elapsed() < RENEW_DEADLINE {
            sleep(RETRY_PERIOD).await;
            match self.attempt(&mut None).await {
                Ok(true) => renewed = Instant::now(),
                Ok(false) => return,
                Err(e) => error!(
                    "error retrieving resource lock kube-system/{}: {e:#}",
                    self.name
                ),
            }
        }
    }

    /// Tries to acquire or renew the lease. Returns `false` if another server holds the lease and
    /// the Lease object has changed within the lease duration.
    async fn attempt(&self, seen: &mut Option<(Lease, Instant)>) -> Result<bool> {
        let Some(mut lease) = self.api.get_opt(self.name).await? else {
            let metadata = ObjectMeta {
                name: Some(self.name.to_owned()),
                ..ObjectMeta::default()
            };
            self.api
                .create(
                    &PostParams::default(),
                    &Lease {
                        metadata,
                        spec: Some(self.spec()),
                    },
                )
                .await?;
            return Ok(true);
        };
        let holder = lease
            .spec
            .as_ref()
            .and_then(|spec| spec.holder_identity.as_deref())
            .unwrap_or_default();
        if !holder.is_empty() && holder != self.identity {
            let since = match seen {
                Some((before, since)) if *before == lease => *since,
                _ => Instant::now(),
            };
            *seen = Some((lease.clone(), since));
            if since.elapsed() < LEASE_DURATION {
                return Ok(false);
            }
        }
        lease.spec = Some(self.spec());
        self.api
            .replace(self.name, &PostParams::default(), &lease)
            .await?;
        Ok(true)
    }

    fn spec(&self) -> LeaseSpec {
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(LEASE_DURATION.as_secs()).ok(),
            renew_time: Some(MicroTime(jiff::Timestamp::now())),
            ..LeaseSpec::default()
        }
    }
}
