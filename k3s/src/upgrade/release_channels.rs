//! The k3s release channels, which name the recommended release and the newest release of each
//! minor version.

use std::time::Duration;

use config::{K3sVersion, ReleaseReference};
use kubernetes::BoundedBody;
use kubernetes::http_client::{self, Destination, HttpRequest};
use serde::Deserialize;
use system::{Context as _, Error, Result};

use crate::K3sHost;
use crate::upgrade::etcd_rules::recommended_steps;

/// The timeout for a host's query of the release channels. The timeout is short, because it delays
/// each report behind a firewall that drops the request.
const HOST_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ReleaseChannels {
    data: Vec<ReleaseChannel>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct ReleaseChannel {
    id: String,
    /// The newest release of the channel. Empty if the channel has no release yet.
    #[serde(default)]
    latest: String,
}

impl ReleaseChannel {
    /// Returns true for the channel of a single minor version, such as `v1.33`.
    fn is_minor_version(&self) -> bool {
        self.id
            .strip_prefix("v1.")
            .is_some_and(|n| n.bytes().all(|b| b.is_ascii_digit()))
    }
}

impl ReleaseChannels {
    /// The URL of the official channel list, which has the format of
    /// github.com/rancher/channelserver.
    pub const URL: &'static str = "https://update.k3s.io/v1-release/channels";

    /// Downloads the release channels from `MIRROR/channels`, or from [`Self::URL`] if `mirror` is
    /// `None`.
    ///
    /// # Errors
    /// Returns `Refused` for a plain HTTP mirror. Fails if the download fails or the response is
    /// not a channel list.
    pub async fn of_mirror(mirror: Option<&str>) -> Result<Self> {
        let url = mirror.map_or_else(
            || Self::URL.to_owned(),
            |mirror| format!("{mirror}/channels"),
        );
        if url.starts_with("http://") {
            return Err(Error::refused(format!(
                "cannot read the k3s release channels from {url}: plain HTTP is not allowed"
            ))
            .hint("use an HTTPS mirror, or specify an exact k3s version"));
        }

        let client =
            http_client::for_release_channels().context("cannot create an HTTPS client")?;
        Self::fetch(&client, &url).await
    }

    /// Downloads the official release channels on a host, through the proxy of k3s.
    ///
    /// # Errors
    /// Fails if the download fails or takes more than 5 s, or if the response is not a channel list.
    pub async fn of_host(k3s: &K3sHost) -> Result<Self> {
        let destination = Destination::Releases {
            https_only: true,
            proxy: k3s.http_proxy()?,
        };
        let download = async {
            let request = HttpRequest::get(Self::URL);
            let response = request.send(k3s.connector(), destination).await?;
            BoundedBody::of(response.error_for_status()?).text().await
        };

        let context = "cannot read the k3s release channels";
        let text = tokio::time::timeout(HOST_QUERY_TIMEOUT, download)
            .await
            .context(context)?
            .context(context)?;
        serde_json::from_str(&text).context(context)
    }

    /// Downloads the release channels from `url`.
    ///
    /// # Errors
    /// Fails if the download fails or the response is not a channel list.
    pub async fn fetch(client: &reqwest::Client, url: &str) -> Result<Self> {
        let download = async {
            let response = client.get(url).send().await?.error_for_status()?;
            BoundedBody::of(response).text().await
        };

        let text = download.await.map_err(|e| {
            Error::failed(format!(
                "cannot download the k3s release channels from {url}"
            ))
            .because(e)
            .hint(
                "specify an exact k3s version, or pass --k3s-binary with a directory that \
                 contains a k3s binary for each intermediate minor version",
            )
        })?;
        serde_json::from_str(&text)
            .context(format!("cannot parse the k3s release channels from {url}"))
    }

    /// Returns the newest release of a channel, such as `stable`, `latest` or `v1.37`. Returns
    /// `None` if the channel is unknown or has no valid release.
    pub fn newest(&self, channel: &str) -> Option<ReleaseReference> {
        self.data
            .iter()
            .find(|c| c.id == channel)?
            .latest
            .parse()
            .ok()
    }

    /// Returns the releases that an upgrade can go through: the newest release of each minor
    /// version, and the earlier releases that prepare etcd.
    pub fn upgrade_steps(&self) -> Vec<ReleaseReference> {
        let newest = self.releases();
        // A mirror whose channel ends before a step does not have that release.
        let is_published = |step: &ReleaseReference| {
            let step = step.version();
            newest
                .iter()
                .map(ReleaseReference::version)
                .any(|latest| latest.minor() == step.minor() && latest > step)
        };

        let earlier: Vec<ReleaseReference> = recommended_steps().filter(is_published).collect();
        [earlier, newest].concat()
    }

    /// Returns the newest release of each minor version.
    fn releases(&self) -> Vec<ReleaseReference> {
        self.data
            .iter()
            .filter(|c| c.is_minor_version())
            .filter_map(|c| c.latest.parse().ok())
            .collect()
    }

    /// Returns the version of the newest release of each minor version.
    pub fn latest_patches(&self) -> Vec<K3sVersion> {
        self.releases()
            .iter()
            .map(|r| r.version().clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_channel_list_of_k3s() {
        let text = r#"{"type":"collection","links":{"self":"…/v1-release/channels"},"data":[
            {"id":"stable","type":"channel","name":"stable","latest":"v1.36.3+k3s1"},
            {"id":"testing","type":"channel","name":"testing","latest":"v1.37.2-rc1+k3s1"},
            {"id":"v1.36","type":"channel","name":"v1.36","latest":"v1.36.5+k3s1"},
            {"id":"v1.36-testing","type":"channel","name":"v1.36-testing","latest":"v1.36.6-rc1+k3s1"},
            {"id":"v1.38","type":"channel","name":"v1.38"}]}"#;
        let channels: ReleaseChannels = serde_json::from_str(text).unwrap();
        assert_eq!(
            channels.newest("stable").unwrap().version().as_str(),
            "v1.36.3+k3s1"
        );
        assert_eq!(channels.newest("v1.38"), None);
        let releases: Vec<String> = channels
            .releases()
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(releases, ["v1.36.5+k3s1"]);
        assert_eq!(channels.upgrade_steps(), channels.releases());
    }

    #[tokio::test]
    async fn refuses_a_plain_http_mirror() {
        let refused = ReleaseChannels::of_mirror(Some("http://mirror.example/k3s"))
            .await
            .unwrap_err()
            .message;
        assert!(refused.contains("plain HTTP"), "{refused}");
    }
}
