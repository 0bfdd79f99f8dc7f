//! Tests which updates smartup lists with a real apt.

use anyhow::{Context as _, Result, ensure};
use integration::{Host, Lab, LabSpec, Variant};
use serde_json::json;
use updates_packages::{AvailableUpgrades, PackageUpgrade};

use crate::common::manager::{ManagerClient, manager_lab};
use crate::common::{Control, FILE, smartup, yaml};

/// The security builds that earlier checks have found.
const KNOWN_FIXES: &str = r#"[["fixed=2", {}], ["moved=2", {}], ["replaced=2", {}]]"#;

#[test]
fn debian12() -> Result<()> {
    lists_missing_updates(Variant::Debian12)
}

#[test]
fn debian13() -> Result<()> {
    lists_missing_updates(Variant::Debian13)
}

#[test]
fn newest_apt() -> Result<()> {
    lists_missing_updates(Variant::Testing)
}

#[test]
fn plan_shows_the_policy_that_smartup_takes_over() -> Result<()> {
    let lab = Lab::up(&LabSpec::hosts(1))?;
    let updates = "updates:
  maintenanceWindows: [{schedule: 0 1 * * SUN#2, duration: 1h}, {schedule: 0 1 1-7 * 0, duration: 1h}]
  blackouts: [{from: 2027-12-20, to: 2028-01-03}]
  host: {packages: {securityOnly: true}}";
    let host = Control::on(&lab, "h1", &yaml(updates, &["h1, role: server"]))?.host;
    let policy = r#"APT::Periodic::Unattended-Upgrade "1";
        Unattended-Upgrade::Package-Blacklist { "nvidia-"; };"#;
    host.write("/etc/apt/apt.conf.d/99policy", 0o644, policy)?;

    let plan = smartup(host, &["plan", "-f", FILE])?;
    ensure!(plan.stderr.contains("also on every weekday 0"), "{plan:?}");
    for text in ["on h1, take over from unattended-upgrades", "nvidia-"] {
        ensure!(plan.stdout.contains(text), "{plan:?}");
    }
    lab.down()
}

fn lists_missing_updates(variant: Variant) -> Result<()> {
    let lab = manager_lab(variant)?;
    let host = lab.host("h1")?;
    for case in [
        superseded_versions,
        fixes_without_a_security_repository,
        fixes_by_content,
        damaged_changelog,
        dependencies_and_marks,
        blocked_fixes,
        updater_policy,
        broken_items,
    ] {
        case(host)?;
        host.sh(r"dpkg-query -W -f '${binary:Package} ${Maintainer}\n' | sed -n 's/ lab$//p' | xargs dpkg --force-hold -P
            rm -rf /srv/suites /var/cache/smartup /etc/apt/*.d/case /var/lib/apt/lists/_srv*; apt-get clean")?;
    }
    lab.down()
}

fn prepare(host: &Host, script: &str) -> Result<()> {
    let functions = include_str!("../common/apt-suites.sh");
    host.sh(&format!("{functions}{script}")).map(drop)
}

/// Checks the whole listing for the JSON `selection`. `expected` separates the entries with commas.
fn expect(host: &Host, selection: &str, expected: &str) -> Result<AvailableUpgrades> {
    let output = host.sh(&format!(
        "MANAGER_KNOWN_FIXES='{KNOWN_FIXES}' MANAGER_SELECTION='{selection}' manager apt available"
    ))?;
    let listing: AvailableUpgrades = serde_json::from_str(&output)?;

    let describe = |upgrade: &PackageUpgrade| {
        let kind = match (&upgrade.security, &upgrade.installed) {
            (Some(fix), _) if fix.inherited => " inherited",
            (Some(fix), _) if fix.keeps_stage_delay => " delayed fix",
            (Some(_), _) => " fix",
            (None, None) => " new",
            (None, Some(_)) => "",
        };
        let requires: Vec<_> = upgrade.requires.iter().map(|r| format!(" +{r}")).collect();
        format!("{}{kind}{}", upgrade.package, requires.concat())
    };
    let blocked = listing
        .blocked
        .iter()
        .map(|b| format!("{} {:?}", describe(&b.upgrade), b.cause));
    let found: Vec<_> = listing
        .upgrades
        .iter()
        .map(describe)
        .chain(blocked)
        .collect();
    let expected: Vec<_> = expected.split(',').map(str::trim).collect();
    ensure!(
        found == expected,
        "{selection}: expected {expected:?}, found {found:?}"
    );
    Ok(listing)
}

/// Installs `builds`, and checks that apt neither adds nor omits a build.
fn install(host: &Host, builds: &str) -> Result<()> {
    let client = ManagerClient {
        host,
        kind: "apt",
        manager: "apt",
    };
    let builds: Vec<_> = builds.split_whitespace().collect();
    let resolved = client.run_json("resolve", &json!({"wanted": builds, "banned": []}))?;
    let changes = resolved["transaction"]["changes"]
        .as_array()
        .context("no changes")?;
    ensure!(
        resolved["excluded"] == json!([]) && changes.len() == builds.len(),
        "{resolved:#}"
    );

    client.run_json("download", &resolved["transaction"])?;
    client
        .run_json("install", &resolved["transaction"])
        .map(drop)
}

fn superseded_versions(host: &Host) -> Result<()> {
    prepare(
        host,
        "package installed ssh 1; package main ssh 2; package security ssh 9; package main ssh 10
         package installed phased 1; package main phased 2; package main phased 3 'Phased-Update-Percentage: 0'
         echo 'APT::Get::Never-Include-Phased-Updates true;' > /etc/apt/apt.conf.d/case
         publish",
    )?;
    expect(host, "{}", "phased=2, ssh=2, ssh=9 fix, ssh=10 inherited")?;
    expect(host, r#"{"securityOnly": true}"#, "ssh=9 fix")?;

    install(host, "ssh=9")?;
    expect(host, "{}", "phased=2, ssh=10").map(drop)
}

fn fixes_without_a_security_repository(host: &Host) -> Result<()> {
    prepare(
        host,
        "package installed fixed 2; package installed moved 1; package installed replaced 1
         package main moved 2; for p in fixed moved replaced; do package main $p 3; done
         publish; sed -i /security/d /etc/apt/sources.list",
    )?;
    let fixes = "moved=2 fix, replaced=3 inherited";
    let listing = expect(host, r#"{"securityOnly": true}"#, fixes)?;
    ensure!(listing.unreachable.len() == 1, "{listing:?}");

    let blocked = "moved=2 fix RepositoryNotSelected, replaced=3 inherited RepositoryNotSelected";
    expect(host, r#"{"repositories": ["*-Security"]}"#, blocked).map(drop)
}

/// The point releases of Debian 12 and 13 fix CVEs that never pass through the security archive.
fn fixes_by_content(host: &Host) -> Result<()> {
    prepare(
        host,
        r"for p in backport major phased plain point; do package installed $p 1.0; done; package main backport 1.0
          CHANGE='Fix a typo.\nplain (1.0) lab; urgency=high\n  * Fix CVE-2026-1000.'; package main plain 1.1
          CHANGE='Fix CVE-2026-2000.'; package main point 1.1; package main major 2.0; package vendor backport 1.1
          package main phased 1.1 'Phased-Update-Percentage: 0'
          echo 'APT::Get::Never-Include-Phased-Updates true;' > /etc/apt/apt.conf.d/case
          printf 'Package: *\nPin: release o=Vendor\nPin-Priority: 100\n' > /etc/apt/preferences.d/case
          publish",
    )?;
    let all = "major=2.0 delayed fix, plain=1.1, point=1.1 fix, phased=1.1 fix Phased";
    expect(host, "{}", all)?;
    let excluded =
        "major=2.0 delayed fix RepositoryNotSelected, phased=1.1 fix RepositoryNotSelected,
         point=1.1 fix RepositoryNotSelected";
    expect(host, r#"{"repositories": ["*-Security"]}"#, excluded)?;

    host.sh("rm /srv/suites/main/*.deb")?;
    let cached = expect(host, "{}", all)?;
    ensure!(cached.unreachable.is_empty(), "{cached:?}");

    host.sh("rm -r /var/cache/smartup/changelogs")?;
    let unread = expect(host, "{}", "major=2.0, plain=1.1, point=1.1")?;
    ensure!(unread.unreachable.len() == 1, "{unread:?}");
    Ok(())
}

/// A damaged changelog is unknown, also in the cache. A package without a changelog is ordinary.
fn damaged_changelog(host: &Host) -> Result<()> {
    prepare(
        host,
        "package installed bare 1.0; package installed damaged 1.0; package main bare 1.1
         gzip() { command gzip | head -c 40; }
         CHANGE='Fix CVE-2026-2000.'; package main damaged 1.1; publish",
    )?;

    for _ in 0..2 {
        let unknown = expect(host, "{}", "bare=1.1, damaged=1.1")?.unreachable;
        let expected = "the fixes in damaged=1.1 are unknown: cannot unpack";
        ensure!(
            matches!(&unknown[..], [problem] if problem.reason.starts_with(expected)),
            "{unknown:?}"
        );
        host.sh("rm -f /srv/suites/main/*.deb")?;
    }
    Ok(())
}

fn dependencies_and_marks(host: &Host) -> Result<()> {
    prepare(
        host,
        "package installed app 1; package security app 2 'Depends: lib (>= 2), absent | mta' 'Breaks: addon (<< 2)'
         package installed addon 1; package main addon 2; package main mailer 1 'Provides: mta'
         package installed lib 1 'Provides: abi1'; package installed tool 1 'Depends: lib (= 1)'
         for v in 2 3; do package main lib $v 'Provides: abi2'; package main tool $v \"Depends: lib (= $v)\"; done
         package installed plugin 1 'Depends: abi1'; package main plugin 2 'Depends: abi1'; package main plugin 3 'Depends: abi2'
         dpkg --add-architecture i386
         for ARCH in i386 $(dpkg --print-architecture); do
           package installed zlib 1 'Multi-Arch: same'; package security zlib 2 'Multi-Arch: same'
         done
         echo 'APT::Get::AutomaticRemove true;' > /etc/apt/apt.conf.d/case
         publish; apt-mark auto addon lib zlib:i386",
    )?;
    let listing = expect(
        host,
        r#"{"securityOnly": true}"#,
        "addon=2, app=2 fix +addon=2 +lib=2 +mailer=1, lib=2 +plugin=3 +tool=2, mailer=1 new,
         plugin=3 +lib=2, tool=2 +lib=2, zlib=2 fix +zlib:i386=2, zlib:i386=2 fix +zlib=2",
    )?;

    let before = host.sh("apt-mark showmanual")?;
    let builds: Vec<_> = listing
        .upgrades
        .iter()
        .map(|u| u.package.to_string())
        .collect();
    install(host, &builds.join(" "))?;
    let after = host.sh("apt-mark showmanual")?;
    ensure!(
        before == after,
        "the manual packages changed from {before} to {after}"
    );
    expect(host, "{}", "lib=3 +tool=3, tool=3 +lib=3").map(drop)
}

fn blocked_fixes(host: &Host) -> Result<()> {
    prepare(
        host,
        r"for p in backport daemon held lib1 lost needs-held pinned skipped; do package installed $p 1; done
          package security daemon 2 'Depends: lib2'; package security lib2 2 'Conflicts: lib1'
          package security held 2; package security needs-held 2 'Depends: held (>= 2)'
          package security lost 2 'Depends: absent'; package main pinned 1.1; package security pinned 2
          package security skipped 2; package main skipped 3; package main backport 1; package vendor backport 2
          printf 'Package: %s\nPin: %s\nPin-Priority: %s\n\n' pinned 'version 1.*' 900 skipped 'version 2' -1 \
            '*' 'release o=Vendor' 100 > /etc/apt/preferences.d/case
          publish; apt-mark hold held",
    )?;
    let fixes = "skipped=3 inherited, daemon=2 fix KeptBack, held=2 fix Held, lost=2 fix KeptBack,
                 needs-held=2 fix KeptBack, pinned=2 fix Pinned";
    expect(host, r#"{"securityOnly": true}"#, fixes)?;
    let listing = expect(host, "{}", &format!("pinned=1.1, {fixes}"))?;

    let causes = [
        "lib1",
        "unhold held",
        "absent",
        "unhold held",
        "policy pinned",
    ];
    for (blocked, cause) in listing.blocked.iter().zip(causes) {
        ensure!(blocked.message.contains(cause), "{blocked:?}");
    }
    Ok(())
}

fn updater_policy(host: &Host) -> Result<()> {
    let configure = |text: &str| host.sh(&format!("echo '{text}' >> /etc/apt/apt.conf.d/case"));
    prepare(
        host,
        "for p in cuda docker nvidia-ml nvidia-doc; do package installed $p 1; done
         package main docker 2; package vendor docker 3; package security nvidia-ml 2; package main nvidia-doc 2
         package security cuda 2 'Depends: nvidia-ml (>= 2)'; publish",
    )?;
    let all = "cuda=2 fix +nvidia-ml=2, docker=2, docker=3, nvidia-doc=2, nvidia-ml=2 fix";
    configure(
        r#"Unattended-Upgrade { Package-Blacklist { "nvidia-(?!doc)"; "ocker"; }; Origins-Pattern { "o=${distro_id}"; }; };"#,
    )?;
    expect(host, "{}", all)?;

    configure("APT::Periodic::Unattended-Upgrade 1;")?;
    let policy = host.sh("manager apt updater-policy")?;
    ensure!(
        policy.contains("nvidia-") && policy.contains("o=Debian"),
        "{policy}"
    );
    expect(
        host,
        "{}",
        "docker=2, nvidia-doc=2, cuda=2 fix KeptBack, nvidia-ml=2 fix Excluded",
    )?;
    expect(host, r#"{"ignoreHostPolicy": true}"#, all)?;
    expect(
        host,
        r#"{"repositories": ["Vend*"]}"#,
        "docker=3, cuda=2 fix RepositoryNotSelected, nvidia-ml=2 fix Excluded",
    )?;

    let security = r#"{"securityOnly": true}"#;
    configure("#clear Unattended-Upgrade;")?;
    configure(r#"Unattended-Upgrade::Package-Whitelist { "cuda"; };"#)?;
    expect(host, security, "cuda=2 fix +nvidia-ml=2, nvidia-ml=2 fix")?;
    configure("Unattended-Upgrade::Package-Whitelist-Strict true;")?;
    expect(
        host,
        security,
        "cuda=2 fix KeptBack, nvidia-ml=2 fix Excluded",
    )
    .map(drop)
}

/// A changed origin, a pin that requests a downgrade and a failing hook block no other update.
fn broken_items(host: &Host) -> Result<()> {
    prepare(
        host,
        r#"package installed tool 1; package security tool 2; package installed monitor 1
           package installed old 2; package main old 1; package main old 3; publish
           printf 'Package: old\nPin: version 1\nPin-Priority: 1001\n' > /etc/apt/preferences.d/case
           echo 'APT::Update::Post-Invoke { "false"; };' > /etc/apt/apt.conf.d/case"#,
    )?;
    let listing = expect(host, "{}", "tool=2 fix, old=3 Pinned")?;
    ensure!(listing.unreachable.len() == 1, "{listing:?}");

    prepare(
        host,
        "rm /etc/apt/apt.conf.d/case; sleep 1; package vendor monitor 2; index vendor New New",
    )?;
    // The second check shows that the first check has not accepted the change.
    for _ in 0..2 {
        let failed = expect(host, "{}", "tool=2 fix, old=3 Pinned")?.unreachable;
        ensure!(
            matches!(&failed[..], [r] if r.name.contains("/vendor") && r.reason.contains("--allow-releaseinfo-change")),
            "{failed:?}"
        );
    }
    install(host, "tool=2")
}
