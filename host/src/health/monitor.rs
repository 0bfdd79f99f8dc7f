//! Checks the local API server once per second, over persistent connections.

use std::pin::pin;
use std::time::Duration;

use futures::future::maybe_done;
use k3s::{ApiProbe, K3sHost};
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::cluster_ca::check_cluster_ca;
use super::state::{Health, Observation};
use crate::error_log::ErrorLog;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for one request to the API server, as in keepalived's check script.
const API_TIMEOUT: Duration = Duration::from_millis(800);
/// The time for which the monitor waits for `/readyz` before also requesting the liveness. A healthy
/// API server responds sooner, and therefore receives only one request per check.
const LIVENESS_DELAY: Duration = Duration::from_millis(50);
/// The time after which the monitor connects again. An open connection would hide an API server
/// that no longer accepts new connections.
const CONNECTION_TTL: Duration = Duration::from_secs(60);
/// The liveness check without etcd. `/readyz` cannot replace this check: newer Kubernetes releases
/// have a second etcd check there, and older releases log each request that excludes that check.
const LIVENESS_PATH: &str = "/livez?exclude=etcd";

/// A monitor that checks one API server once per second, and tracks its health.
///
/// An API server of another cluster counts as down.
pub(super) struct ApiMonitor {
    k3s: K3sHost,
    url: String,
    unready_timeout: Duration,
    health: Health,
    ticks: Interval,
    /// The API client that the last health check used, with the creation time of the client.
    client: Option<(ApiProbe, Instant)>,
    /// The reason why the last health check could not use the kubeconfig, or `None` if the
    /// kubeconfig was usable.
    kubeconfig_error: Option<String>,
    identity_errors: ErrorLog,
}

impl ApiMonitor {
    /// Returns a monitor for the API server at `url`, which starts in the state `health`. See
    /// [`Health::after`] for `unready_timeout`.
    pub(super) fn new(
        k3s: K3sHost,
        url: String,
        unready_timeout: Duration,
        health: Health,
    ) -> Self {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            k3s,
            url,
            unready_timeout,
            health,
            ticks,
            client: None,
            kubeconfig_error: None,
            identity_errors: ErrorLog::default(),
        }
    }

    /// Waits until a check is due, checks the API server, and returns the new state. The first check
    /// is due immediately. An unusable kubeconfig counts as [`Observation::Down`].
    pub(super) async fn next_check(&mut self) -> Health {
        self.ticks.tick().await;
        let observation = self.observe().await;

        let before = self.health.accepts_traffic();
        let now = Instant::now();
        self.health = self.health.after(observation, now, self.unready_timeout);

        match (before, self.health.accepts_traffic(), observation) {
            (false, true, _) => tracing::info!("the API server at {} is ready", self.url),
            (true, false, Observation::Down) => {
                tracing::warn!("the API server at {} is not responding", self.url);
            }
            (true, false, _) => tracing::warn!("the API server at {} is not ready", self.url),
            _ => {}
        }
        self.health
    }

    /// Returns false if the last check could not use the kubeconfig.
    pub(super) fn has_credentials(&self) -> bool {
        self.kubeconfig_error.is_none()
    }

    async fn observe(&mut self) -> Observation {
        let Some((client, created)) = self.take_client().await else {
            return Observation::Down;
        };

        let observation = classify(
            client.responds_ok("/readyz"),
            client.responds_ok(LIVENESS_PATH),
        )
        .await;
        if observation == Observation::Down {
            // Drop the client, because a restart of k3s can renew the certificates.
            return observation;
        }

        self.client = Some((client, created));
        observation
    }

    /// Returns the client of the last check, or a new client. The kubeconfig does not exist before
    /// the first start of k3s.
    async fn take_client(&mut self) -> Option<(ApiProbe, Instant)> {
        if let Some((client, created)) = self.client.take()
            && created.elapsed() < CONNECTION_TTL
        {
            return Some((client, created));
        }

        // Unlike `k3s.yaml`, the kubeconfig in the data directory is not edited by users.
        let kubeconfig = k3s::paths::data(&self.k3s).join("server/cred/admin.kubeconfig");
        let client =
            ApiProbe::persistent(&self.k3s, &kubeconfig, self.url.clone(), API_TIMEOUT).await;
        let error = client.as_ref().err().map(system::Error::chain);
        if error != self.kubeconfig_error
            && let Some(error) = &error
        {
            tracing::warn!("cannot check the API server: {error}");
        }
        self.kubeconfig_error = error;
        let client = client.ok()?;

        // The client trusts only the current CA, so one check for each client is enough.
        let identity = check_cluster_ca(&self.k3s);
        let is_own_cluster = identity.is_ok();
        self.identity_errors.record(identity.err());
        is_own_cluster.then(|| (client, Instant::now()))
    }
}

/// Combines the results of the readiness and liveness requests. The requests overlap, because two
/// consecutive timeouts would almost double the time to detect a hang.
async fn classify(
    readiness: impl Future<Output = bool>,
    liveness: impl Future<Output = bool>,
) -> Observation {
    let mut liveness = pin!(maybe_done(async {
        tokio::time::sleep(LIVENESS_DELAY).await;
        liveness.await
    }));

    let mut readiness = pin!(readiness);
    let is_ready = tokio::select! {
        is_ready = &mut readiness => is_ready,
        () = &mut liveness => readiness.await,
    };
    if is_ready {
        return Observation::Ready;
    }

    liveness.as_mut().await;
    if liveness.take_output() == Some(true) {
        Observation::Unready
    } else {
        Observation::Down
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn respond(delay: Duration, succeeds: bool) -> bool {
        tokio::time::sleep(delay).await;
        succeeds
    }

    #[tokio::test(start_paused = true)]
    async fn a_ready_server_receives_no_liveness_request() {
        let readiness = respond(Duration::from_millis(5), true);
        let liveness = async { panic!("the liveness was requested") };
        assert_eq!(classify(readiness, liveness).await, Observation::Ready);
    }

    #[tokio::test(start_paused = true)]
    async fn the_liveness_request_overlaps_a_slow_readiness_request() {
        let fast = Duration::from_millis(5);
        for (readiness, liveness, expected) in [
            ((API_TIMEOUT, true), (fast, false), Observation::Ready),
            ((API_TIMEOUT, false), (fast, true), Observation::Unready),
            ((fast, false), (fast, true), Observation::Unready),
            (
                (API_TIMEOUT, false),
                (API_TIMEOUT, false),
                Observation::Down,
            ),
        ] {
            let started = Instant::now();
            let readiness = respond(readiness.0, readiness.1);
            let liveness = respond(liveness.0, liveness.1);
            assert_eq!(classify(readiness, liveness).await, expected);
            assert!(started.elapsed() <= API_TIMEOUT + LIVENESS_DELAY);
        }
    }

    #[tokio::test]
    async fn a_server_of_another_cluster_gets_a_result_but_no_request() {
        const KUBECONFIG: &str = "
            clusters: [{name: a, cluster: {server: 'https://[::1]', certificate-authority-data: ''}}]
            contexts: [{name: a, context: {cluster: a}}]
            current-context: a";
        let pem =
            |body| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        let root = tempfile::tempdir().unwrap();
        let k3s = K3sHost::at(root.path());
        let write = |path: &str, text: &str| {
            let path = k3s::paths::data(&k3s).join(path);
            k3s.fs.create_dir_all(path.parent().unwrap()).unwrap();
            k3s.fs.write(path, text).unwrap();
        };
        write("server/cred/admin.kubeconfig", KUBECONFIG);
        write(keepalived::paths::CLUSTER_CA, &pem("own"));

        let mut monitor = ApiMonitor::new(k3s.clone(), String::new(), API_TIMEOUT, Health::Healthy);
        for (ca, is_probed) in [("own", true), ("other", false)] {
            write("server/tls/server-ca.crt", &pem(ca));
            let client = monitor.take_client().await;
            assert_eq!(monitor.kubeconfig_error, None);
            assert_eq!(client.is_some(), is_probed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_kubeconfig_counts_as_down() {
        let directory = tempfile::tempdir().unwrap();
        let mut monitor = ApiMonitor::new(
            K3sHost::at(directory.path()),
            "https://127.0.0.1:9443".into(),
            Duration::from_secs(60),
            Health::Healthy,
        );
        assert!(monitor.next_check().await.accepts_traffic());
        assert_eq!(monitor.next_check().await, Health::Unhealthy);
        assert!(!monitor.has_credentials());
    }
}
