//! Runs the commands of a documentation page, with the lab hosts substituted for the example hosts.

use anyhow::Result;
use integration::page::follow;
use integration::{Host, Lab, k3s_flags};

use super::VIP;

/// A simulated reader of the documentation. Commands with the `$` prompt run on the host `laptop`.
pub struct PageReader<'a> {
    lab: &'a Lab,
    pub laptop: &'a Host,
}

impl<'a> PageReader<'a> {
    pub fn on(lab: &'a Lab, laptop: &'a Host) -> Self {
        Self { lab, laptop }
    }

    pub fn run_page(&self, page: &str) -> Result<()> {
        self.run_page_with(page, &[])
    }

    /// Runs the commands of `page`. Each additional pair in `replacements` contains a text on the
    /// page and the substitute for that text.
    pub fn run_page_with(&self, page: &str, replacements: &[(&str, &str)]) -> Result<()> {
        // The lab hosts already have k3s, and cannot download another version.
        let settings = format!("k3sArgs: [{}]", k3s_flags().join(", "));
        let common = [
            ("k3s: {version: v1.36.3+k3s1}", settings.as_str()),
            (
                "cat > webhook-url.txt",
                "echo http://127.0.0.1:9/ > webhook-url.txt",
            ),
            ("10.0.0.10", VIP),
            ("node1", "h1"),
            ("node2", "h2"),
            ("node3", "h3"),
            ("node4", "h4"),
        ];
        follow(
            self.lab,
            self.laptop,
            page,
            &[replacements, &common].concat(),
        )
    }
}
