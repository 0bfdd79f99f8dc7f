//! Selects the faults that a drill injects.

use remote::drill::DrillFault;
use system::{Error, Result};

/// The faults that are injected if `--faults` is not set. The default faults affect only processes,
/// not the host itself.
const DEFAULT_FAULTS: [DrillFault; 3] = [
    DrillFault::StopKeepalived,
    DrillFault::KillK3s,
    DrillFault::FreezeK3s,
];

/// Returns the faults that a drill injects: the `requested` faults or, if that list is empty, the
/// default faults that apply to the cluster.
///
/// # Errors
/// Returns `Invalid` if a requested fault needs a VIP and the cluster has an endpoint.
pub fn select_faults(requested: &[DrillFault], has_vip: bool) -> Result<Vec<DrillFault>> {
    let applies = |fault: &DrillFault| has_vip || *fault != DrillFault::StopKeepalived;
    if requested.is_empty() {
        return Ok(DEFAULT_FAULTS.into_iter().filter(applies).collect());
    }
    if requested.iter().all(applies) {
        return Ok(requested.to_vec());
    }
    Err(Error::invalid(
        "cannot inject the fault `stop-keepalived`: a cluster with an endpoint does not run \
         keepalived",
    )
    .hint("remove `stop-keepalived` from --faults"))
}

#[cfg(test)]
mod tests {
    use DrillFault::{FreezeK3s, KillK3s, Reboot, StopKeepalived};
    use system::ErrorKind;

    use super::*;

    #[test]
    fn keepalived_is_stopped_only_in_a_cluster_with_a_vip() {
        assert_eq!(select_faults(&[], true).unwrap(), DEFAULT_FAULTS);
        assert_eq!(select_faults(&[], false).unwrap(), [KillK3s, FreezeK3s]);
        assert_eq!(select_faults(&[Reboot], false).unwrap(), [Reboot]);
        let requested = [Reboot, StopKeepalived];
        assert_eq!(select_faults(&requested, true).unwrap(), requested);
        let error = select_faults(&requested, false).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid);
    }
}
