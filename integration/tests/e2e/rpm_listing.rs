//! Tests with the real dnf and zypper that smartup lists everything that a host lacks, and keeps
//! the administrator's policy.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use integration::Variant;
use serde_json::{Value, json};
use updates_api::PackageId;
use updates_packages::{AvailableUpgrades, PackageUpgrade};

use crate::common::manager::{ManagerClient, manager_lab};
use crate::common::repository::packages;

const PACKAGES: &str = "\
lab-shell|1||
app|1||
app|2|extra fixes=CVE-2026-0001|
app|3||
extra|2|base:2|
base|1||
base|2||
base|3||
lib|1||
lib|2|fixes=CVE-2026-0002|
lib|3||
tool|1|with=lib|
tool|2|with=lib|
tool|3|with=lib|
held|1||
held|2|fixes=CVE-2026-0003|
needy|1||
needy|2|held:2 fixes=CVE-2026-0004|
lost|1||
lost|2|fixes=CVE-2026-0005|
lost|3|nowhere|
pruned|1||
pruned|2|fixes=CVE-2026-0006|
pruned|3||
unsynced|1||
unsynced|2|fixes=CVE-2026-0007|
kernel|1||
kernel|2|fixes=CVE-2026-0008|
kernel|3||
docker|1||
docker|2|fixes=CVE-2026-0009|
";

/// The listing of [`PACKAGES`], in the format of [`lines`].
const LISTING: [&str; 18] = [
    "app-2 fix extra-2",
    "app-3 inherited",
    "base-2",
    "base-3",
    "docker-2 fix",
    "extra-2 base-2",
    "held-2 fix Held",
    "kernel-2 fix",
    "kernel-3 inherited",
    "lib-2 fix tool-2",
    "lib-3 inherited tool-3",
    "lost-2 fix",
    "lost-3 KeptBack",
    "needy-2 fix KeptBack",
    "pruned-3 inherited",
    "tool-2 lib-2",
    "tool-3 lib-3",
    "unsynced-2 fix KeptBack",
];
/// The lines of [`LISTING`] that no fix requires.
const ORDINARY: [&str; 2] = ["base-3", "lost-3 KeptBack"];

fn available(tried: &ManagerClient<'_>, selection: &Value) -> Result<AvailableUpgrades> {
    let selection = format!("MANAGER_SELECTION={selection}");
    let output = tried
        .host
        .run(["env", &selection, "manager", tried.manager, "available"])?;
    Ok(serde_json::from_str(&output)?)
}

/// Formats each build with its kind of fix, its required builds and the cause of its block.
fn lines(found: &AvailableUpgrades) -> BTreeSet<String> {
    let line = |upgrade: &PackageUpgrade| {
        let fix = upgrade
            .security
            .iter()
            .map(|fix| if fix.inherited { "inherited" } else { "fix" });
        let mut words = vec![upgrade.package.to_string()];
        words.extend(fix.map(str::to_owned));
        words.extend(upgrade.requires.iter().map(ToString::to_string));
        words.join(" ").replace("-1.noarch", "")
    };
    let blocked = found
        .blocked
        .iter()
        .map(|b| format!("{} {:?}", line(&b.upgrade), b.cause));
    found.upgrades.iter().map(line).chain(blocked).collect()
}

/// Checks that the listing is [`LISTING`] without the lines `removed` and with the lines `added`.
fn expect(
    tried: &ManagerClient<'_>,
    selection: &Value,
    removed: &[&str],
    added: &[&str],
) -> Result<AvailableUpgrades> {
    let found = available(tried, selection)?;
    let expected: BTreeSet<_> = LISTING
        .iter()
        .filter(|line| !removed.contains(line))
        .chain(added)
        .map(ToString::to_string)
        .collect();
    let actual = lines(&found);
    ensure!(
        actual == expected,
        "{selection}: missing {:?}, unexpected {:?}",
        &expected - &actual,
        &actual - &expected
    );
    Ok(found)
}

/// Configures the repository `id` with the packages in `/srv/ID`.
fn set_repository(tried: &ManagerClient<'_>, id: &str, settings: &str) -> Result<()> {
    let directory = if tried.kind == "dnf" {
        "/etc/yum.repos.d"
    } else {
        "/etc/zypp/repos.d"
    };
    let text = format!("[{id}]\nname={id}\nbaseurl=file:///srv/{id}\ngpgcheck=0\n{settings}\n");
    tried
        .host
        .write(&format!("{directory}/{id}.repo"), 0o644, text)
}

fn run_all_checks(kind: &str, manager: &str, variant: Variant) -> Result<()> {
    let lab = manager_lab(variant)?;
    let host = lab.host("h1")?;
    let tried = &ManagerClient {
        host,
        kind,
        manager,
    };
    packages(host, kind, PACKAGES)?;
    host.sh(
        "cd /srv; mkdir vendor; mv repo/docker-* repo/base-3* vendor; createrepo_c -q vendor
             rm repo/pruned-2* repo/unsynced-2*",
    )?;
    packages(host, kind, "")?;
    set_repository(tried, "vendor", "")?;
    host.sh(match manager {
        "zypper" => "zypper addlock held",
        "dnf5" => "dnf5 versionlock add held",
        // The hosts lack the versionlock plugin for dnf 4, which would write this file.
        _ => "echo 'held-0:1-1.*' > /etc/dnf/plugins/versionlock.list",
    })?;
    // RHEL has this setting.
    host.sh("printf '[main]\\nbest=True\\n' > /etc/dnf/dnf.conf")?;

    let found = expect(tried, &json!({}), &[], &[])?;
    compare_with_advisories(tried, &found)?;
    compare_with_dry_runs(tried, &found)?;
    check_selection(tried)?;
    check_broken_repository(tried)?;
    if kind == "dnf" {
        check_dnf_automatic(tried)?;
    }
    check_install_reasons(tried)?;
    check_missing_advisories(tried)
}

/// Checks that `securityOnly` distinguishes a host with all fixes from a host without advisories.
fn check_missing_advisories(tried: &ManagerClient<'_>) -> Result<()> {
    for (advisories, is_unknown) in [("held 1 CVE-2026-1\n", false), ("", true)] {
        // `If-Modified-Since` hides a second change of the index within one second.
        std::thread::sleep(std::time::Duration::from_secs(1));
        tried.host.write("/srv/fixes", 0o644, advisories)?;
        packages(tried.host, tried.kind, "")?;

        let found = available(tried, &json!({ "securityOnly": true }))?;
        let is_reported = found
            .unreachable
            .iter()
            .any(|problem| problem.name == "security advisories");
        ensure!(is_reported == is_unknown, "{found:#?}");
    }
    Ok(())
}

/// Checks that smartup reports exactly the CVEs of `dnf updateinfo` or `zypper list-patches`.
fn compare_with_advisories(tried: &ManagerClient<'_>, found: &AvailableUpgrades) -> Result<()> {
    let listed = tried.host.sh(match tried.manager {
        "zypper" => "zypper list-patches --cve",
        "dnf5" => "dnf5 updateinfo list --with-cve",
        _ => "dnf updateinfo list --with-cve",
    })?;
    let expected: BTreeSet<_> = listed
        .split_whitespace()
        .filter(|word| word.starts_with("CVE-"))
        .collect();

    let names = found
        .upgrades
        .iter()
        .chain(found.blocked.iter().map(|b| &b.upgrade))
        .flat_map(|u| &u.security)
        .flat_map(|fix| &fix.names);
    let reported: BTreeSet<_> = names.map(String::as_str).collect();
    ensure!(
        reported == expected && expected.len() == PACKAGES.matches("fixes=").count(),
        "{reported:?}\n{listed}"
    );
    Ok(())
}

/// Checks that the package manager installs each build with exactly the listed dependencies.
fn compare_with_dry_runs(tried: &ManagerClient<'_>, found: &AvailableUpgrades) -> Result<()> {
    for upgrade in found.upgrades.iter().filter(|u| u.installed.is_some()) {
        let (mut closure, mut wanted) = (BTreeSet::new(), Vec::new());
        let mut pending = vec![&upgrade.package];
        while let Some(name) = pending.pop() {
            let build = found
                .upgrades
                .iter()
                .find(|u| u.package == *name)
                .context("not listed")?;
            if closure.insert(name) {
                pending.extend(&build.requires);
                wanted.extend(build.installed.is_some().then_some(name));
            }
        }

        let resolved = tried.run_json("resolve", &json!({ "wanted": wanted, "banned": [] }))?;
        let resolved: updates_packages::ResolvedUpdate = serde_json::from_value(resolved)?;
        let installs: BTreeSet<&PackageId> = resolved.transaction.packages().collect();
        ensure!(installs == closure, "{}: {resolved:?}", upgrade.package);
    }
    Ok(())
}

fn check_selection(tried: &ManagerClient<'_>) -> Result<()> {
    expect(tried, &json!({ "securityOnly": true }), &ORDINARY, &[])?;
    expect(
        tried,
        &json!({ "repositories": ["la*"] }),
        &["base-3", "docker-2 fix"],
        &["docker-2 fix RepositoryNotSelected"],
    )?;

    set_repository(tried, "vendor", "priority=100")?;
    expect(tried, &json!({}), &["base-3"], &[])?;
    set_repository(tried, "vendor", "priority=1")?;
    expect(
        tried,
        &json!({}),
        &["base-2", "extra-2 base-2"],
        &["extra-2 base-3"],
    )?;
    set_repository(tried, "vendor", "")
}

/// Checks that a repository with a changed signing key is reported, and blocks nothing else.
fn check_broken_repository(tried: &ManagerClient<'_>) -> Result<()> {
    tried
        .host
        .sh("mkdir /srv/signed; cd /srv/signed; createrepo_c -q .
         gpg -q --batch --passphrase '' --quick-generate-key lab@lab rsa2048
         gpg -q --armor --detach-sign repodata/repomd.xml
         gpg --armor --export > /srv/repo/key; gpgconf --kill all")?;
    set_repository(
        tried,
        "signed",
        "repo_gpgcheck=1\ngpgkey=http://127.0.0.1:8079/key",
    )?;
    let broken = expect(tried, &json!({}), &[], &[])?.unreachable;
    ensure!(broken.iter().map(|r| &r.name).eq(["signed"]), "{broken:?}");

    tried.host.sh(match tried.manager {
        "zypper" => "zypper -n --gpg-auto-import-keys refresh",
        "dnf5" => "dnf5 -y makecache",
        _ => "dnf -y makecache",
    })?;
    let broken = available(tried, &json!({}))?.unreachable;
    ensure!(
        broken.is_empty(),
        "the administrator accepted the key: {broken:?}"
    );
    set_repository(tried, "signed", "enabled=0")
}

fn check_dnf_automatic(tried: &ManagerClient<'_>) -> Result<()> {
    let host = tried.host;
    let config = "[commands]\nupgrade_type = security\n[base]\nexclude = other,\n  dock*\n";
    host.write("/etc/dnf/automatic.conf", 0o644, config)?;
    ensure!(tried.run_json("updater-policy", &Value::Null)?.is_null());

    let timer = "[Timer]\nOnCalendar=daily\n[Install]\nWantedBy=timers.target\n";
    host.write("/etc/systemd/system/dnf-automatic.timer", 0o644, timer)?;
    host.sh("systemctl enable dnf-automatic.timer; echo exclude=pruned >> /etc/dnf/dnf.conf")?;
    let policy = tried.run_json("updater-policy", &Value::Null)?;
    ensure!(policy["tool"] == "dnf-automatic", "{policy}");

    let removed = [
        "pruned-3 inherited",
        "docker-2 fix",
        ORDINARY[0],
        ORDINARY[1],
    ];
    let added = ["pruned-3 inherited Excluded", "docker-2 fix Excluded"];
    expect(tried, &json!({}), &removed, &added)?;
    expect(
        tried,
        &json!({ "securityOnly": false }),
        &removed[..2],
        &added,
    )?;
    expect(
        tried,
        &json!({ "ignoreHostPolicy": true }),
        &removed[..1],
        &added[..1],
    )
    .map(drop)
}

/// Checks that an update does not mark a dependency as installed by the user.
fn check_install_reasons(tried: &ManagerClient<'_>) -> Result<()> {
    let query =
        "-qC repoquery --installed --qf '%{reason} %{name}\\n' | sed -n 's/^[dD]ependency //p'";
    let (mark, list) = match tried.manager {
        "zypper" => (
            "printf 'base\\ndocker\\n' > /var/lib/zypp/AutoInstalled",
            "grep -v '#' /var/lib/zypp/AutoInstalled".to_owned(),
        ),
        "dnf5" => (
            "dnf5 -y mark dependency base docker",
            format!("dnf5 {query}"),
        ),
        _ => ("dnf -y mark remove base docker", format!("dnf {query}")),
    };
    tried.host.sh(mark)?;
    tried.run_json("install", &tried.transaction(&["app", "base", "docker"])?)?;

    let marked = tried.host.sh(&list)?;
    ensure!(marked.lines().eq(["base", "docker", "extra"]), "{marked}");
    Ok(())
}

#[test]
fn dnf4() -> Result<()> {
    run_all_checks("dnf", "dnf4", Variant::Debian12)
}

#[test]
fn zypper() -> Result<()> {
    run_all_checks("zypper", "zypper", Variant::Debian12)
}

#[test]
fn newest_dnf5() -> Result<()> {
    run_all_checks("dnf", "dnf5", Variant::Testing)
}

#[test]
fn newest_zypper() -> Result<()> {
    run_all_checks("zypper", "zypper", Variant::Testing)
}
