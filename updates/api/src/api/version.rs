//! Identifiers of the changes that one node must complete before other nodes start them.

use std::str::FromStr;

use config::InvalidInput;
use derive_more::Display;
use jiff::Timestamp;

use crate::api::PlanRun;
use crate::values::string_type::text_type;
use crate::{HostCommand, NodeRequest, PackageId, PatchName, UpdateItem};

/// Number of characters of a Plan's hash that identify a revision, as in a short container ID.
const PLAN_HASH_CHARS: usize = 12;

/// A change that one node must complete before other nodes start it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub enum Version {
    /// A package version or a k3s release.
    Package(PackageId),
    Patch(PatchName),
    /// A boot into a kernel release, e.g. `kernel/6.12.2-amd64`.
    #[display("kernel/{_0}")]
    Kernel(String),
    /// A revision of an upgrade Plan, e.g. `plan/k3s-server@3f9a0c1b7d2e`.
    #[display("plan/{name}@{hash}")]
    Plan {
        name: String,
        /// First 12 characters of the hash of the revision.
        hash: String,
    },
    /// An administrator's request, e.g. `request/reboot@2026-11-21T12:00:00Z`.
    #[display("request/{kind}@{at}")]
    Request {
        kind: RequestKind,
        /// Creation time of the request, which is the same on all nodes.
        at: Timestamp,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub enum RequestKind {
    /// A command, with or without a reboot.
    #[display("command:{_0}")]
    Command(HostCommand),
    #[display("reboot")]
    Reboot,
    #[display("rollback")]
    Rollback,
}

impl Version {
    /// Returns the package, unless the version is a k3s release or no package at all.
    pub fn os_package(&self) -> Option<&PackageId> {
        match self {
            Self::Package(package) if !package.is_k3s_update() => Some(package),
            _ => None,
        }
    }

    pub fn of_plan(run: &PlanRun) -> Self {
        Self::Plan {
            name: run.name.clone(),
            hash: run.hash.chars().take(PLAN_HASH_CHARS).collect(),
        }
    }

    pub fn of_kernel(release: &str) -> Self {
        Self::Kernel(release.to_owned())
    }

    pub fn of_request(request: &NodeRequest) -> Self {
        let kind = match (&request.rollback, &request.command) {
            (Some(_), _) => RequestKind::Rollback,
            (None, Some(command)) => RequestKind::Command(command.clone()),
            (None, None) => RequestKind::Reboot,
        };
        Self::Request {
            kind,
            at: request.at.0,
        }
    }

    /// Returns true if this version is another revision of the same upgrade Plan as `run`.
    pub fn is_replaced_by(&self, run: &PlanRun) -> bool {
        matches!(self, Self::Plan { name, .. } if *name == run.name) && *self != Self::of_plan(run)
    }

    /// Returns true for a package that contains a kernel, and for the boot of a kernel release.
    pub fn is_kernel(&self) -> bool {
        match self {
            Self::Package(package) => package.is_kernel(),
            version => matches!(version, Self::Kernel(_)),
        }
    }

    /// Returns the item that bans this version, or `None` unless the version is a package or a live
    /// patch.
    pub fn to_item(&self) -> Option<UpdateItem> {
        match self {
            Self::Package(package) => Some(UpdateItem::Package(package.clone())),
            Self::Patch(patch) => Some(UpdateItem::Patch(*patch)),
            Self::Kernel(_) | Self::Plan { .. } | Self::Request { .. } => None,
        }
    }
}

impl From<UpdateItem> for Version {
    fn from(item: UpdateItem) -> Self {
        match item {
            UpdateItem::Package(package) => Self::Package(package),
            UpdateItem::Patch(patch) => Self::Patch(patch),
        }
    }
}

impl FromStr for Version {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        let version = match text.split_once('/') {
            None => return text.parse::<UpdateItem>().map(Self::from),
            // A node chooses the release, and must not be able to make the stored status invalid.
            Some(("kernel", release)) => Some(Self::of_kernel(release)),
            Some(("plan", revision)) => revision.split_once('@').map(|(name, hash)| Self::Plan {
                name: name.to_owned(),
                hash: hash.to_owned(),
            }),
            Some(("request", request)) => parse_request(request),
            Some(_) => None,
        };

        version.ok_or_else(|| {
            InvalidInput::new(
                "version",
                text,
                "must be a package, a live patch, kernel/RELEASE or plan/NAME@HASH",
            )
        })
    }
}

fn parse_request(text: &str) -> Option<Version> {
    let (kind, at) = text.rsplit_once('@')?;
    let kind = match kind {
        "reboot" => RequestKind::Reboot,
        "rollback" => RequestKind::Rollback,
        _ => RequestKind::Command(kind.strip_prefix("command:")?.parse().ok()?),
    };
    let at = at.parse().ok()?;
    Some(Version::Request { kind, at })
}

text_type!(Version, {
    "type": "string",
    "description": "Package version, live patch, `kernel/RELEASE`, `plan/NAME@HASH` or `request/KIND@TIME`.",
});

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(name: &str, hash: &str) -> PlanRun {
        PlanRun {
            name: name.into(),
            hash: hash.into(),
            ..PlanRun::default()
        }
    }

    #[test]
    fn every_version_is_parsed_from_its_identifier() {
        let request = |fields: &str| {
            let json = format!(r#"{{"at":"2026-11-21T12:00:00Z",{fields}}}"#);
            Version::of_request(&NodeRequest::from_annotation(&json).unwrap())
        };

        for (version, text) in [
            (Version::Package("bash=5".parse().unwrap()), "bash=5"),
            (Version::Patch("123-4-r5".parse().unwrap()), "123-4-r5"),
            (Version::of_kernel("6.12.2-amd64"), "kernel/6.12.2-amd64"),
            (Version::of_kernel("a/b @"), "kernel/a/b @"),
            (
                Version::of_plan(&plan("k3s", "3f9a0c1b7d2e00")),
                "plan/k3s@3f9a0c1b7d2e",
            ),
            (
                request(r#""reboot":true"#),
                "request/reboot@2026-11-21T12:00:00Z",
            ),
            (
                request(r#""command":"clean""#),
                "request/command:clean@2026-11-21T12:00:00Z",
            ),
            (
                request(r#""rollback":{"transaction":"0123456789abcdef"}"#),
                "request/rollback@2026-11-21T12:00:00Z",
            ),
        ] {
            assert_eq!(version.to_string(), text);
            assert_eq!(text.parse::<Version>().unwrap(), version);
        }

        for invalid in ["bash", "plan/k3s", "request/reboot@soon", "other/1"] {
            assert!(invalid.parse::<Version>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn only_another_revision_of_the_same_plan_replaces_a_plan() {
        let version = Version::of_plan(&plan("k3s", "a"));
        let runs = [plan("k3s", "b"), plan("k3s", "a"), plan("k3s-agent", "b")];
        assert_eq!(
            runs.map(|run| version.is_replaced_by(&run)),
            [true, false, false]
        );
    }
}
