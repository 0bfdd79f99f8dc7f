//! Pure rules that determine the packages of a rollback.

use std::collections::BTreeSet;

use updates_api::{PackageId, UpdateImpact, matches_wildcard};

use crate::kernel_names::is_part_of_kernel;
use crate::{PackageChange, PackageTransaction};

/// Names of servers that can convert their data to a format that older versions cannot read, in
/// Debian, Fedora, SUSE and the vendors' repositories.
const DATA_SERVERS: &str = "\
    389-ds 389-ds-base cassandra ceph-mds ceph-mon ceph-osd clickhouse-server cockroach* consul \
    couchdb elasticsearch etcd etcd-server firebird*-server forgejo *ipa-server gitea gitlab \
    gitlab-ce gitlab-ee glusterfs-server grafana grafana-enterprise influxdb influxdb2 influxdb3* \
    jenkins kafka confluent-kafka mariadb mariadb*-server* minio mongodb mongodb*-server* \
    mssql-server *mysql*-server* neo4j nomad openbao openldap-servers openldap2 opensearch \
    percona-*-server* postgresql postgresql*-server prometheus rabbitmq-server redis redis-server \
    samba-ad-dc scylla-server slapd timescaledb* valkey valkey-server vault victoria-metrics \
    zabbix-server* zookeeper keydb-server percona-postgresql-1* percona-postgresql-2* \
    postgrespro*-server redis6 redis7 redis-stack-server vstorage-*-server";

/// Returns true for a known data server. The files of a package do not show whether a downgrade can
/// read its data.
pub(crate) fn migrates_data(package: &PackageId) -> bool {
    let name = package.name().to_ascii_lowercase();
    // Debian names the server and its extensions after the major version.
    let is_postgresql = name
        .strip_prefix("postgresql-")
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    is_postgresql
        || DATA_SERVERS
            .split(' ')
            .any(|pattern| matches_wildcard(pattern, &name))
}

/// Returns the sorted names of the builds, without duplicates.
pub(super) fn names<'a>(builds: impl IntoIterator<Item = &'a PackageId>) -> Vec<String> {
    let names: BTreeSet<_> = builds.into_iter().map(PackageId::name).collect();
    names.into_iter().map(str::to_owned).collect()
}

/// Returns the builds that `changes` replaces or removes.
pub(crate) fn outgoing_builds(changes: &PackageTransaction) -> BTreeSet<PackageId> {
    let replaced = changes
        .changes
        .iter()
        .filter_map(|c| c.from.as_ref().filter(|from| **from != c.to));
    replaced.chain(&changes.removed).cloned().collect()
}

/// Returns the builds that a rollback of `update` installs. Omits the oldest kernel, which dnf
/// removes to make room for a new kernel.
pub(super) fn previous_builds(update: &PackageTransaction) -> BTreeSet<PackageId> {
    let mut builds = outgoing_builds(update);
    builds.retain(|old| {
        !update.removed.contains(old)
            || !(is_rpm_kernel(old) || update.packages().any(|new| new.is_same_package(old)))
    });
    builds
}

/// Returns the changes that undo `update` on a host with the `present` builds. A package that has a
/// third version or was removed is omitted. A package that has its previous version is included,
/// because an interrupted installation or rollback can have left the package incomplete.
pub(super) fn reverse(
    update: &PackageTransaction,
    present: &BTreeSet<PackageId>,
) -> PackageTransaction {
    let mut undo = PackageTransaction::default();
    for PackageChange { from, to } in &update.changes {
        let current = present.get(to).or_else(|| present.get(from.as_ref()?));
        match (from, current) {
            (Some(old), Some(current)) => {
                undo.changes.insert(PackageChange {
                    from: Some(current.clone()),
                    to: old.clone(),
                });
            }
            (None, Some(added)) => {
                undo.removed.insert(added.clone());
            }
            (_, None) => {}
        }
    }

    for old in &previous_builds(update) & &update.removed {
        if !present.iter().any(|p| p.is_same_package(&old) && *p != old) {
            undo.changes.insert(PackageChange {
                from: None,
                to: old,
            });
        }
    }

    undo.wanted = undo.packages().cloned().collect();
    undo
}

/// Returns true if `change` installs a kernel next to the existing kernels.
pub(super) fn adds_kernel(change: &PackageChange) -> bool {
    change.from.is_none() && change.to.is_kernel()
}

/// Returns true if rpm installs a new build of `package` next to the existing builds.
pub(crate) fn is_rpm_kernel(package: &PackageId) -> bool {
    let name = package.name();
    name.starts_with("kernel")
        && (name.contains("-modules") || name.ends_with("-devel") || package.is_kernel())
}

/// Returns true if the only impact of `update` is a kernel that is installed next to the running
/// kernel. `release` is the `uname -r` of the running kernel, whose image and modules must not change.
pub fn only_adds_kernel(update: &PackageTransaction, release: &str) -> bool {
    // Debian and Ubuntu put the release in the name of every package that has a kernel's files.
    let names_release = |p: &PackageId| {
        let stems = [
            "linux-image-",
            "linux-modules-",
            "linux-generic",
            "linux-virtual",
        ];
        stems.iter().any(|stem| p.name().starts_with(stem))
    };
    let mut replaced = update.changes.iter().filter_map(|c| c.from.as_ref());

    let outgoing = outgoing_builds(update);
    let touches_running = update
        .packages()
        .chain(&outgoing)
        .any(|package| is_part_of_kernel(package, release));

    update.impact() == BTreeSet::from([UpdateImpact::Kernel])
        && update.changes.iter().any(adds_kernel)
        && replaced.all(|old| !old.is_kernel() || names_release(old))
        && !touches_running
}
