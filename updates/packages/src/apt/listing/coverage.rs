//! Finds the limits of a listing: the date of the security index, the updates of other vendors, and the
//! fixes that need Ubuntu Pro.

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;
use serde::Deserialize;
use system::{Context as _, Machine, Result};
use updates_api::api::Coverage;

use crate::UnreachableRepository;
use crate::apt::release::{base_origins, covers_base, is_distribution, read_release_files};
use crate::apt::versions::{Source, VersionTable};
use crate::apt::{deb822, query};
use crate::distribution::Release;
use crate::fix_sources::has_declared_mirror;

const PRO_CLIENT: &str = "/usr/bin/pro";

/// `tables` has the installed packages. Adds a security index with an invalid date to `unreachable`.
pub(super) async fn find(
    host: &Machine,
    tables: &[VersionTable<'_>],
    release: Option<&Release>,
    unreachable: &mut Vec<UnreachableRepository>,
) -> Result<Coverage> {
    let mut index_date = None;
    for text in read_release_files(host, |file| security_date(file, release))? {
        match parse_day(&text) {
            Some(day) => index_date = index_date.max(Some(day)),
            None => unreachable.push(UnreachableRepository {
                name: "security repository".to_owned(),
                reason: format!("the index has the invalid date '{text}'; correct the mirror"),
            }),
        }
    }

    let declared_mirror = has_declared_mirror(host)?;
    let subscription = subscription_fixes(host)
        .await
        .inspect_err(|e| tracing::warn!("{}", e.chain()));
    Ok(Coverage {
        index_date: index_date.map(Into::into),
        declared_mirror,
        vendor_updates: vendor_updates(tables, release, declared_mirror),
        subscription_unknown: subscription.is_err(),
        subscription_fixes: subscription.unwrap_or_default(),
        large_updates: Vec::new(),
    })
}

/// Returns the field `Date` of a security archive. The suite of the release itself can stay unchanged for years.
fn security_date(release_file: &str, release: Option<&Release>) -> Result<Option<String>> {
    let dates = deb822::map_paragraphs(release_file, |file| {
        if covers_base(&Source::of_release_file(file), release) {
            Ok(deb822::field(file, "Date"))
        } else {
            Ok(None)
        }
    })?;
    Ok(dates.into_iter().next().flatten())
}

/// Ignores the time of day, which Ubuntu pads with a space, contrary to RFC 2822.
fn parse_day(date: &str) -> Option<Timestamp> {
    let without_weekday = date.split_once(',').map_or(date, |(_, rest)| rest);
    let words: Vec<_> = without_weekday.split_whitespace().take(3).collect();
    let day = Date::strptime("%d %b %Y", words.join(" ")).ok()?;
    Offset::UTC.to_timestamp(day.at(0, 0, 0, 0)).ok()
}

/// Returns the packages whose candidate is an update from outside the distribution, whatever the update policy
/// selects. Backports count, because the security archive does not cover them.
fn vendor_updates(
    tables: &[VersionTable<'_>],
    release: Option<&Release>,
    declared_mirror: bool,
) -> Vec<String> {
    let mut origins = base_origins(tables);
    if declared_mirror {
        origins.insert("");
    }
    let is_own = |source: &Source| {
        source.is_security()
            || origins.contains(source.field("o"))
            || release.is_some_and(|release| is_distribution(source, release))
    };

    let outdated = tables.iter().filter(|table| {
        table.newer().any(|version| {
            Some(&version.number) == table.candidate.as_ref()
                && !version.sources.iter().copied().any(is_own)
        })
    });
    Coverage::limit(outdated.map(|table| {
        let id = table.id.as_str();
        id.split_once(':').map_or(id, |(name, _)| name).to_owned()
    }))
}

/// The part of the response of `pro api` that lists the updates.
#[derive(Deserialize)]
struct ProResponse {
    data: ProData,
}

#[derive(Deserialize)]
struct ProData {
    attributes: ProUpdates,
}

#[derive(Deserialize)]
struct ProUpdates {
    updates: Vec<ProUpdate>,
}

#[derive(Deserialize)]
struct ProUpdate {
    package: String,
    provided_by: String,
    status: String,
}

/// Returns the packages with an update from an ESM service that the host does not use. The client of Ubuntu
/// Pro keeps a copy of those indexes, also without a subscription.
async fn subscription_fixes(host: &Machine) -> Result<Vec<String>> {
    if !host.fs.exists(PRO_CLIENT)? {
        return Ok(Vec::new());
    }

    let action = "list the fixes of Ubuntu Pro";
    let endpoint = ["u.pro.packages.updates.v1"];
    let output = query(host, action, &["pro", "api"], endpoint).await?;
    let response: ProResponse =
        serde_json::from_str(&output).context("cannot parse the output of `pro api`")?;

    let updates = response.data.attributes.updates.into_iter();
    let withheld = updates.filter(|update| {
        update.provided_by.starts_with("esm-") && !update.status.starts_with("upgrade_available")
    });
    Ok(Coverage::limit(withheld.map(|update| update.package)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apt::versions::parse_sources;
    use crate::scripted::scripted;

    fn noble() -> Option<Release> {
        Release::parse("ID=ubuntu\nVERSION_ID=24.04\nVERSION_CODENAME=noble")
    }

    #[tokio::test]
    async fn only_the_security_archive_dates_the_index() {
        let root = tempfile::tempdir().unwrap();
        let host = scripted(root.path(), &[]);
        host.fs.create_dir_all("/var/lib/apt/lists").unwrap();

        for (suite, date, expected, errors) in [
            ("noble", "Thu, 25 Apr 2024 15:10:33 UTC", None, 0),
            ("noble-updates", "Fri, 08 Jan 2027 02:00:00 UTC", None, 0),
            ("noble-security", "yesterday", None, 1),
            (
                "noble-security",
                "Mon, 3 Jun 2024  8:15:02 UTC",
                Some("2024-06-03T00:00:00Z"),
                0,
            ),
        ] {
            let text = format!("Origin: Ubuntu\nSuite: {suite}\nCodename: noble\nDate: {date}\n");
            let path = format!("/var/lib/apt/lists/mirror_{suite}_InRelease");
            host.fs.write(path, &text).unwrap();

            let mut unreachable = Vec::new();
            let found = find(&host, &[], noble().as_ref(), &mut unreachable).await;
            let found = found.unwrap().index_date.map(|date| date.0.to_string());
            assert_eq!((found.as_deref(), unreachable.len()), (expected, errors));
        }
    }

    #[test]
    fn an_update_from_another_origin_than_that_of_the_base_system_is_of_a_vendor() {
        for (fields, is_declared, is_vendor) in [
            ("o=Docker,n=noble", false, true),
            ("o=Docker,n=noble", true, true),
            ("o=Ubuntu,a=noble-updates", false, false),
            ("o=Company,n=updates", false, false),
            ("l=Flat", false, true),
            ("l=Flat", true, false),
        ] {
            let sources = parse_sources(&format!(
                " 500 base\n release o=Company\n 500 other\n release {fields}\n"
            ));
            let output = "libc6:\n  Installed: 1\n  Candidate: 1\n *** 1 500\n        500 base\n\
                          tool:\n  Installed: 1\n  Candidate: 2\n     2 500\n        500 other\n";
            let tables = VersionTable::parse_all(output, &sources).unwrap();

            let found = vendor_updates(&tables, noble().as_ref(), is_declared);
            assert_eq!(
                found,
                Vec::from_iter(is_vendor.then_some("tool")),
                "{fields}"
            );
        }
    }

    #[tokio::test]
    async fn a_failed_query_of_ubuntu_pro_is_unknown_and_no_error() {
        let update = |package: &str, service: &str, status: &str| serde_json::json!({ "package": package, "provided_by": service, "status": status });
        let updates = [
            update("a", "esm-apps", "pending_attach"),
            update("b", "esm-infra", "upgrade_available"),
            update("c", "standard-security", "upgrade_available"),
        ];
        let response = serde_json::json!({ "data": { "attributes": { "updates": updates } } });
        let answer = format!("echo '{response}'");

        for (script, names, is_unknown) in [
            (answer.as_str(), vec!["a"], false),
            ("echo '{}'", vec![], true),
            ("exit 1", vec![], true),
        ] {
            let root = tempfile::tempdir().unwrap();
            let host = scripted(root.path(), &[("pro", script)]);
            host.fs.create_dir_all(PRO_CLIENT).unwrap();

            let found = find(&host, &[], None, &mut Vec::new()).await.unwrap();
            assert_eq!(found.subscription_fixes, names, "{script}");
            assert_eq!(found.subscription_unknown, is_unknown, "{script}");
        }
    }
}
