//! Computes the report of a fault from the recorded probes.

use std::collections::BTreeMap;
use std::ops::Range;

use host::drill::VIP_POLL_INTERVAL;
use remote::drill::{DrillFault, ProbedService};

use super::{DrillRecord, DrillSession, to_us};
use crate::drill::outage::{ApiProbe, measure_outage, split_brain_time, to_ms, worst_outage};
use crate::drill::report::{FaultReport, VipTransition};
use crate::drill::service_outage::{ServiceProbe, ServiceReport, measure_service};

impl DrillSession<'_> {
    /// Builds the report for a fault from the recorded probes and VIP changes. The fault was
    /// active during `period`.
    pub(super) fn summarize_fault(
        &self,
        fault: DrillFault,
        target: usize,
        period: &Range<i64>,
        until: i64,
        recovered_at: Option<i64>,
        problems: Vec<String>,
    ) -> FaultReport {
        let DrillRecord {
            version,
            writes,
            changes,
            vip_holder_lost,
            ..
        } = &self.record;
        let started_at = period.start;

        let outage_of = |all: &BTreeMap<usize, Vec<ApiProbe>>| {
            let outages: Vec<_> = all
                .iter()
                .map(|(host, probes)| (*host, measure_outage(probes, started_at, until)))
                .collect();
            worst_outage(&outages, changes)
        };
        let api_outage = outage_of(version);
        let write_outage = outage_of(writes);

        let mut errors: Vec<i64> = self
            .links
            .iter()
            .filter(|l| l.is_server())
            .map(|l| l.clock.error)
            .collect();
        errors.sort_unstable();

        let tick = to_us(VIP_POLL_INTERVAL);
        let mut changes = changes.clone();
        changes.sort_by_key(|c| c.at);
        let has_vip = self.fixed_target.is_none();

        FaultReport {
            fault,
            has_vip,
            server: self.links[target].name(),
            probed_from: api_outage.map(|(host, _)| self.links[host].name()),
            api_downtime: api_outage.map(|(_, a)| a),
            write_downtime: write_outage.map(|(_, a)| a),
            dns: self.summarize_service(ProbedService::Dns, target, period),
            api_service: self.summarize_service(ProbedService::Api, target, period),
            split_brain_ms: (has_vip && !vip_holder_lost)
                .then(|| to_ms(split_brain_time(target, &changes, until))),
            split_brain_error_ms: to_ms(tick + errors.iter().rev().take(2).sum::<i64>()),
            transitions: changes
                .iter()
                .map(|c| VipTransition {
                    after_ms: to_ms(c.at - started_at),
                    host: self.links[c.host].name(),
                    holds_vip: c.holds,
                })
                .collect(),
            recovery_ms: recovered_at.map(|at| to_ms(at - started_at)),
            problems,
        }
    }

    /// Measures the effect on `service` of a fault that was active on `target` during `period`.
    fn summarize_service(
        &self,
        service: ProbedService,
        target: usize,
        period: &Range<i64>,
    ) -> ServiceReport {
        let hosts: Vec<(String, &[ServiceProbe])> = (0..self.links.len())
            .filter(|n| *n != target)
            .map(|n| {
                let probes = self.record.services.get(&(service, n));
                (self.links[n].name(), probes.map_or(&[][..], Vec::as_slice))
            })
            .collect();
        measure_service(&hosts, period)
    }
}
