//! Tests the selection with dependency patterns of RHEL and SUSE. The lab tests use the real tools.

use updates_api::api::BlockCause;

use super::selection::{newest_allowed, select_updates};
use crate::AvailableUpgrades;
use crate::rpm::catalog::{Advisories, Catalog, Metadata};
use crate::rpm::package_name;

/// Builds a catalog. A row is `NAME VERSION FLAG...; RELATION; ...`. A relation is a dependency,
/// `+PROVIDED` or `!CONFLICT`.
fn catalog(rows: &[&str]) -> Catalog {
    let mut catalog = Catalog::default();
    for row in rows {
        let mut parts = row.split("; ");
        let words: Vec<_> = parts.next().unwrap().split(' ').collect();
        let (name, version) = (words[0], format!("{}-1", words[1]));
        let package = package_name(name, &version, "noarch").unwrap();

        let mut build = Metadata::default();
        build.provides.insert(format!("{name} = {version}"));
        for relation in parts {
            match relation.split_at(1) {
                ("+", provided) => build.provides.insert(provided.into()),
                ("!", conflict) => build.conflicts.insert(conflict.into()),
                _ => build.requires.insert(relation.into()),
            };
        }

        let mut builds = &mut catalog.offered;
        for flag in &words[2..] {
            let package = package.clone();
            match *flag {
                "installed" => builds = &mut catalog.installed,
                "candidate" => drop(catalog.candidates.insert(package)),
                "fix" => drop(catalog.fixes.insert(package, Advisories::default())),
                "held" => drop(
                    catalog
                        .blocks
                        .insert(package, (BlockCause::Held, String::new())),
                ),
                "foreign" => build.vendor = "other".into(),
                repository => drop(build.repositories.insert(repository.into())),
            }
        }
        builds.insert(package, build);
    }
    catalog
}

fn lines(found: &AvailableUpgrades) -> Vec<String> {
    let upgrades = found.upgrades.iter().map(|u| {
        [&u.package]
            .into_iter()
            .chain(&u.requires)
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    });
    let blocked = found
        .blocked
        .iter()
        .map(|b| format!("{} {:?}", b.upgrade.package, b.cause));
    upgrades
        .chain(blocked)
        .map(|line| line.replace("-1.noarch", ""))
        .collect()
}

fn fixes(rows: &[&str]) -> Vec<String> {
    lines(&select_updates(&catalog(rows), true, &[]))
}

#[test]
fn a_new_soname_updates_the_users_of_the_old_soname() {
    let rows = [
        "lib 1 installed; +lib.so.1()(64bit)",
        "lib 2 fix candidate; +lib.so.2()(64bit)",
        "app 1 installed; lib.so.1()(64bit)",
        "app 2; lib.so.1()(64bit)",
        "app 3; lib.so.2()(64bit)",
        "app 4 candidate; lib.so.2()(64bit)",
    ];
    assert_eq!(fixes(&rows), ["app-3 lib-2", "lib-2 app-3"]);
}

#[test]
fn follows_conflicts_and_boolean_dependencies() {
    let rows = [
        "a 1 installed",
        "a 2 fix candidate; !b < 3; (c >= 2 if b); (d if absent); (absent or e); (b > 1 with b < 9)",
        "b 1 installed",
        "b 2",
        "b 3 candidate",
        "c 2 candidate",
        "d 1",
        "e 1 candidate",
    ];
    assert_eq!(fixes(&rows), ["a-2 b-3 c-2 e-1", "b-3", "c-2", "e-1"]);
}

#[test]
fn the_dry_run_supplies_the_provider_of_a_file() {
    let rows = [
        "a 1 installed",
        "a 2 fix candidate; /usr/bin/perl",
        "b 1 installed; /bin/sh",
        "b 2 fix candidate; /bin/sh",
        "perl 5 candidate",
    ];
    assert_eq!(fixes(&rows), ["a-2 perl-5", "b-2", "perl-5"]);
}

#[test]
fn only_the_newest_installed_kernel_lacks_fixes() {
    let rows = [
        "kernel 1 installed",
        "kernel 2 installed fix",
        "kernel 3 fix",
        "kernel 4 candidate",
        "module 2 installed; kernel = 2-1",
    ];
    assert_eq!(fixes(&rows[..2]), [""; 0]);
    assert_eq!(fixes(&rows), ["kernel-3", "kernel-4"]);
}

#[test]
fn a_blocked_build_does_not_hide_an_installable_fix() {
    let rows = [
        "a 1 installed",
        "a 2 fix held",
        "a 3 candidate",
        "a 4 fix; absent",
    ];
    assert_eq!(fixes(&rows[..3]), ["a-3"]);
    assert_eq!(fixes(&rows), ["a-3", "a-4 KeptBack"]);
}

#[test]
fn an_older_build_does_not_change_the_vendor() {
    let rows = [
        "a 1 installed",
        "a 2 fix foreign",
        "a 3 candidate",
        "a 4 fix foreign",
    ];
    assert_eq!(fixes(&rows), ["a-3", "a-4 Pinned"]);
    assert_eq!(
        newest_allowed(&catalog(&rows)),
        ["a-3-1.noarch".parse().unwrap()].into()
    );
}

#[test]
fn leaves_the_packages_of_virtuozzo_hybrid_server_alone() {
    let rows = [
        "bash 1 installed",
        "bash 2 candidate virtuozzolinux-updates",
        "vzctl 1 installed",
        "vzctl 2 candidate virtuozzo-updates",
    ];
    assert_eq!(
        lines(&select_updates(&catalog(&rows), false, &[])),
        ["bash-2"]
    );
}

#[test]
fn a_fix_outlives_its_advisory_until_it_is_installed() {
    let mut catalog = catalog(&[
        "fixed 2 installed",
        "fixed 3 candidate",
        "lacking 1 installed",
        "lacking 3 candidate",
        "withdrawn 1 installed",
    ]);
    let known = ["fixed", "lacking", "withdrawn"].map(|name| {
        let build = package_name(name, "2-1", "noarch").unwrap();
        (build, updates_api::api::SecurityFix::default())
    });

    super::restore_fixes(&mut catalog, &known);
    assert_eq!(lines(&select_updates(&catalog, true, &[])), ["lacking-3"]);
}

#[test]
fn a_newer_kernel_is_a_fix_without_an_advisory_and_a_new_series_keeps_its_delay() {
    let mut catalog = catalog(&[
        "kernel-core 6.1.1 installed",
        "kernel-core 6.1.2",
        "kernel-core 6.2.0 candidate",
        "tool 6.1.1 installed",
        "tool 6.1.2 candidate",
    ]);
    super::add_kernel_fixes(
        &mut catalog,
        &["kernel-core-6.1.1-1.noarch".parse().unwrap()],
    );

    let found = select_updates(&catalog, true, &[]);
    assert_eq!(lines(&found), ["kernel-core-6.1.2", "kernel-core-6.2.0"]);
    let fixes = found.upgrades.iter().flat_map(|upgrade| &upgrade.security);
    assert!(fixes.map(|fix| fix.keeps_stage_delay).eq([false, true]));
}

#[test]
fn the_packages_of_another_vendor_are_not_the_base_system() {
    let catalog = catalog(&[
        "glibc 1 installed",
        "bash 1 installed",
        "htop 1 installed foreign",
    ]);
    assert_eq!(super::base_packages(&catalog), ["bash", "glibc"].into());
}
