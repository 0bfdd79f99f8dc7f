//! firewalld over D-Bus.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::time::Duration;

use cluster::FirewallMode;
use engine::{Error, Host, Result};
use ipnet::IpNet;
use zbus::proxy::CacheProperties;
use zbus::{Connection, OwnedObjectPath, proxy};

use crate::backend::mode_option;
use crate::binaries::{has_nft, list_table};
use crate::settings::{ActiveZones, ServiceSettings, Services, ZoneSettings};
use crate::{FirewallRule, PortProtocol, PortRange, RuleState};

/// firewalld's unit.
pub(crate) const UNIT: &str = "firewalld.service";
const CONFIG: &str = "/etc/firewalld/firewalld.conf";
/// The nftables table of firewalld, in the family `inet`.
const TABLE: &str = "firewalld";
/// Zone of pods and services.
pub(crate) const TRUSTED: &str = "trusted";
/// An answer takes milliseconds; a change that must wait for a busy netfilter, a second or two.
const LIMIT: Duration = Duration::from_secs(20);

#[proxy(
    interface = "org.fedoraproject.FirewallD1",
    default_service = "org.fedoraproject.FirewallD1",
    default_path = "/org/fedoraproject/FirewallD1"
)]
trait Main {
    #[zbus(property(emits_changed_signal = "false"), name = "state")]
    fn state(&self) -> zbus::Result<String>;
    #[zbus(name = "getDefaultZone")]
    fn get_default_zone(&self) -> zbus::Result<String>;
    #[zbus(name = "getServiceSettings2")]
    fn get_service_settings2(&self, service: &str) -> zbus::Result<ServiceSettings>;
}

/// Runtime configuration, which holds until the next reload.
#[proxy(
    interface = "org.fedoraproject.FirewallD1.zone",
    default_service = "org.fedoraproject.FirewallD1",
    default_path = "/org/fedoraproject/FirewallD1"
)]
trait Runtime {
    #[zbus(name = "getActiveZones")]
    fn get_active_zones(&self) -> zbus::Result<HashMap<String, HashMap<String, Vec<String>>>>;
    #[zbus(name = "getZoneOfSource")]
    fn get_zone_of_source(&self, source: &str) -> zbus::Result<String>;
    #[zbus(name = "getZoneSettings2")]
    fn get_zone_settings2(&self, zone: &str) -> zbus::Result<ZoneSettings>;
    #[zbus(name = "addPort")]
    fn add_port(
        &self,
        zone: &str,
        port: &str,
        protocol: &str,
        timeout: i32,
    ) -> zbus::Result<String>;
    #[zbus(name = "removePort")]
    fn remove_port(&self, zone: &str, port: &str, protocol: &str) -> zbus::Result<String>;
    #[zbus(name = "addRichRule")]
    fn add_rich_rule(&self, zone: &str, rule: &str, timeout: i32) -> zbus::Result<String>;
    #[zbus(name = "removeRichRule")]
    fn remove_rich_rule(&self, zone: &str, rule: &str) -> zbus::Result<String>;
    #[zbus(name = "addSource")]
    fn add_source(&self, zone: &str, source: &str) -> zbus::Result<String>;
    #[zbus(name = "removeSource")]
    fn remove_source(&self, zone: &str, source: &str) -> zbus::Result<String>;
}

#[proxy(
    interface = "org.fedoraproject.FirewallD1.config",
    default_service = "org.fedoraproject.FirewallD1",
    default_path = "/org/fedoraproject/FirewallD1/config"
)]
trait Config {
    #[zbus(name = "getZoneByName")]
    fn get_zone_by_name(&self, zone: &str) -> zbus::Result<OwnedObjectPath>;
}

/// Permanent configuration, which holds from the next reload on.
#[proxy(
    interface = "org.fedoraproject.FirewallD1.config.zone",
    default_service = "org.fedoraproject.FirewallD1"
)]
trait Permanent {
    #[zbus(name = "getSettings2")]
    fn get_settings2(&self) -> zbus::Result<ZoneSettings>;
    #[zbus(name = "addPort")]
    fn add_port(&self, port: &str, protocol: &str) -> zbus::Result<()>;
    #[zbus(name = "removePort")]
    fn remove_port(&self, port: &str, protocol: &str) -> zbus::Result<()>;
    #[zbus(name = "addRichRule")]
    fn add_rich_rule(&self, rule: &str) -> zbus::Result<()>;
    #[zbus(name = "removeRichRule")]
    fn remove_rich_rule(&self, rule: &str) -> zbus::Result<()>;
    #[zbus(name = "addSource")]
    fn add_source(&self, source: &str) -> zbus::Result<()>;
    #[zbus(name = "removeSource")]
    fn remove_source(&self, source: &str) -> zbus::Result<()>;
}

/// Which of firewalld's two configurations a change goes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConfigTarget {
    /// The runtime configuration, which holds until a reload.
    Runtime,
    /// The permanent configuration, which holds after a reload.
    Permanent,
}

/// Change to a rule: add or take away.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RuleAction {
    Add,
    Remove,
}

/// A firewalld that runs.
pub(crate) struct Firewalld<'a> {
    main: MainProxy<'a>,
    runtime: RuntimeProxy<'a>,
    config: ConfigProxy<'a>,
    bus: &'a Connection,
}

/// The zones that count for some rules, in both configurations.
struct ZoneState {
    runtime: ZoneSettings,
    permanent: ZoneSettings,
}

impl ZoneState {
    /// Coverage of a rule: by the runtime configuration, and by the permanent one.
    fn rule_coverage(&self, rule: &FirewallRule, services: &Services) -> [bool; 2] {
        [&self.runtime, &self.permanent].map(|s| s.lets_in(rule, services))
    }
}

impl<'a> Firewalld<'a> {
    pub async fn connect(host: &'a Host) -> Result<Self> {
        let bus = host.systemd.bus();
        let what = "cannot connect to firewalld over D-Bus";
        Ok(Self {
            // without a cache: it would ask for all properties, and listen to their changes
            main: call_firewalld(
                what,
                MainProxy::builder(bus)
                    .cache_properties(CacheProperties::No)
                    .build(),
            )
            .await?,
            runtime: call_firewalld(
                what,
                RuntimeProxy::builder(bus)
                    .cache_properties(CacheProperties::No)
                    .build(),
            )
            .await?,
            config: call_firewalld(
                what,
                ConfigProxy::builder(bus)
                    .cache_properties(CacheProperties::No)
                    .build(),
            )
            .await?,
            bus,
        })
    }

    /// `RUNNING` when the rules are in the kernel; `INIT` before, `FAILED` when they could not be
    /// put there.
    pub async fn daemon_state(&self) -> Result<String> {
        call_firewalld("cannot read the state of firewalld", self.main.state()).await
    }

    /// Returns the ports that one configuration of `zone` opens directly.
    pub async fn open_ports(
        &self,
        zone: &str,
        protocol: PortProtocol,
        target: ConfigTarget,
    ) -> Result<Vec<PortRange>> {
        let state = self.read_zone(zone, None).await?;
        Ok(match target {
            ConfigTarget::Runtime => state.runtime.ports(protocol),
            ConfigTarget::Permanent => state.permanent.ports(protocol),
        })
    }

    async fn active_zones(&self) -> Result<ActiveZones> {
        let what = "cannot list the active firewalld zones";
        let zones = call_firewalld(what, self.runtime.get_active_zones()).await;
        zones.map(ActiveZones)
    }

    async fn permanent_zone(&self, zone: &str) -> Result<PermanentProxy<'a>> {
        let what = format!("cannot read firewalld zone {zone}");
        let path = call_firewalld(&what, self.config.get_zone_by_name(zone)).await?;
        let proxy = async {
            PermanentProxy::builder(self.bus)
                .path(path)
                .cache_properties(CacheProperties::No)
                .build()
                .await
        };
        call_firewalld(&what, proxy).await
    }

    /// `runtime`: as much of its runtime configuration as is needed, where that is known already.
    async fn read_zone(&self, zone: &str, runtime: Option<ZoneSettings>) -> Result<ZoneState> {
        let what = format!("cannot read firewalld zone {zone}");
        let runtime = match runtime {
            Some(runtime) => runtime,
            None => call_firewalld(&what, self.runtime.get_zone_settings2(zone)).await?,
        };
        let permanent =
            call_firewalld(&what, self.permanent_zone(zone).await?.get_settings2()).await?;
        Ok(ZoneState { runtime, permanent })
    }

    /// Each rule in each zone that it is needed in, and whether it is there. Networks belong in the
    /// trusted zone. Other rules belong in the zone of `interface`, and in those that claim
    /// addresses of `subnets` as their sources, which goes before it (firewalld.zones(5)).
    ///
    /// Calls are few: firewalld asks polkit at each one, which costs more than the answer.
    pub async fn rule_states(
        &self,
        rules: &[FirewallRule],
        interface: &str,
        subnets: &[IpNet],
    ) -> Result<Vec<RuleState>> {
        let active = self.active_zones().await?;
        let mut zones = active.claiming_subnets(subnets);
        if let Some(zone) = active.zone_of_interface(interface) {
            zones.insert(zone.to_owned());
        } else {
            let what = "cannot read the default firewalld zone";
            zones.insert(call_firewalld(what, self.main.get_default_zone()).await?);
        }
        let mut read: BTreeMap<&str, ZoneState> = BTreeMap::new();
        for zone in &zones {
            read.insert(zone, self.read_zone(zone, None).await?);
        }
        if !zones.contains(TRUSTED) && rules.iter().any(FirewallRule::is_source) {
            let sources = active.source_settings(TRUSTED);
            read.insert(TRUSTED, self.read_zone(TRUSTED, Some(sources)).await?);
        }
        let each = || {
            let each = rules
                .iter()
                .flat_map(|rule| read.iter().map(move |(zone, of)| (rule, *zone, of)));
            each.filter(|(rule, zone, _)| belongs_in_zone(rule, zone, &zones))
        };
        // mostly the rules are there themselves, and no service needs to be asked for
        let none = Services::new();
        let services = if each().all(|(rule, _, of)| of.rule_coverage(rule, &none) == [true; 2]) {
            none
        } else {
            self.read_services(&read).await?
        };
        let state = |(rule, zone, of): (&FirewallRule, &str, &ZoneState)| {
            let [runtime, permanent] = of.rule_coverage(rule, &services).map(Some);
            RuleState {
                zone: Some(zone.to_owned()),
                rule: rule.clone(),
                runtime,
                permanent,
            }
        };
        Ok(each().map(state).collect())
    }

    /// The services that these zones let in.
    async fn read_services(&self, zones: &BTreeMap<&str, ZoneState>) -> Result<Services> {
        let names: BTreeSet<&String> = zones
            .values()
            .flat_map(|z| z.runtime.services().iter().chain(z.permanent.services()))
            .collect();
        let mut services = Services::new();
        for name in names {
            match with_timeout(self.main.get_service_settings2(name)).await? {
                Ok(service) => _ = services.insert(name.clone(), service),
                // a zone may name a service that nobody defined; it lets nothing in
                Err(e) if error_code(&e) == Some("INVALID_SERVICE") => {}
                Err(e) => {
                    return Err(call_error(
                        &format!("cannot read firewalld service {name}"),
                        &e,
                    ));
                }
            }
        }
        Ok(services)
    }

    /// Another zone that a network is bound to: firewalld takes each network in one zone only.
    pub async fn zone_of_source(&self, net: &IpNet) -> Result<Option<String>> {
        let zone = call_firewalld(
            "cannot look up the firewalld zone of a source network",
            self.runtime.get_zone_of_source(&net.to_string()),
        )
        .await?;
        Ok((!zone.is_empty()).then_some(zone))
    }

    /// Adds or removes a rule. Answers whether that changed anything: false when it was so already.
    pub async fn change_rule(
        &self,
        what: RuleAction,
        rule: &FirewallRule,
        zone: &str,
        of: ConfigTarget,
    ) -> Result<bool> {
        let result = match of {
            ConfigTarget::Runtime => {
                let p = &self.runtime;
                let done = async {
                    match (what, rule) {
                        (RuleAction::Add, FirewallRule::Port { ports, protocol }) => {
                            p.add_port(zone, &ports.to_string(), protocol.as_str(), 0)
                                .await
                        }
                        (RuleAction::Remove, FirewallRule::Port { ports, protocol }) => {
                            p.remove_port(zone, &ports.to_string(), protocol.as_str())
                                .await
                        }
                        (RuleAction::Add, FirewallRule::Vrrp) => {
                            p.add_rich_rule(zone, FirewallRule::VRRP, 0).await
                        }
                        (RuleAction::Remove, FirewallRule::Vrrp) => {
                            p.remove_rich_rule(zone, FirewallRule::VRRP).await
                        }
                        (RuleAction::Add, FirewallRule::Source { net }) => {
                            p.add_source(zone, &net.to_string()).await
                        }
                        (RuleAction::Remove, FirewallRule::Source { net }) => {
                            p.remove_source(zone, &net.to_string()).await
                        }
                    }
                };
                with_timeout(done).await?.map(|_| ())
            }
            ConfigTarget::Permanent => {
                let p = match self.permanent_zone(zone).await {
                    Ok(p) => p,
                    // a zone that is gone holds no rule
                    Err(_) if what == RuleAction::Remove => return Ok(false),
                    Err(e) => return Err(e),
                };
                let done = async {
                    match (what, rule) {
                        (RuleAction::Add, FirewallRule::Port { ports, protocol }) => {
                            p.add_port(&ports.to_string(), protocol.as_str()).await
                        }
                        (RuleAction::Remove, FirewallRule::Port { ports, protocol }) => {
                            p.remove_port(&ports.to_string(), protocol.as_str()).await
                        }
                        (RuleAction::Add, FirewallRule::Vrrp) => {
                            p.add_rich_rule(FirewallRule::VRRP).await
                        }
                        (RuleAction::Remove, FirewallRule::Vrrp) => {
                            p.remove_rich_rule(FirewallRule::VRRP).await
                        }
                        (RuleAction::Add, FirewallRule::Source { net }) => {
                            p.add_source(&net.to_string()).await
                        }
                        (RuleAction::Remove, FirewallRule::Source { net }) => {
                            p.remove_source(&net.to_string()).await
                        }
                    }
                };
                with_timeout(done).await?
            }
        };
        match result {
            Ok(()) => Ok(true),
            Err(e) => match (what, error_code(&e)) {
                (RuleAction::Add, Some("ALREADY_ENABLED" | "ZONE_ALREADY_SET"))
                | (RuleAction::Remove, Some("NOT_ENABLED" | "UNKNOWN_SOURCE" | "INVALID_ZONE")) => {
                    Ok(false)
                }
                (RuleAction::Add, _) => Err(call_error(
                    &format!("cannot allow {rule} in firewalld zone {zone}"),
                    &e,
                )),
                (RuleAction::Remove, _) => Err(call_error(
                    &format!("cannot remove the rule for {rule} from firewalld zone {zone}"),
                    &e,
                )),
            },
        }
    }
}

/// True if a running firewalld has lost its nftables table. firewalld 1.3 does not notice `nft
/// flush ruleset`, and keeps reporting its rules.
///
/// Call this function after a D-Bus call, which returns only after firewalld has loaded its rules.
pub(crate) async fn was_flushed() -> bool {
    can_list_table() && matches!(list_table(TABLE).await, Ok(None))
}

/// Returns the listing of firewalld's nftables table, or `None` if there is no readable table.
pub(crate) async fn kernel_rules() -> Option<String> {
    if !can_list_table() {
        return None;
    }
    list_table(TABLE).await.ok().flatten()
}

fn can_list_table() -> bool {
    let config = std::fs::read_to_string(CONFIG).unwrap_or_default();
    uses_nftables(&config) && has_nft()
}

/// True unless firewalld.conf(5) selects the iptables backend.
fn uses_nftables(config: &str) -> bool {
    !config
        .lines()
        .filter_map(|line| line.split_once('='))
        .any(|(key, value)| {
            key.trim() == "FirewallBackend" && value.trim().eq_ignore_ascii_case("iptables")
        })
}

/// True if a rule belongs in `zone`: a network in the trusted one, any other in each of `zones`.
fn belongs_in_zone(rule: &FirewallRule, zone: &str, zones: &BTreeSet<String>) -> bool {
    if rule.is_source() {
        zone == TRUSTED
    } else {
        zones.contains(zone)
    }
}

/// firewalld's own error code, with which its messages begin:
/// `ALREADY_ENABLED: '9443:tcp' already in 'public'`.
fn error_code(error: &zbus::Error) -> Option<&str> {
    let text = error.description()?;
    let code = text.split(':').next()?.trim();
    (!code.is_empty() && code.bytes().all(|b| b.is_ascii_uppercase() || b == b'_')).then_some(code)
}

fn call_error(what: &str, error: &zbus::Error) -> Error {
    let hint = match error {
        zbus::Error::FDO(e) if matches!(**e, zbus::fdo::Error::UnknownMethod(_)) => {
            format!(
                "upgrade firewalld to version 0.9 or later, or open the required ports manually \
                 and use {}",
                mode_option(FirewallMode::None)
            )
        }
        _ if error_code(error) == Some("ACCESS_DENIED") => {
            "disable firewalld's lockdown mode with `firewall-cmd --lockdown-off`".to_owned()
        }
        _ => "check /var/log/firewalld and `journalctl -u firewalld`".to_owned(),
    };
    Error::failed(what).because(error.clone()).hint(hint)
}

async fn with_timeout<T>(future: impl Future<Output = zbus::Result<T>>) -> Result<zbus::Result<T>> {
    tokio::time::timeout(LIMIT, future).await.map_err(|_| {
        Error::failed(format!(
            "firewalld did not respond within {}s",
            LIMIT.as_secs()
        ))
        .hint("run `systemctl restart firewalld`")
    })
}

async fn call_firewalld<T>(what: &str, future: impl Future<Output = zbus::Result<T>>) -> Result<T> {
    with_timeout(future)
        .await?
        .map_err(|e| call_error(what, &e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nftables_backend_needs_a_table() {
        for config in ["", "FirewallBackend=nftables", "#FirewallBackend=iptables"] {
            assert!(uses_nftables(config), "{config}");
        }
        assert!(!uses_nftables(
            "LogDenied=off\nFirewallBackend = iptables\n"
        ));
    }
}
