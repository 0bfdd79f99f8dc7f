//! The error and the repair procedure for an etcd database that has reached its quota.

use config::Role;
use kubernetes::MemberState;
use kubernetes::quorum::has_no_space_alarm;
use system::{Error, HostOption};

use crate::{K3sHost, paths};

/// Returns an error with the repair procedure if etcd has raised the NOSPACE alarm.
pub fn no_space_error(k3s: &K3sHost, members: &[MemberState]) -> Option<Error> {
    has_no_space_alarm(members).then(|| quota_error(k3s))
}

/// Returns the refusal for a full etcd.
///
/// A rolling restart cannot raise the quota. Each member raises its own alarm, and any alarm blocks
/// all writes. At startup, k3s clears only the alarm of its own member (`clearAlarms` in
/// pkg/etcd/etcd.go), and then exits if it cannot write (`Start` in pkg/cluster/cluster.go).
pub(crate) fn quota_error(k3s: &K3sHost) -> Error {
    // k3s reads the drop-ins in the order of their names, and the last quota takes effect.
    let drop_ins = format!("{}.d", paths::config_file(k3s).display());
    let unit = paths::unit(k3s, Role::Server);

    Error::refused("etcd rejects writes because its database has reached the quota (NOSPACE alarm)").hint(format!(
        "raise the quota on all servers together, because k3s cannot start while any server has \
         the old quota. Replace BYTES with the new quota, for example 8589934592. (1) On every \
         server, run `mkdir -p {drop_ins}` and `echo 'etcd-arg+: [quota-backend-bytes=BYTES]' > \
         {drop_ins}/zzz-etcd-quota.yaml`, and remove any quota from the command line of k3s. (2) On \
         every server, run `systemctl restart --no-block {unit}` without waiting in between. Pods \
         keep running, but the API is unavailable until all servers have restarted. (3) Set the \
         same quota with {}",
        HostOption::K3sArg.with_value(k3s.syntax, "--etcd-arg=quota-backend-bytes=BYTES")
    ))
}
