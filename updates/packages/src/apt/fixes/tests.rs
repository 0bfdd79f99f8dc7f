use updates_api::api::BlockCause;

use super::*;
use crate::apt::offer::Block;

/// Returns an offer from an `-updates` suite that the host's policy omits.
fn unselected(record: &str, installed: Option<&str>) -> Offer {
    Offer {
        build: Build::parse_all(record, "amd64").unwrap().remove(0),
        installed: installed.map(str::to_owned),
        adds_fix: false,
        security: None,
        tracked: true,
        in_updates_suite: true,
        selected: false,
        block: Some(Block {
            cause: BlockCause::RepositoryNotSelected,
            message: String::new(),
        }),
        dependency_only: None,
    }
}

/// Returns the packages whose changelogs are read if all `offers` are blocked.
fn read_names(offers: &[Offer]) -> Vec<String> {
    let requirements: Vec<Requirements> = offers
        .iter()
        .map(|offer| Err(offer.block.clone().unwrap()))
        .collect();
    updates_to_read(offers, &requirements, &["meta".to_owned()].into())
        .into_iter()
        .map(|(_, build)| build.name.clone())
        .collect()
}

#[test]
fn a_kernel_in_the_updates_suite_is_a_fix_unless_its_changelog_names_no_cve() {
    let is_fix = |content: Option<SecurityFix>| {
        let old = Build::parse_all("Package: meta\nVersion: 6.8.0.1", "amd64").unwrap();
        let mut offers = [unselected(
            "Package: meta\nVersion: 6.8.0.2",
            Some("6.8.0.1"),
        )];
        let contents = content
            .into_iter()
            .map(|fix| (offers[0].build.package().unwrap(), fix))
            .collect();
        classify(&mut offers, &old[0], &contents, true);
        offers[0].security.is_some()
    };

    assert!(!is_fix(Some(SecurityFix::named([]))));
    assert!(is_fix(Some(SecurityFix::named([
        "CVE-2026-1000".to_owned()
    ]))));
    assert!(is_fix(None));
}

#[test]
fn only_a_blocked_kernel_leads_to_the_changelogs_of_its_dependencies() {
    let offers = [
        unselected("Package: meta\nVersion: 2\nDepends: image-2", Some("1")),
        unselected("Package: image-2\nVersion: 2\nDepends: modules-2", None),
        unselected("Package: modules-2\nVersion: 2\nSize: 150000000", None),
        unselected("Package: tool\nVersion: 2\nDepends: library", Some("1")),
        unselected("Package: library\nVersion: 2", None),
    ];
    assert_eq!(
        read_names(&offers),
        ["meta", "image-2", "modules-2", "tool"]
    );
}

#[test]
fn a_large_build_is_downloaded_only_if_it_is_selected_or_a_known_fix() {
    let large = |name: &str| {
        unselected(
            &format!("Package: {name}\nVersion: 2\nSize: 310000000"),
            Some("1"),
        )
    };
    let offers = [
        large("firmware"),
        Offer {
            selected: true,
            ..large("selected")
        },
        Offer {
            adds_fix: true,
            ..large("fix")
        },
        unselected("Package: small\nVersion: 2\nSize: 1000000", Some("1")),
    ];
    assert_eq!(read_names(&offers), ["selected", "fix", "small"]);
    assert_eq!(large_updates(&offers, &[], &BTreeSet::new()), ["firmware"]);
}

/// Classifies the offers of a package. An offer has its version, the number of CVE IDs that the
/// host lacks, and whether a security archive has the offer.
fn classified(name: &str, installed: &str, offered: &[(&str, u32, bool)]) -> Vec<&'static str> {
    let mut contents = BTreeMap::new();
    let mut offers = Vec::new();
    for &(version, count, is_marked) in offered {
        let build = Build::parse_all(&format!("Package: {name}\nVersion: {version}"), "amd64")
            .unwrap()
            .remove(0);
        let ids = (0..count).map(|n| format!("CVE-2026-100{n}"));
        contents.insert(build.package().unwrap(), SecurityFix::named(ids));
        offers.push(Offer {
            build,
            installed: Some(installed.to_owned()),
            adds_fix: is_marked,
            security: is_marked.then(SecurityFix::default),
            tracked: true,
            in_updates_suite: false,
            selected: true,
            block: None,
            dependency_only: None,
        });
    }

    let old = Build::parse_all(&format!("Package: {name}\nVersion: {installed}"), "amd64").unwrap();
    classify(&mut offers, &old[0], &contents, name == "linux-image-amd64");
    offers
        .iter()
        .map(|offer| match &offer.security {
            None => "ordinary",
            Some(fix) if fix.keeps_stage_delay => "delayed fix",
            Some(fix) if fix.inherited => "inherited",
            Some(_) => "fix",
        })
        .collect()
}

/// Debian 12 fixed CVE-2025-6297 in dpkg with a point release, according to its changelog.
#[test]
fn a_cve_in_the_changelog_is_a_fix_in_any_repository() {
    let offered = [
        ("1.21.22", 0, false),
        ("1.21.23", 1, false),
        ("1.21.24", 1, false),
    ];
    assert_eq!(
        classified("dpkg", "1.21.21", &offered),
        ["ordinary", "fix", "inherited"]
    );
}

#[test]
fn only_a_security_archive_shortens_the_delay_of_a_major_version() {
    assert_eq!(
        classified("tool", "1.4-1", &[("2.0-1", 1, false)]),
        ["delayed fix"]
    );
    assert_eq!(
        classified("tool", "1.4-1", &[("2.0-1", 1, true), ("2.0-2", 2, false)]),
        ["fix", "fix"]
    );
    assert_eq!(
        classified("tool", "20230311", &[("20250419", 1, false)]),
        ["fix"]
    );
}

/// trixie-backports went from Linux 7.2.11 to 7.3.8, and has no security archive.
#[test]
fn every_newer_kernel_of_the_running_flavor_is_a_fix() {
    let offered = [
        ("7.2.12-1~bpo13+1", 0, false),
        ("7.3.8-1~bpo13+1", 0, false),
    ];
    assert_eq!(
        classified("linux-image-amd64", "7.2.11-1~bpo13+1", &offered),
        ["fix", "delayed fix"]
    );
    assert_eq!(
        classified("linux-image-rt-amd64", "7.2.11-1~bpo13+1", &offered),
        ["ordinary", "ordinary"]
    );
}

#[test]
fn a_metapackage_has_any_name_and_an_application_is_no_metapackage() {
    let installed = Build::parse_all(
        "Package: image-6.1-board\nVersion: 1\n\n\
         Package: board-latest\nVersion: 1\nDepends: image-6.1-board\n\n\
         Package: application\nVersion: 1\nDepends: board-latest",
        "arm64",
    )
    .unwrap();
    let kernel = KernelPackages {
        releases: ["6.1-board".to_owned()].into(),
        builds: vec![installed[0].package().unwrap()],
    };
    assert!(
        kernel_ids(&kernel, &installed)
            .iter()
            .eq(["board-latest", "image-6.1-board"])
    );
}

#[test]
fn a_metapackage_has_the_series_of_its_kernel() {
    for (version, kernel) in [
        ("2.0.1", "proxmox-kernel-6.17"),
        ("6.17.0-9", "linux-image-generic-hwe-24.04"),
    ] {
        let record = format!("Package: meta\nVersion: {version}\nDepends: {kernel}");
        assert_eq!(
            series(&Build::parse_all(&record, "amd64").unwrap()[0], true),
            Some((6, Some(17)))
        );
    }
}
