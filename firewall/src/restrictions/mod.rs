//! Finds the ports that the administrator allows only for some clients. smartup adds no rule for
//! such a port, because the rule would allow every source. This module performs no I/O.

use std::collections::HashMap;

use config::PortSpec;
use system::EventReporter;

use crate::FirewallRule;
use crate::settings::{ServiceSettings, Services};

/// A rule of the administrator that allows ports only for some clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Restriction {
    pub ports: PortSpec,
    /// The description of the administrator's rule, for a warning.
    pub origin: String,
}

impl Restriction {
    /// Returns true if `rule` would open one of the restricted ports.
    pub fn is_widened_by(&self, rule: &FirewallRule) -> bool {
        let own = self.ports.ports;
        matches!(rule, FirewallRule::Port { ports, protocol }
            if *protocol == self.ports.protocol && ports.first <= own.last && own.first <= ports.last)
    }
}

/// The required rules that smartup does not add, each with the rule of the administrator.
#[derive(Debug, Default)]
pub(crate) struct OmittedRules(Vec<(FirewallRule, String)>);

impl OmittedRules {
    /// Selects the `missing` rules that would widen one of the `restrictions`.
    pub fn select(missing: Vec<FirewallRule>, restrictions: &[Restriction]) -> Self {
        let omitted = missing.into_iter().filter_map(|rule| {
            let found = restrictions.iter().find(|r| r.is_widened_by(&rule))?;
            Some((rule, found.origin.clone()))
        });
        Self(omitted.collect())
    }

    pub fn contains(&self, rule: &FirewallRule) -> bool {
        self.0.iter().any(|(omitted, _)| omitted == rule)
    }

    pub fn warn(&self, reporter: &EventReporter) {
        for (rule, origin) in &self.0 {
            reporter.warn(
                format!("smartup does not open {rule}, because {origin} restricts the port"),
                Some(format!(
                    "make sure that the firewall allows {rule} from all nodes and load balancers. \
                     To allow every source, add `{{port: {rule}, from: anywhere}}` to \
                     `firewall.allow` in cluster.yaml"
                )),
            );
        }
    }
}

/// Returns the value of an attribute in a rich rule, as firewalld prints the rule.
fn attribute<'a>(rich_rule: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = rich_rule.split_once(&format!(" {name}=\""))?;
    rest.split('"').next()
}

pub(crate) fn rich_rule_service(rich_rule: &str) -> Option<&str> {
    attribute(rich_rule, "service name")
}

/// Returns the restrictions of a rich rule (firewalld.richlanguage(5)).
///
/// A rule that rejects or drops is evaluated before the open ports, and therefore remains in force,
/// unless its priority is positive.
pub(crate) fn of_rich_rule(rich_rule: &str, services: &Services) -> Vec<Restriction> {
    let has = |keyword| rich_rule.split(' ').any(|word| word == keyword);
    let is_late = attribute(rich_rule, "priority").is_some_and(|p| !p.starts_with(['-', '0']));
    if !(has("accept") || (is_late && (has("reject") || has("drop")))) {
        return Vec::new();
    }

    let direct = attribute(rich_rule, "port port")
        .zip(attribute(rich_rule, "protocol"))
        .and_then(|(ports, protocol)| format!("{ports}/{protocol}").parse().ok());
    let service = rich_rule_service(rich_rule).and_then(|name| services.get(name));

    let ports = service.into_iter().flat_map(ServiceSettings::port_specs);
    ports
        .chain(direct)
        .map(|ports| Restriction {
            ports,
            origin: format!("the rich rule `{rich_rule}`"),
        })
        .collect()
}

/// Returns the restrictions in ufw's `user.rules` or `user6.rules`. Unlike `ufw show added`, those
/// files contain the ports of application profiles. A rule that denies remains in force, because
/// ufw appends new rules.
pub(crate) fn of_ufw_rules(text: &str) -> Vec<Restriction> {
    let mut found = Vec::new();
    for line in text.lines() {
        let words = line.split_whitespace();
        let options: HashMap<&str, &str> = words.clone().zip(words.skip(1)).collect();
        let option = |name| options.get(name).copied();

        let allows = option("-A").is_some_and(|chain| chain.ends_with("-user-input"))
            && option("-j").is_some_and(|to| to == "ACCEPT" || to.ends_with("-limit-accept"));
        if allows
            && let Some(scope) = ["-s", "-i", "-d"].into_iter().find_map(option)
            && let Some(protocol) = option("-p")
            && let Some(ports) = option("--dport").or(option("--dports"))
        {
            found.extend(ports.replace(':', "-").split(',').filter_map(|ports| {
                Some(Restriction {
                    ports: format!("{ports}/{protocol}").parse().ok()?,
                    origin: format!("the ufw rule for {scope}"),
                })
            }));
        }
    }
    found
}

#[cfg(test)]
mod tests;
