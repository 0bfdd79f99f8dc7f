//! Finds the builds that update a named package or fix a vulnerability.

use std::collections::{BTreeMap, BTreeSet};

use system::{Machine, Result};
use updates_api::api::{BlockCause, FixBuilds, FixLookup, FixRequest};
use updates_api::{FoundUpdate, NamePattern, PackageId, advisory_name, matches_wildcard};

use crate::PackageManager;

impl dyn PackageManager + '_ {
    /// Finds the builds for each package and ID of `request`. `listed` contains the updates that the host
    /// lacks. Uses the metadata of the last refresh, and installs nothing. With apt, a CVE
    /// lookup downloads about one package of each pending source package.
    ///
    /// # Errors
    /// Fails if the package manager fails, or if it has no CVE data and the request has a CVE ID.
    pub async fn look_up_fixes(
        &self,
        host: &Machine,
        request: &FixRequest,
        listed: &[FoundUpdate<PackageId>],
    ) -> Result<FixLookup> {
        let listed: Vec<_> = listed
            .iter()
            .filter(|update| !matches!(update.blocked, Some((BlockCause::NotRunning, _))))
            .collect();
        let installed = self.installed(host).await?;

        let mut targets = Vec::new();
        if !request.packages.is_empty() {
            let sources = self.source_names(host).await?;
            let by_name = |name| named_builds(name, &listed, &installed, &sources);
            targets.extend(request.packages.iter().map(by_name));
        }
        if !request.cves.is_empty() {
            targets.extend(
                self.look_up_cves(host, &request.cves, &listed, &installed)
                    .await?,
            );
        }

        Ok(FixLookup {
            request: request.at.clone(),
            targets,
        })
    }
}

/// Returns the newest update of each package that matches `name`. The name of a source
/// package also matches, because an update of `openssl` alone would leave `libssl3` vulnerable.
fn named_builds(
    name: &NamePattern,
    listed: &[&FoundUpdate<PackageId>],
    installed: &BTreeSet<PackageId>,
    sources: &BTreeMap<String, String>,
) -> FixBuilds {
    let is_named = |build: &PackageId| {
        let source = sources.get(build.name()).map(String::as_str);
        std::iter::once(build.name())
            .chain(source)
            .chain(source.map(advisory_name))
            .any(|other| matches_wildcard(name.as_str(), other))
    };

    let mut updates = listed.to_vec();
    updates.retain(|update| {
        let old = update.installed.as_ref();
        old.is_some_and(|old| is_named(old) || is_named(&update.name))
    });

    // An installable build takes precedence over a newer blocked build, but does not hide the
    // security fix in that build.
    updates.sort_by(|a, b| {
        (a.name.name(), a.blocked.is_some())
            .cmp(&(b.name.name(), b.blocked.is_some()))
            .then_with(|| b.name.cmp_version(&a.name))
    });
    updates.dedup_by(|next, kept| {
        let is_fix = next.security.as_ref().is_some_and(|fix| !fix.inherited);
        let adds_fix = is_fix && next.name.cmp_version(&kept.name).is_gt();
        next.name.name() == kept.name.name() && !adds_fix
    });

    let is_current = |build: &&PackageId| {
        // apt also lists a build as `NAME:ARCH=VERSION`.
        let is_alias = build.to_string().starts_with(&format!("{}:", build.name()));
        !is_alias && is_named(build) && updates.iter().all(|u| u.name.name() != build.name())
    };
    let mut result = FixBuilds {
        missing: updates.iter().map(|update| update.name.clone()).collect(),
        installed: installed.iter().filter(is_current).cloned().collect(),
        ..FixBuilds::new(name.as_str())
    };

    if name.as_str() == "linux" && leaves_kernel_behind(&result) {
        result.record_error(
            "only the kernel's headers or tools have an update; install the kernel's metapackage",
        );
    }
    result
}

/// Returns true if the missing builds contain no kernel, and are newer than every installed kernel.
fn leaves_kernel_behind(builds: &FixBuilds) -> bool {
    let has_kernel = |new: &PackageId| {
        new.is_kernel()
            || builds
                .installed
                .iter()
                .any(|old| old.is_kernel() && old.cmp_version(new).is_ge())
    };
    !builds.missing.is_empty() && !builds.missing.iter().any(has_kernel)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_name_selects_the_newest_build_of_its_libraries() {
        let build = |text: &str| text.parse::<PackageId>().unwrap();
        let update = |old, new| FoundUpdate {
            installed: Some(build(old)),
            ..build(new).into()
        };
        let listed = [
            &update("libssl3=1", "libssl3=9"),
            &update("libssl3=1", "libssl3=10"),
            &update("bash=1", "bash=2"),
        ];
        let sources = [("libssl3".to_owned(), "openssl".to_owned())].into();
        let installed = ["libssl3=1", "bash=1", "openssl=10", "openssl:amd64=10"]
            .map(build)
            .into();

        let found = named_builds(&"openssl".parse().unwrap(), &listed, &installed, &sources);
        assert_eq!(found.missing, [build("libssl3=10")]);
        assert_eq!(found.installed, [build("openssl=10")]);
    }

    #[test]
    fn newer_headers_do_not_update_the_kernel() {
        let build = |text: &str| text.parse::<PackageId>().unwrap();
        let headers = FoundUpdate {
            installed: Some(build("linux-libc-dev=1")),
            ..build("linux-libc-dev=2").into()
        };

        for (kernel, is_complete) in [
            ("linux-image-1-amd64=1", false),
            ("linux-image-2-amd64=2", true),
        ] {
            let installed = [kernel, "linux-libc-dev=1"].map(build);
            let sources = installed
                .clone()
                .map(|b| (b.name().to_owned(), "linux".to_owned()))
                .into();
            let found = named_builds(
                &"linux".parse().unwrap(),
                &[&headers],
                &installed.into(),
                &sources,
            );
            assert_eq!(found.error.is_none(), is_complete, "{kernel}");
        }
    }

    #[test]
    fn linux_selects_the_signed_kernel_and_its_newer_blocked_fix() {
        let build = |text: &str| text.parse::<PackageId>().unwrap();
        let old = build("linux-image-amd64=1");
        let installable = FoundUpdate {
            installed: Some(old.clone()),
            ..build("linux-image-amd64=2").into()
        };
        let pinned = FoundUpdate {
            name: build("linux-image-amd64=3"),
            security: Some(updates_api::api::SecurityFix::default()),
            blocked: Some((BlockCause::Pinned, String::new())),
            ..installable.clone()
        };
        let sources = [(old.name().to_owned(), "linux-signed-amd64".to_owned())].into();

        let (name, listed) = ("linux".parse().unwrap(), [&pinned, &installable]);
        let found = named_builds(&name, &listed, &[old].into(), &sources);
        assert_eq!(found.missing, [installable.name, pinned.name]);
    }

    /// RHEL 10 has `br_netfilter` in kernel-modules-extra, which the kernel does not require
    /// (kubernetes/kops, pull request 18724).
    #[test]
    fn kernel_selects_the_extra_modules_of_rhel() {
        let name = "kernel-modules-extra";
        let old: PackageId = format!("{name}-6.12.0-1.el10.x86_64").parse().unwrap();
        let new: PackageId = format!("{name}-6.12.0-2.el10.x86_64").parse().unwrap();
        let update = FoundUpdate {
            installed: Some(old.clone()),
            ..new.clone().into()
        };
        let sources = [(name.to_owned(), "kernel".to_owned())].into();

        let found = named_builds(
            &"kernel".parse().unwrap(),
            &[&update],
            &[old].into(),
            &sources,
        );
        assert_eq!(found.missing, [new]);
    }
}
