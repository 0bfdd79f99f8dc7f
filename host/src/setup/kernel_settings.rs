//! The kernel modules and sysctls that a node needs.

use config::InterfaceName;
use system::{
    FileStep, Host, Machine, ModulesStep, PreflightFinding, Result, Route, StateChange, Step as _,
    StepPlan, StepState, SysctlStep, read_sysctl, swap_sysctl_separators,
};
use templates::kernel::{KernelModules, SysctlFile, SysctlSetting};

use crate::Membership;
use crate::setup::boot_overrides::{self, assignments};

const MODULES: [&str; 2] = ["overlay", "br_netfilter"];
const MODULES_FILE: &str = "/etc/modules-load.d/smartup.conf";
const SYSCTL_FILE: &str = "/etc/sysctl.d/90-smartup.conf";

/// The kernel modules and sysctls that this host needs as a node.
pub(crate) struct KernelSettings {
    modules: ModulesStep,
    sysctls: SysctlStep,
}

impl KernelSettings {
    /// Determines the kernel modules and sysctls for this host. If the node or a network of the
    /// cluster uses IPv6, this function also reads `accept_ra` from the kernel, and the present
    /// sysctl file.
    pub(crate) fn of(host: &Host, membership: &Membership) -> Result<Self> {
        let facts = &host.facts;
        let uses_ipv6 = membership.node_ip.is_ipv6()
            || membership
                .networks
                .iter()
                .any(|network| network.addr().is_ipv6());

        let mut settings = enabled(["net.ipv4.ip_forward", "net.bridge.bridge-nf-call-iptables"]);
        if uses_ipv6 {
            let present = host.fs.read_text(SYSCTL_FILE)?.unwrap_or_default();
            let interfaces = facts.links.iter().map(|link| &link.name);
            let ipv6 = ipv6_settings(interfaces, &facts.routes, &present, |key| {
                read_sysctl(host, key)
            });
            settings.extend(ipv6?);
        }

        Ok(Self {
            modules: ModulesStep {
                modules: MODULES.map(str::to_owned).into(),
            },
            sysctls: SysctlStep { settings },
        })
    }

    /// Returns the steps that load the kernel modules and set the sysctls, now and at every boot.
    ///
    /// # Errors
    /// Fails if a file cannot be rendered.
    pub(crate) fn plan(&self) -> Result<StepPlan> {
        let modules = KernelModules {
            modules: &self.modules.modules,
        };
        let sysctls = SysctlFile {
            settings: self
                .sysctls
                .settings
                .iter()
                .map(|(key, value)| SysctlSetting { key, value })
                .collect(),
        };

        let mut plan = StepPlan::default();
        plan.push(FileStep::new(MODULES_FILE, modules.render()?));
        plan.push(self.modules.clone());
        plan.push(FileStep::new(SYSCTL_FILE, sysctls.render()?));
        plan.push(self.sysctls.clone());
        Ok(plan)
    }

    /// Compares the modules and sysctls with the running kernel, and returns the missing changes.
    ///
    /// # Errors
    /// Fails if a sysctl cannot be read.
    pub(crate) async fn drift(&self, host: &Host) -> Result<Vec<StateChange>> {
        let states = [
            self.modules.check(host).await?,
            self.sysctls.check(host).await?,
        ];
        Ok(states
            .into_iter()
            .flat_map(|state| match state {
                StepState::InSync => Vec::new(),
                StepState::Drifted(changes) => changes,
            })
            .collect())
    }

    /// Runs the check `boot-settings`. Returns one warning for each setting that another file will
    /// override at the next boot, or a single successful finding.
    pub(crate) async fn boot_findings(&self, machine: &Machine) -> Vec<PreflightFinding> {
        boot_overrides::find(
            machine,
            SYSCTL_FILE,
            &self.sysctls.settings,
            &self.modules.modules,
        )
        .await
    }
}

fn enabled(keys: [&str; 2]) -> Vec<(String, String)> {
    keys.map(|key| (key.to_owned(), "1".to_owned())).into()
}

/// Returns the IPv6 sysctls in the order in which they must be set. `present` is the text of
/// smartup's sysctl file, and `read` returns the value of a sysctl in the kernel.
///
/// When forwarding is enabled, the kernel deletes the default routes that it learned from router
/// advertisements, unless the interface has `accept_ra=2`. An interface with `accept_ra=0` stays
/// unchanged, because a daemon such as NetworkManager processes its advertisements.
fn ipv6_settings<'a>(
    interfaces: impl Iterator<Item = &'a InterfaceName>,
    routes: &[Route],
    present: &str,
    read: impl Fn(&str) -> Result<Option<String>>,
) -> Result<Vec<(String, String)>> {
    let mut settings = Vec::new();
    for interface in interfaces {
        let name = swap_sysctl_separators(interface.as_str());
        let key = format!("net.ipv6.conf.{name}.accept_ra");

        let has_route = routes.iter().any(|route| {
            route.from_ra && route.is_default() && route.interface.as_ref() == Some(interface)
        });
        // The route expires while the router is down. The setting must outlast that.
        let is_listed = assignments(present).any(|(listed, _)| listed == key);
        if (has_route || is_listed) && matches!(read(&key)?.as_deref(), Some("1" | "2")) {
            settings.push((key, "2".to_owned()));
        }
    }

    // The order of the interfaces can change between boots.
    settings.sort();
    settings.extend(enabled([
        "net.ipv6.conf.all.forwarding",
        "net.bridge.bridge-nf-call-ip6tables",
    ]));
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORWARDING: [&str; 2] = [
        "net.ipv6.conf.all.forwarding=1",
        "net.bridge.bridge-nf-call-ip6tables=1",
    ];

    fn route(destination: &str, interface: &str, from_ra: bool) -> Route {
        Route {
            destination: destination.parse().unwrap(),
            interface: Some(interface.parse().unwrap()),
            metric: 1024,
            from_ra,
        }
    }

    fn settings(routes: &[Route], present: &str, accept_ra: &str) -> Vec<String> {
        let names: [InterfaceName; 2] = ["eth0", "eth0.100"].map(|name| name.parse().unwrap());
        ipv6_settings(names.iter(), routes, present, |_| {
            Ok(Some(accept_ra.to_owned()))
        })
        .unwrap()
        .into_iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect()
    }

    #[test]
    fn an_advertised_default_route_is_protected_before_forwarding_is_enabled() {
        let routes = [route("::/0", "eth0.100", true)];
        for accept_ra in ["1", "2"] {
            let found = settings(&routes, "", accept_ra);
            assert_eq!(found[0], "net.ipv6.conf.eth0/100.accept_ra=2");
            assert_eq!(found[1..], FORWARDING);
        }
    }

    #[test]
    fn other_routes_and_routes_of_a_daemon_need_no_setting() {
        let others = [
            route("::/0", "eth0", false),
            route("fd00::/64", "eth0", true),
        ];
        assert_eq!(settings(&others, "", "1"), FORWARDING);
        assert_eq!(
            settings(&[route("::/0", "eth0", true)], "", "0"),
            FORWARDING
        );
    }

    #[test]
    fn the_setting_outlasts_the_route_but_not_the_interface() {
        let present = "net.ipv6.conf.eth0.accept_ra = 2\nnet.ipv6.conf.eth9.accept_ra = 2\n";
        let found = settings(&[], present, "2");
        assert_eq!(found[0], "net.ipv6.conf.eth0.accept_ra=2");
        assert_eq!(found[1..], FORWARDING);
    }
}
