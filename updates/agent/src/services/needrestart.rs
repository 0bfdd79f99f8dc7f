//! Finds the services that the host's configuration of needrestart(1) exempts from restarts.
//!
//! The configuration is a Perl script, and no option of needrestart prints its result. Perl therefore
//! evaluates the configuration, as it would after each run of apt.

use std::collections::BTreeSet;
use std::time::Duration;

use system::{Error, Machine, Result};
use updates_api::ServiceName;

/// A removed package leaves its configuration, but not its binary.
const BINARY: &str = "/usr/sbin/needrestart";
/// This file includes the files in `conf.d`.
const CONFIG: &str = "/etc/needrestart/needrestart.conf";
const TIMEOUT: Duration = Duration::from_secs(20);

/// A Perl script that takes a configuration file and services, and prints the exempt services.
///
/// The script drops five rules that needrestart ships, because they match services of ordinary servers
/// that are safe to restart. Otherwise, each host with needrestart would keep running old libraries.
/// The default mode `i` is no exemption, although needrestart then needs a terminal to restart anything.
const LIST_EXEMPT: &str = r#"
my ($file, @services) = splice @ARGV;
our %nrconf = (verbosity => 1, restart => 'i', blacklist_rc => [], override_rc => {});
sub set_verbosity {}

open my $handle, '<', $file or die "$!\n";
my $source = do { local $/; <$handle> };
eval $source;
die $@ if $@;

my %rules = %{ $nrconf{override_rc} };
delete @rules{ qr(^ModemManager), qr(^bluetooth), qr(^network), qr(^systemd-logind), qr(^unattended-upgrades\.service$) };
for my $service (@services) {
    my ($rule) = grep { $service =~ $_ } sort keys %rules;
    my $is_allowed = defined $rule ? $rules{$rule} : !$nrconf{defno};
    my $is_ignored = grep { $service =~ $_ } @{ $nrconf{blacklist_rc} };
    print "\n$service\n" if $nrconf{restart} eq 'l' || $is_ignored || !$is_allowed;
}
"#;

/// Returns the exempt ones of the `services`. If the configuration is unreadable, needrestart restarts
/// nothing, and all services are exempt.
pub(crate) async fn exempt_services(
    host: &Machine,
    services: BTreeSet<ServiceName>,
) -> BTreeSet<ServiceName> {
    let exempt = async {
        if !host.fs.exists(BINARY)? || !host.fs.exists(CONFIG)? {
            return Ok(BTreeSet::new());
        }
        evaluate(host, CONFIG, &services).await
    };
    match exempt.await {
        Ok(exempt) => exempt,
        Err(e) => {
            tracing::warn!("restarting no outdated service: {}", e.chain());
            services
        }
    }
}

async fn evaluate(
    host: &Machine,
    config: &str,
    services: &BTreeSet<ServiceName>,
) -> Result<BTreeSet<ServiceName>> {
    let mut args = vec!["-e", LIST_EXEMPT, "--", config];
    args.extend(services.iter().map(ServiceName::as_str));

    let out = host.run("perl", &args, TIMEOUT).await?;
    if !out.success() {
        let cause = out.last_lines(2);
        return Err(Error::failed(format!("cannot evaluate {config}: {cause}")));
    }

    // The configuration can print text of its own.
    let mut exempt = services.clone();
    exempt.retain(|service| out.stdout.lines().any(|line| line == service.as_str()));
    Ok(exempt)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHIPPED: &str = r"
        $nrconf{override_rc} = { qr(^network) => 0, qr(^systemd-logind) => 0 };
        set_verbosity;
    ";

    fn services() -> BTreeSet<ServiceName> {
        ["ci-runner", "cron", "systemd-logind"]
            .map(|name| format!("{name}.service").parse().unwrap())
            .into()
    }

    #[tokio::test]
    async fn the_rules_of_the_administrator_exempt_services() {
        let all = "ci-runner cron systemd-logind";
        for (setting, expected) in [
            ("", ""),
            ("$nrconf{restart} = 'a'; print 'text';", ""),
            ("$nrconf{restart} = 'l';", all),
            ("$nrconf{override_rc}{qr(^ci-)} = 0;", "ci-runner"),
            ("$nrconf{override_rc}{qr(logind)} = 0;", "systemd-logind"),
            ("push @{$nrconf{blacklist_rc}}, qr(^cron);", "cron"),
            (
                "$nrconf{defno} = 1; $nrconf{override_rc}{'^c'} = 1;",
                "systemd-logind",
            ),
        ] {
            let root = tempfile::tempdir().unwrap();
            let host = Machine::at(root.path());
            host.fs
                .write("/config", format!("{SHIPPED}{setting}"))
                .unwrap();

            let config = root.path().join("config");
            let found = evaluate(&host, config.to_str().unwrap(), &services()).await;

            let found = found.unwrap();
            let names: Vec<_> = found.iter().map(ServiceName::as_str).collect();
            assert_eq!(
                names.join(" ").replace(".service", ""),
                expected,
                "{setting}"
            );
        }
    }

    #[tokio::test]
    async fn an_invalid_configuration_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        host.fs.write("/config", "$nrconf{restart = ").unwrap();

        let config = root.path().join("config");
        let found = evaluate(&host, config.to_str().unwrap(), &services()).await;
        found.unwrap_err();
    }

    #[tokio::test]
    async fn the_configuration_of_a_removed_package_exempts_nothing() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        host.fs.create_dir_all("/etc/needrestart").unwrap();
        host.fs.write(CONFIG, "$nrconf{restart} = 'l';").unwrap();

        assert!(exempt_services(&host, services()).await.is_empty());
    }
}
