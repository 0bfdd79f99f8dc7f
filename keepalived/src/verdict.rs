//! The values of the track file in which a server reports the health of its API server.

use std::path::Path;

/// The content of [`paths::VERDICT`](crate::paths::VERDICT). keepalived multiplies the value by
/// -253 and adds the product to the VRRP priority. A product below -253 causes the FAULT state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The API server is ready.
    Healthy,
    /// The API server is not ready. The server keeps the VIP unless another server also holds the
    /// VIP, which is the case when a network partition heals.
    Unready,
    /// The server releases the VIP.
    Unhealthy,
}

impl Verdict {
    /// Returns the text of the track file.
    pub fn content(self) -> &'static str {
        match self {
            Self::Healthy => "0\n",
            Self::Unready => "1\n",
            Self::Unhealthy => "2\n",
        }
    }

    /// Reads a track file. Like keepalived, treats an empty or missing file as healthy.
    pub fn read(path: &Path) -> Self {
        let content = std::fs::read_to_string(path).unwrap_or_default();
        [Self::Unready, Self::Unhealthy]
            .into_iter()
            .find(|verdict| verdict.content().trim() == content.trim())
            .unwrap_or(Self::Healthy)
    }
}
