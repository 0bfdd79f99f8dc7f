//! Decides which membership a setup records. This module does no I/O.

use std::collections::BTreeSet;

use config::{
    ApiAddress, ContainerRuntime, Endpoint, HEALTH_PORT, HostOptions, HostSettings, InterfaceName,
    Merge as _, NodeName, Role, SetupMode, Subnet, TcpPort, VrrpSettings,
};
use remote::protocol::VrrpWire;
use system::{Error, ErrorReason, HostOption, Result};

use crate::membership::Membership;

/// The inputs from which a setup derives the membership of this host.
pub(crate) struct PlannedMembership<'a> {
    pub(crate) options: &'a HostOptions,
    /// The membership record that the previous setup saved on this host, or `None` if there is no
    /// record.
    pub(crate) saved: Option<&'a Membership>,
    /// The mode on this host, which differs from the mode in `options` if `adopt` adds a new host.
    pub(crate) mode: SetupMode,
    pub(crate) first: bool,
    pub(crate) port: TcpPort,
    pub(crate) interface: InterfaceName,
    /// The IP address of the node, with the prefix length of its subnet.
    pub(crate) address: Subnet,
    pub(crate) node_name: Option<NodeName>,
    /// The container runtime of k3s, if another tool installed k3s.
    pub(crate) adopted_runtime: Option<ContainerRuntime>,
    /// The container runtime that the present k3s settings select.
    pub(crate) configured_runtime: ContainerRuntime,
    pub(crate) vrrp: Option<&'a VrrpSettings>,
}

impl PlannedMembership<'_> {
    /// Returns the membership record that the setup saves on this host. The caller sets the cluster
    /// settings, the network and the CNI, which depend on the k3s settings.
    ///
    /// # Errors
    /// Returns `Invalid` if the VIP does not fit the subnet of a host that runs keepalived, or if
    /// the API port is the health port of a cluster with an endpoint. Refuses to replace Docker,
    /// or the runtime of an adopted host.
    pub(crate) fn decide(self) -> Result<Membership> {
        let api = self.api()?;
        let settings = self.settings()?;
        let options = self.options;
        let saved = self.saved;

        let earlier = if self.mode.is_declarative() {
            None
        } else {
            saved
        };
        let dns_name = if self.mode == SetupMode::Adopt {
            // `adopt` changes no k3s setting, so the certificate would lack a new name.
            saved.and_then(|saved| saved.dns_name.clone())
        } else {
            let previous = earlier.and_then(|earlier| earlier.dns_name.clone());
            options.dns_name.clone().or(previous)
        };

        Ok(Membership {
            role: options.role,
            witness: options.witness,
            first: self.first,
            api,
            dns_name,
            port: self.port,
            interface: self.interface,
            node_name: self.node_name,
            cluster_settings: None,
            node_ip: self.address.addr(),
            settings,
            cni: None,
            networks: saved.map_or_else(Vec::new, |saved| saved.networks.clone()),
            services: saved.map_or_else(BTreeSet::new, |saved| saved.services.clone()),
            vrrp: self.vrrp.map(VrrpWire::from_settings),
            snapshot_recipients: match earlier {
                _ if options.role == Role::Agent => Vec::new(),
                Some(earlier) => earlier.snapshot_recipients.clone(),
                None => options.snapshot_recipients.clone(),
            },
        })
    }

    /// Returns the settings to record. An omitted key selects the default, and an omitted flag keeps
    /// the value of the earlier run.
    fn settings(&self) -> Result<HostSettings> {
        // A host that was set up by hand has no record, but can already use Docker.
        let unrecorded = HostSettings {
            runtime: Some(self.configured_runtime),
            ..HostSettings::default()
        };
        let earlier = self.saved.map_or(&unrecorded, |saved| &saved.settings);
        let mut settings = if self.mode.is_declarative() {
            self.options.settings.clone()
        } else {
            earlier.overridden_by(&self.options.settings)
        };

        // The administrator selects the runtime of an adopted host, so the record can be outdated.
        let runtime = match self.adopted_runtime {
            Some(in_use) => self.options.settings.runtime.unwrap_or(in_use),
            None => settings.runtime.unwrap_or_default(),
        };

        // An explicit and an omitted default get the same record, so that `plan` reports no change.
        settings.runtime = Some(runtime);
        settings.firewall.mode = Some(settings.firewall.mode());
        // The recorded address identifies the interface, even after the interface is renamed.
        settings.interface = None;

        // smartup never removes `--docker`, and adds the flag only to its own unit.
        let docker = earlier.uses_docker().then_some(ContainerRuntime::Docker);
        if let Some(current) = self.adopted_runtime.or(docker)
            && current != runtime
        {
            let message =
                format!("cannot change the container runtime from {current} to {runtime}");
            let hint = format!(
                "use {}. To change the runtime, remove the node from the cluster and join the \
                 host again. If the setup of this host has never completed, run `smartup reset \
                 --local` on the host instead, which deletes its k3s data",
                HostOption::Runtime.in_both_syntaxes(Some(current.to_string().as_str()))
            );
            return Err(Error::refused(message)
                .with_reason(ErrorReason::ImmutableSetting)
                .hint(hint));
        }

        Ok(settings)
    }

    /// Returns the API address in a form that is the same for a join token and for cluster.yaml.
    /// Otherwise, `plan` would report a change after `join`.
    fn api(&self) -> Result<ApiAddress> {
        Ok(match &self.options.api {
            ApiAddress::Vip(vip) if self.options.runs_keepalived() => {
                ApiAddress::Vip(vip.place_in_subnet(&self.address)?.to_string().parse()?)
            }
            ApiAddress::Vip(vip) => ApiAddress::Vip(vip.without_prefix()),
            ApiAddress::Endpoint(_) if self.port.get() == HEALTH_PORT => {
                return Err(Error::invalid(format!(
                    "cannot use the API port {HEALTH_PORT}: the servers use that port for the \
                     health checks of the load balancer"
                ))
                .hint(format!(
                    "select another API port with {}",
                    HostOption::Port.in_both_syntaxes(None)
                )));
            }
            ApiAddress::Endpoint(endpoint) => ApiAddress::Endpoint(Endpoint {
                host: endpoint.host.clone(),
                port: endpoint.port.or(Some(self.port)),
            }),
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use config::{AllowedFrom, AllowedPort, FirewallMode};
    use serde_json::to_value;

    use super::*;

    pub(crate) fn vip(text: &str) -> ApiAddress {
        ApiAddress::Vip(text.parse().unwrap())
    }

    pub(crate) fn endpoint(text: &str) -> ApiAddress {
        ApiAddress::Endpoint(text.parse().unwrap())
    }

    /// Returns the test inputs from which `smartup apply` derives the membership of a new host with
    /// the address 10.0.1.11/24.
    pub(crate) fn planned(options: &HostOptions) -> PlannedMembership<'_> {
        PlannedMembership {
            options,
            saved: None,
            mode: SetupMode::Apply,
            first: false,
            port: TcpPort::API,
            interface: "eth0".parse().unwrap(),
            address: "10.0.1.11/24".parse().unwrap(),
            node_name: "h1".parse().ok(),
            adopted_runtime: None,
            configured_runtime: ContainerRuntime::Containerd,
            vrrp: None,
        }
    }

    #[test]
    fn a_routed_agent_has_the_same_membership_after_join_and_apply() {
        for (in_token, config_name) in [
            (vip("10.0.0.10/24"), vip("10.0.0.10")),
            (endpoint("lb:9443"), endpoint("lb")),
        ] {
            let join = HostOptions::new(Role::Agent, in_token);
            let joined = PlannedMembership {
                mode: SetupMode::Merge,
                ..planned(&join)
            };
            let joined = joined.decide().unwrap();
            let mut apply = HostOptions::new(Role::Agent, config_name);
            apply.settings.firewall.mode = Some(FirewallMode::Auto);
            apply.settings.interface = "eth0".parse().ok();
            let applied = PlannedMembership {
                saved: Some(&joined),
                ..planned(&apply)
            };
            let applied = applied.decide().unwrap();
            assert_eq!(to_value(joined).unwrap(), to_value(applied).unwrap());
        }
    }

    #[test]
    fn only_a_host_with_keepalived_needs_the_subnet_of_the_vip() {
        let server = HostOptions::new(Role::Server, vip("10.0.1.10"));
        assert_eq!(planned(&server).decide().unwrap().api, vip("10.0.1.10/24"));
        let mut routed = HostOptions::new(Role::Server, vip("10.0.0.10/24"));
        assert!(planned(&routed).decide().is_err());
        routed.witness = true;
        assert_eq!(planned(&routed).decide().unwrap().api, vip("10.0.0.10"));
    }

    #[test]
    fn the_health_port_is_reserved_only_with_an_endpoint() {
        for (api, is_valid) in [(endpoint("lb:6443"), false), (vip("10.0.1.10"), true)] {
            let options = HostOptions::new(Role::Server, api);
            let mut inputs = planned(&options);
            inputs.port = "9440".parse().unwrap();
            assert_eq!(inputs.decide().is_ok(), is_valid);
        }
    }

    #[test]
    fn an_omitted_flag_persists_and_an_omitted_key_selects_the_default() {
        let plain = HostOptions::new(Role::Server, vip("10.0.1.10"));
        let mut custom = HostOptions::new(Role::Server, vip("10.0.1.10"));
        custom.dns_name = "k8s.example.org".parse().ok();
        custom.settings.firewall.mode = Some(FirewallMode::None);
        custom.settings.firewall.allow = vec![AllowedPort {
            port: "9100/tcp".parse().unwrap(),
            from: AllowedFrom::Nodes,
        }];
        let saved = planned(&custom).decide().unwrap();
        let rerun = |mode| {
            let inputs = PlannedMembership {
                saved: Some(&saved),
                mode,
                ..planned(&plain)
            };
            let membership = inputs.decide().unwrap();
            (membership.settings, membership.dns_name)
        };
        assert_eq!(
            rerun(SetupMode::Merge),
            (saved.settings.clone(), custom.dns_name.clone())
        );
        let new_host = planned(&plain).decide().unwrap();
        assert_ne!(new_host.settings, saved.settings);
        assert_eq!(rerun(SetupMode::Apply), (new_host.settings, None));

        let mut adoption = planned(&custom);
        adoption.mode = SetupMode::Adopt;
        assert_eq!(adoption.decide().unwrap().dns_name, None);
    }

    #[test]
    fn removing_the_runtime_docker_is_refused_unless_docker_is_the_default() {
        let plain = HostOptions::new(Role::Agent, vip("10.0.1.10"));
        let mut docker = plain.clone();
        docker.settings.runtime = Some(ContainerRuntime::Docker);
        let saved = planned(&docker).decide().unwrap();
        let rerun = |mode, adopted_runtime| {
            let inputs = PlannedMembership {
                saved: Some(&saved),
                mode,
                adopted_runtime,
                ..planned(&plain)
            };
            inputs.settings().map_err(|error| error.reason)
        };

        assert_eq!(
            rerun(SetupMode::Apply, None),
            Err(Some(ErrorReason::ImmutableSetting))
        );
        assert_eq!(rerun(SetupMode::Merge, None), Ok(saved.settings.clone()));
        assert!(
            rerun(SetupMode::Apply, docker.settings.runtime)
                .unwrap()
                .uses_docker()
        );
    }

    #[test]
    fn a_host_with_docker_and_without_a_record_is_not_recorded_with_containerd() {
        let plain = HostOptions::new(Role::Agent, vip("10.0.1.10"));
        let first_run = |mode| {
            let inputs = PlannedMembership {
                mode,
                configured_runtime: ContainerRuntime::Docker,
                ..planned(&plain)
            };
            inputs.settings()
        };

        assert!(first_run(SetupMode::Merge).unwrap().uses_docker());
        let hint = first_run(SetupMode::Apply).unwrap_err().hint.unwrap();
        assert!(hint.contains("runtime: docker"), "{hint}");
        assert!(hint.contains("`smartup reset --local`"), "{hint}");
    }

    #[test]
    fn an_adopted_host_records_only_the_runtime_in_use() {
        let docker = Some(ContainerRuntime::Docker);
        let containerd = Some(ContainerRuntime::Containerd);

        for (earlier, in_use) in [(containerd, docker), (docker, containerd)] {
            let plain = HostOptions::new(Role::Agent, vip("10.0.1.10"));
            let mut explicit = plain.clone();
            explicit.settings.runtime = earlier;
            let saved = planned(&explicit).decide().unwrap();

            let rerun = |options: &HostOptions| {
                let inputs = PlannedMembership {
                    saved: Some(&saved),
                    mode: SetupMode::Merge,
                    adopted_runtime: in_use,
                    ..planned(options)
                };
                inputs.settings().map_err(|error| error.reason)
            };
            assert_eq!(rerun(&plain).unwrap().runtime, in_use);
            assert_eq!(rerun(&explicit), Err(Some(ErrorReason::ImmutableSetting)));
        }
    }
}
