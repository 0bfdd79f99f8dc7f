//! A D-Bus client for firewalld.

pub(crate) mod offline;
pub(crate) mod verified;
pub(crate) mod zone_file;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::time::Duration;

use config::FirewallMode;
use ipnet::IpNet;
use system::{Error, Host, Machine, Result};
use tokio::time::{Instant, sleep};
use zbus::proxy::CacheProperties;
use zbus::{Connection, OwnedObjectPath, proxy};

use crate::binaries::{has_nft, list_table};
use crate::hints::mode_option;
use crate::restrictions::{Restriction, of_rich_rule, rich_rule_service};
use crate::settings::{ActiveZones, ServiceSettings, Services, ZoneSettings};
use crate::{FirewallRule, PortProtocol, PortRange, RuleState};

pub(crate) const UNIT: &str = "firewalld.service";
const CONFIG: &str = "/etc/firewalld/firewalld.conf";
/// The nftables table of firewalld, in the family `inet`.
const TABLE: &str = "firewalld";
/// The firewalld zone for the pod and service networks.
pub(crate) const TRUSTED: &str = "trusted";
/// The timeout for a D-Bus call to firewalld. A call normally takes milliseconds. A change takes 1
/// to 2 s if netfilter is busy.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that a started firewalld has to register its D-Bus name. An idle host needs about 2 s.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);
const REGISTRATION_INTERVAL: Duration = Duration::from_millis(200);
const BUS_NAME: &str = "org.fedoraproject.FirewallD1";

#[proxy(
    interface = "org.freedesktop.DBus",
    default_service = "org.freedesktop.DBus",
    default_path = "/org/freedesktop/DBus"
)]
trait Bus {
    fn name_has_owner(&self, name: &str) -> zbus::Result<bool>;
}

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

/// The D-Bus interface for the runtime configuration of firewalld, which applies until the next
/// reload.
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

/// The D-Bus interface for the permanent configuration of a firewalld zone, which applies from the
/// next reload.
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

/// The firewalld configuration to read or change: runtime or permanent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConfigTarget {
    /// The runtime configuration of firewalld, which applies until the next reload.
    Runtime,
    /// The permanent configuration of firewalld, which applies from the next reload.
    Permanent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RuleAction {
    Add,
    Remove,
}

/// A D-Bus connection to a running firewalld.
pub(crate) struct Firewalld<'a> {
    main: MainProxy<'a>,
    runtime: RuntimeProxy<'a>,
    config: ConfigProxy<'a>,
    bus: &'a Connection,
}

/// The runtime and permanent settings of one firewalld zone.
struct ZoneState {
    runtime: ZoneSettings,
    permanent: ZoneSettings,
}

impl ZoneState {
    /// Returns whether the runtime and the permanent configuration, in that order, allow the
    /// traffic of `rule`.
    fn rule_coverage(&self, rule: &FirewallRule, services: &Services) -> [bool; 2] {
        [&self.runtime, &self.permanent].map(|s| s.allows(rule, services))
    }
}

/// Returns true if firewalld has registered its D-Bus name. Since firewalld 2.5.0, systemd reports
/// the unit as active before that.
pub(crate) async fn is_registered(host: &Host) -> Result<bool> {
    let bus = host.systemd.bus().await?;
    let query = async {
        let builder = BusProxy::builder(bus).cache_properties(CacheProperties::No);
        builder.build().await?.name_has_owner(BUS_NAME).await
    };
    call_firewalld("cannot look up firewalld on D-Bus", query).await
}

impl<'a> Firewalld<'a> {
    /// Connects to firewalld. Waits up to 60 s if firewalld is still starting.
    ///
    /// # Errors
    /// Fails if firewalld is not running, or does not register its D-Bus name in that time.
    pub async fn connect(host: &'a Host) -> Result<Self> {
        let deadline = Instant::now() + REGISTRATION_TIMEOUT;
        while !is_registered(host).await? {
            if Instant::now() >= deadline || !host.systemd.is_running(UNIT).await? {
                return Err(Error::failed("firewalld is not available on D-Bus")
                    .hint("check /var/log/firewalld and `journalctl -u firewalld`"));
            }
            sleep(REGISTRATION_INTERVAL).await;
        }

        let bus = host.systemd.bus().await?;
        let message = "cannot connect to firewalld over D-Bus";
        Ok(Self {
            // A property cache would fetch all properties and subscribe to property changes.
            main: call_firewalld(
                message,
                MainProxy::builder(bus)
                    .cache_properties(CacheProperties::No)
                    .build(),
            )
            .await?,
            runtime: call_firewalld(
                message,
                RuntimeProxy::builder(bus)
                    .cache_properties(CacheProperties::No)
                    .build(),
            )
            .await?,
            config: call_firewalld(
                message,
                ConfigProxy::builder(bus)
                    .cache_properties(CacheProperties::No)
                    .build(),
            )
            .await?,
            bus,
        })
    }

    /// Returns the state of the firewalld daemon: `INIT` during startup, `RUNNING` after the rules
    /// were loaded into the kernel, or `FAILED` if loading the rules failed.
    pub async fn daemon_state(&self) -> Result<String> {
        call_firewalld("cannot read the state of firewalld", self.main.state()).await
    }

    /// Returns the ports that the runtime or the permanent configuration of a firewalld zone opens
    /// directly, without the ports of the zone's services.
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
        let message = "cannot list the active firewalld zones";
        call_firewalld(message, self.runtime.get_active_zones())
            .await
            .map(ActiveZones)
    }

    async fn permanent_zone(&self, zone: &str) -> Result<PermanentProxy<'a>> {
        let message = format!("cannot read firewalld zone {zone}");
        let path = call_firewalld(&message, self.config.get_zone_by_name(zone)).await?;
        let proxy = async {
            PermanentProxy::builder(self.bus)
                .path(path)
                .cache_properties(CacheProperties::No)
                .build()
                .await
        };
        call_firewalld(&message, proxy).await
    }

    /// Reads the runtime and permanent settings of a zone. If the relevant runtime settings are
    /// already known, pass `runtime` to save a D-Bus call.
    async fn read_zone(&self, zone: &str, runtime: Option<ZoneSettings>) -> Result<ZoneState> {
        let message = format!("cannot read firewalld zone {zone}");
        let runtime = match runtime {
            Some(runtime) => runtime,
            None => call_firewalld(&message, self.runtime.get_zone_settings2(zone)).await?,
        };
        let permanent =
            call_firewalld(&message, self.permanent_zone(zone).await?.get_settings2()).await?;
        Ok(ZoneState { runtime, permanent })
    }

    /// Returns the state of each rule in each zone that requires the rule. Source networks belong
    /// in the trusted zone. Other rules belong in the zone of `interface`, and in each zone with a
    /// source that overlaps `subnets`, because source zones take precedence over interface zones
    /// (firewalld.zones(5)).
    ///
    /// This function minimizes D-Bus calls. firewalld queries polkit for each call, which takes
    /// longer than the call itself.
    pub async fn rule_states(
        &self,
        rules: &[FirewallRule],
        interface: &str,
        subnets: &[IpNet],
    ) -> Result<Vec<RuleState>> {
        let active = self.active_zones().await?;
        let mut zones = active.claiming_subnets(subnets);
        zones.insert(self.zone_of_interface(&active, interface).await?);

        let mut zone_states: BTreeMap<&str, ZoneState> = BTreeMap::new();
        for zone in &zones {
            zone_states.insert(zone, self.read_zone(zone, None).await?);
        }
        if !zones.contains(TRUSTED) && rules.iter().any(FirewallRule::is_source) {
            let sources = active.source_settings(TRUSTED);
            zone_states.insert(TRUSTED, self.read_zone(TRUSTED, Some(sources)).await?);
        }

        let pairs = || {
            let pairs = rules.iter().flat_map(|rule| {
                zone_states
                    .iter()
                    .map(move |(zone, zone_state)| (rule, *zone, zone_state))
            });
            pairs.filter(|(rule, zone, _)| belongs_in_zone(rule, zone, &zones))
        };

        // The zones usually contain the rules directly, which saves the calls that read the
        // services.
        let no_services = Services::new();
        let services = if pairs()
            .all(|(rule, _, zone_state)| zone_state.rule_coverage(rule, &no_services) == [true; 2])
        {
            no_services
        } else {
            self.read_services(&zone_states).await?
        };

        let state = |(rule, zone, zone_state): (&FirewallRule, &str, &ZoneState)| {
            let [runtime, permanent] = zone_state.rule_coverage(rule, &services).map(Some);
            RuleState {
                zone: Some(zone.to_owned()),
                rule: rule.clone(),
                runtime,
                permanent,
            }
        };
        Ok(pairs().map(state).collect())
    }

    async fn zone_of_interface(&self, active: &ActiveZones, interface: &str) -> Result<String> {
        if let Some(zone) = active.zone_of_interface(interface) {
            return Ok(zone.to_owned());
        }

        let message = "cannot read the default firewalld zone";
        call_firewalld(message, self.main.get_default_zone()).await
    }

    /// Returns the rules that allow a port on `interface` only for some clients: rich rules, and
    /// the ports of zones with source addresses. `is_own` identifies the ports that smartup has
    /// opened in a zone.
    pub async fn restrictions(
        &self,
        interface: &str,
        is_own: impl Fn(&str, &Restriction) -> bool,
    ) -> Result<Vec<Restriction>> {
        let active = self.active_zones().await?;
        let interface_zone = self.zone_of_interface(&active, interface).await?;
        let source_zones = active.0.keys().filter(|zone| active.has_sources(zone));

        let mut zones = BTreeMap::new();
        for zone in source_zones.chain([&interface_zone]) {
            zones.insert(zone.as_str(), self.read_zone(zone, None).await?);
        }
        let services = self.read_services(&zones).await?;

        let mut found = Vec::new();
        for (zone, state) in zones {
            for settings in [state.runtime, state.permanent] {
                found.extend(
                    settings
                        .rich_rules()
                        .flat_map(|r| of_rich_rule(r, &services)),
                );

                let open = settings
                    .port_specs(&services)
                    .into_iter()
                    .map(|ports| Restriction {
                        ports,
                        origin: format!("the firewalld zone {zone}"),
                    });
                found.extend(open.filter(|open| zone != interface_zone && !is_own(zone, open)));
            }
        }
        Ok(found)
    }

    async fn read_services(&self, zones: &BTreeMap<&str, ZoneState>) -> Result<Services> {
        let mut names = BTreeSet::new();
        for settings in zones.values().flat_map(|z| [&z.runtime, &z.permanent]) {
            names.extend(settings.services().iter().map(String::as_str));
            names.extend(settings.rich_rules().filter_map(rich_rule_service));
        }

        let mut services = Services::new();
        for name in names {
            match with_timeout(self.main.get_service_settings2(name)).await? {
                Ok(service) => _ = services.insert(name.to_owned(), service),
                // A zone can refer to an undefined service, which allows no traffic.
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

    /// Returns the firewalld zone to which a source network is bound, or `None` if the network is
    /// unbound. firewalld binds each network to at most one zone.
    pub async fn zone_of_source(&self, net: &IpNet) -> Result<Option<String>> {
        let zone = call_firewalld(
            "cannot look up the firewalld zone of a source network",
            self.runtime.get_zone_of_source(&net.to_string()),
        )
        .await?;
        Ok((!zone.is_empty()).then_some(zone))
    }

    /// Adds or removes a rule in a firewalld zone. Returns false if the zone already had the
    /// desired state.
    pub async fn change_rule(
        &self,
        action: RuleAction,
        rule: &FirewallRule,
        zone: &str,
        target: ConfigTarget,
    ) -> Result<bool> {
        let result = match target {
            ConfigTarget::Runtime => {
                let proxy = &self.runtime;
                let call = async {
                    match (action, rule) {
                        (RuleAction::Add, FirewallRule::Port { ports, protocol }) => {
                            proxy
                                .add_port(zone, &ports.to_string(), protocol.as_str(), 0)
                                .await
                        }
                        (RuleAction::Remove, FirewallRule::Port { ports, protocol }) => {
                            proxy
                                .remove_port(zone, &ports.to_string(), protocol.as_str())
                                .await
                        }
                        (RuleAction::Add, FirewallRule::Vrrp) => {
                            proxy.add_rich_rule(zone, FirewallRule::VRRP, 0).await
                        }
                        (RuleAction::Remove, FirewallRule::Vrrp) => {
                            proxy.remove_rich_rule(zone, FirewallRule::VRRP).await
                        }
                        (RuleAction::Add, FirewallRule::Source { net }) => {
                            proxy.add_source(zone, &net.to_string()).await
                        }
                        (RuleAction::Remove, FirewallRule::Source { net }) => {
                            proxy.remove_source(zone, &net.to_string()).await
                        }
                    }
                };
                with_timeout(call).await?.map(|_| ())
            }
            ConfigTarget::Permanent => {
                let proxy = match self.permanent_zone(zone).await {
                    Ok(proxy) => proxy,
                    // A deleted zone has no rule to remove.
                    Err(e)
                        if action == RuleAction::Remove && e.chain().contains("INVALID_ZONE") =>
                    {
                        return Ok(false);
                    }
                    Err(e) => return Err(e),
                };
                let call = async {
                    match (action, rule) {
                        (RuleAction::Add, FirewallRule::Port { ports, protocol }) => {
                            proxy.add_port(&ports.to_string(), protocol.as_str()).await
                        }
                        (RuleAction::Remove, FirewallRule::Port { ports, protocol }) => {
                            proxy
                                .remove_port(&ports.to_string(), protocol.as_str())
                                .await
                        }
                        (RuleAction::Add, FirewallRule::Vrrp) => {
                            proxy.add_rich_rule(FirewallRule::VRRP).await
                        }
                        (RuleAction::Remove, FirewallRule::Vrrp) => {
                            proxy.remove_rich_rule(FirewallRule::VRRP).await
                        }
                        (RuleAction::Add, FirewallRule::Source { net }) => {
                            proxy.add_source(&net.to_string()).await
                        }
                        (RuleAction::Remove, FirewallRule::Source { net }) => {
                            proxy.remove_source(&net.to_string()).await
                        }
                    }
                };
                with_timeout(call).await?
            }
        };

        match result {
            Ok(()) => Ok(true),
            Err(e) => match (action, error_code(&e)) {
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

/// Returns true if a running firewalld has lost its nftables table. firewalld 1.3 does not notice
/// `nft flush ruleset`, and keeps reporting its rules.
///
/// Call this function after a D-Bus call, which returns only after firewalld has loaded its rules.
pub(crate) async fn was_flushed(machine: &Machine) -> bool {
    can_list_table(machine) && matches!(list_table(machine, TABLE).await, Ok(None))
}

/// Returns the listing of firewalld's nftables table, or `None` if there is no readable table.
pub(crate) async fn kernel_rules(machine: &Machine) -> Option<String> {
    if !can_list_table(machine) {
        return None;
    }
    list_table(machine, TABLE).await.ok().flatten()
}

fn can_list_table(machine: &Machine) -> bool {
    let config = machine.fs.read_to_string(CONFIG).unwrap_or_default();
    uses_nftables(&config) && matches!(has_nft(machine), Ok(true))
}

/// Returns true unless firewalld.conf(5) selects the iptables backend.
fn uses_nftables(config: &str) -> bool {
    !config
        .lines()
        .filter_map(|line| line.split_once('='))
        .any(|(key, value)| {
            key.trim() == "FirewallBackend" && value.trim().eq_ignore_ascii_case("iptables")
        })
}

/// Returns true if a rule belongs in `zone`. A source network belongs in the trusted zone, and
/// every other rule belongs in each of `zones`.
fn belongs_in_zone(rule: &FirewallRule, zone: &str, zones: &BTreeSet<String>) -> bool {
    if rule.is_source() {
        zone == TRUSTED
    } else {
        zones.contains(zone)
    }
}

/// Returns the error code at the start of a firewalld error message, for example `ALREADY_ENABLED`
/// in `ALREADY_ENABLED: '9443:tcp' already in 'public'`.
fn error_code(error: &zbus::Error) -> Option<&str> {
    let text = error.description()?;
    let code = text.split(':').next()?.trim();
    (!code.is_empty() && code.bytes().all(|b| b.is_ascii_uppercase() || b == b'_')).then_some(code)
}

fn call_error(message: &str, error: &zbus::Error) -> Error {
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
    Error::failed(message).because(error.clone()).hint(hint)
}

async fn with_timeout<T>(future: impl Future<Output = zbus::Result<T>>) -> Result<zbus::Result<T>> {
    tokio::time::timeout(CALL_TIMEOUT, future)
        .await
        .map_err(|_| {
            Error::failed(format!(
                "firewalld did not respond within {}s",
                CALL_TIMEOUT.as_secs()
            ))
            .hint("run `systemctl restart firewalld`")
        })
}

async fn call_firewalld<T>(
    message: &str,
    future: impl Future<Output = zbus::Result<T>>,
) -> Result<T> {
    with_timeout(future)
        .await?
        .map_err(|e| call_error(message, &e))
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
