//! Compares a member with the identity and the settings that were recorded when it joined.

use config::{Role, SetupMode};
use system::Result;

use super::{DoctorFinding, ExaminedHost};
use crate::membership::node_addresses;
use crate::setup::immutable::{check_cluster_settings, settings_differences};
use crate::setup::{check_datastore, generate_token};

const IDENTITY: &str = "identity";

/// Returns the findings `identity` and, on a server, `cluster-settings`.
pub(super) fn check_identity(examined: &ExaminedHost) -> Result<Vec<DoctorFinding>> {
    let member = examined.member()?;
    let facts = &examined.host.facts;

    let configured = examined.options().and_then(|options| options.node_ip);
    let address = configured.or(Some(member.node_ip).filter(|own| facts.has_address(*own)));
    let identity = member
        .check_address(address)
        .and(check_datastore(&examined.k3s, &examined.host))
        .and(member.node_name(&examined.k3s));
    let mut findings = vec![match identity {
        Ok(name) => DoctorFinding::ok(IDENTITY, format!("the host still matches node {name}")),
        Err(e) => DoctorFinding::fail(IDENTITY, e.chain(), e.hint.unwrap_or_default()),
    }];

    if member.role == Role::Server {
        // With cluster.yaml, the result is the same as in `plan`. Otherwise, the files on disk count.
        let options = examined.options();
        let config = options.map(|o| o.k3s_config.clone()).unwrap_or_default();
        let mode = options.map_or(SetupMode::Merge, |options| options.mode);
        let mut requested = member.k3s_settings(generate_token()?, config, mode);
        requested.addresses = node_addresses(facts, &requested);
        requested.registered = true;
        let (_, differences) = settings_differences(&examined.k3s, Some(member), &requested)?;
        findings.push(
            check_cluster_settings(examined.host.syntax, &differences).map_or_else(
                || {
                    DoctorFinding::ok(
                        "cluster-settings",
                        "the cluster-wide k3s settings are unchanged",
                    )
                },
                DoctorFinding::from,
            ),
        );
    }

    Ok(findings)
}
