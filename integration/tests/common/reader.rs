//! Somebody who follows the documentation, with the lab's hosts in the place of its examples.

use anyhow::Result;
use integration::page::follow;
use integration::{Host, Lab, k3s_flags};

use super::VIP;

/// The lab, and the host on which `$` commands are typed.
pub struct PageReader<'a> {
    lab: &'a Lab,
    pub laptop: &'a Host,
}

impl<'a> PageReader<'a> {
    pub fn on(lab: &'a Lab, laptop: &'a Host) -> Self {
        Self { lab, laptop }
    }

    pub fn follows(&self, page: &str) -> Result<()> {
        self.follows_with(page, &[])
    }

    /// `own` are more pairs of what the page has, and what is typed for it.
    pub fn follows_with(&self, page: &str, own: &[(&str, &str)]) -> Result<()> {
        // the hosts have their k3s, and could download none
        let settings = format!("k3sArgs: [{}]", k3s_flags().join(", "));
        let common = [
            ("k3s: {version: v1.36.3+k3s1}", settings.as_str()),
            ("10.0.0.10", VIP),
            ("node1", "h1"),
            ("node2", "h2"),
            ("node3", "h3"),
            ("node4", "h4"),
        ];
        follow(self.lab, self.laptop, page, &[own, &common].concat())
    }
}
