//! Removes the iptables rules of k3s.

use std::time::Duration;

use system::{CommandOutput, Context as _, Error, Machine, Result};

use crate::{K3sHost, paths};

/// The name prefixes of the chains that kube-proxy, the CNI plugins and flannel create.
const CHAIN_PREFIXES: [&str; 3] = ["KUBE-", "CNI-", "FLANNEL-"];

/// The word in a rule comment that identifies a flannel rule in a built-in chain.
const FLANNEL_COMMENT: &str = "flannel";

const IPTABLES_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of attempts to remove the iptables rules of k3s. Another process may change
/// the same rules concurrently.
const MAX_ATTEMPTS: usize = 3;

const REMOVAL_FILE: &str = "/run/smartup-iptables-removal";

/// The script to which the bundled iptables commands of k3s link until their first use.
const DETECTION_SCRIPT: &str = "iptables-detect.sh";

/// The errors of `iptables-save` on a kernel without IPv6 or without the backend of the command.
/// k3s cannot have created rules in that case.
const UNSUPPORTED: [&str; 3] = [
    "not supported",
    "need to insmod",
    "generation id: Invalid argument",
];

/// Removes the iptables chains of k3s and all rules that jump to these chains. Keeps all other
/// rules, including rules that another process adds concurrently.
///
/// # Errors
/// Fails if the rules cannot be removed.
pub(crate) async fn remove_rules(k3s: &K3sHost) -> Result<()> {
    for command in iptables_commands(k3s)? {
        let save = format!("{command}-save");
        let restore = format!("{command}-restore");
        let mut failures = 0;
        while let Some(out) = try_to_remove(k3s, &save, &restore).await? {
            failures += 1;
            if failures == MAX_ATTEMPTS {
                return Err(Error::failed(format!(
                    "cannot remove the iptables rules of k3s: {}",
                    out.last_lines(2)
                ))
                .hint(format!(
                    "check that `{save}` works, and run the same command again"
                )));
            }
        }
    }
    Ok(())
}

/// Returns each `iptables` and `ip6tables` command with which k3s can have created rules: the
/// bundled commands that k3s has used, and then the commands of the host. k3s uses the bundled
/// commands if the host has none, or with the setting `prefer-bundled-bin`.
fn iptables_commands(k3s: &K3sHost) -> Result<Vec<String>> {
    let mut commands = Vec::new();
    for name in ["iptables", "ip6tables"] {
        let save = format!("{name}-save");
        for directory in paths::bundled_tools(k3s) {
            let link = directory.join(&save);
            if !k3s.fs.exists(&link)? {
                continue;
            }

            let context = format!("cannot resolve {}", link.display());
            let target = k3s.fs.canonicalize(&link).context(context)?;
            if !target.ends_with(DETECTION_SCRIPT) {
                commands.push(directory.join(name).display().to_string());
            }
        }

        if k3s.which(&save).is_some() {
            commands.push(name.to_owned());
        }
    }
    Ok(commands)
}

/// Makes one attempt to remove the rules of k3s. Returns the output of the failed command, if any.
async fn try_to_remove(
    machine: &Machine,
    save: &str,
    restore: &str,
) -> Result<Option<CommandOutput>> {
    let all = machine.run(save, &[] as &[&str], IPTABLES_TIMEOUT).await?;
    if !all.success() {
        let is_unsupported = UNSUPPORTED.iter().any(|text| all.stderr.contains(text));
        return Ok((!is_unsupported).then_some(all));
    }

    let removal = removal_of_k3s(&all.stdout);
    if removal.is_empty() {
        check_nothing_is_left(save, &all.stdout)?;
        return Ok(None);
    }

    machine
        .fs
        .write_atomically(REMOVAL_FILE, removal.as_bytes(), 0o600)?;
    let out = machine
        .run(restore, &["--noflush", REMOVAL_FILE], IPTABLES_TIMEOUT)
        .await?;
    machine.fs.remove_file(REMOVAL_FILE)?;

    Ok((!out.success()).then_some(out))
}

/// Fails if `rules` still name a chain of k3s, although [`removal_of_k3s`] has found nothing.
fn check_nothing_is_left(save: &str, rules: &str) -> Result<()> {
    let left = rules
        .lines()
        .filter(|line| !line.starts_with('#'))
        .find(|line| {
            line.split_whitespace()
                .any(|word| is_k3s_chain(word.trim_start_matches([':', '"'])))
        });
    match left {
        Some(line) => Err(
            Error::failed(format!("cannot parse the output of `{save}`: '{line}'"))
                .hint("delete the chains of k3s manually, and run the same command again"),
        ),
        None => Ok(()),
    }
}

/// Returns the input for `iptables-restore --noflush` that removes the chains and rules of k3s.
/// `rules` is the output of `iptables-save`. The result is empty if there is nothing to remove.
pub(crate) fn removal_of_k3s(rules: &str) -> String {
    rules
        .split_inclusive("COMMIT\n")
        .filter_map(removal_from_table)
        .collect()
}

fn removal_from_table(table: &str) -> Option<String> {
    let name = table.lines().find(|line| line.starts_with('*'))?;

    let chains: Vec<&str> = table
        .lines()
        .filter_map(|line| line.strip_prefix(':')?.split(' ').next())
        .filter(|chain| is_k3s_chain(chain))
        .collect();
    let rules: Vec<&str> = table
        .lines()
        .filter_map(|line| line.strip_prefix("-A "))
        .filter(|rule| !is_k3s_chain(rule) && refers_to_k3s(rule))
        .collect();
    if chains.is_empty() && rules.is_empty() {
        return None;
    }

    // Declaring an existing chain flushes the chain.
    let emptied = chains.iter().map(|chain| format!(":{chain} - [0:0]"));
    let unlinked = rules.iter().map(|rule| format!("-D {rule}"));
    let deleted = chains.iter().map(|chain| format!("-X {chain}"));
    let changes: Vec<String> = emptied.chain(unlinked).chain(deleted).collect();
    Some(format!("{name}\n{}\nCOMMIT\n", changes.join("\n")))
}

/// Returns true if the text starts with the name of a k3s chain. The text can be a chain name or a
/// rule.
fn is_k3s_chain(chain: &str) -> bool {
    CHAIN_PREFIXES.iter().any(|name| chain.starts_with(name))
}

fn refers_to_k3s(rule: &str) -> bool {
    CHAIN_PREFIXES.iter().any(|name| rule.contains(name)) || rule.contains(FLANNEL_COMMENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundled_command_counts_only_after_its_first_use() {
        let root = tempfile::tempdir().unwrap();
        let aux = root.path().join("var/lib/rancher/k3s/data/current/bin/aux");
        std::fs::create_dir_all(&aux).unwrap();
        for (link, target) in [
            ("iptables-save", "xtables-nft-multi"),
            ("ip6tables-save", DETECTION_SCRIPT),
        ] {
            std::fs::write(aux.join(target), "").unwrap();
            std::os::unix::fs::symlink(target, aux.join(link)).unwrap();
        }

        let mut commands = iptables_commands(&K3sHost::at(root.path())).unwrap();
        // The machine that runs the test can have its own iptables.
        commands.retain(|command| command.starts_with('/'));
        assert_eq!(
            commands,
            ["/var/lib/rancher/k3s/data/current/bin/aux/iptables"]
        );
    }

    #[test]
    fn removes_only_the_chains_and_rules_of_k3s() {
        let rules = r#"# Generated by iptables-save v1.8.9
*nat
:PREROUTING ACCEPT [0:0]
:POSTROUTING ACCEPT [0:0]
:MINE - [0:0]
:CNI-aa - [0:0]
:KUBE-SERVICES - [0:0]
-A PREROUTING -m comment --comment "kubernetes service portals" -j KUBE-SERVICES
-A PREROUTING -j MINE
-A POSTROUTING -s 10.42.0.5/32 -m comment --comment "name: \"cbr0\"" -j CNI-aa
-A POSTROUTING -s 172.17.0.0/16 -j MASQUERADE
-A CNI-aa ! -d 224.0.0.0/4 -j MASQUERADE
COMMIT
# Completed
*filter
:FORWARD ACCEPT [0:0]
-A FORWARD -s 10.42.0.0/16 -m comment --comment "flanneld forward" -j ACCEPT
COMMIT
*raw
:PREROUTING ACCEPT [0:0]
-A PREROUTING -p tcp -j ACCEPT
COMMIT
"#;
        insta::assert_snapshot!(removal_of_k3s(rules), @r#"
        *nat
        :CNI-aa - [0:0]
        :KUBE-SERVICES - [0:0]
        -D PREROUTING -m comment --comment "kubernetes service portals" -j KUBE-SERVICES
        -D POSTROUTING -s 10.42.0.5/32 -m comment --comment "name: \"cbr0\"" -j CNI-aa
        -X CNI-aa
        -X KUBE-SERVICES
        COMMIT
        *filter
        -D FORWARD -s 10.42.0.0/16 -m comment --comment "flanneld forward" -j ACCEPT
        COMMIT
        "#);
        assert_eq!(removal_of_k3s("*raw\n:OUTPUT ACCEPT [0:0]\nCOMMIT\n"), "");
    }

    #[test]
    fn a_chain_of_k3s_in_an_unrecognized_line_is_an_error() {
        let own = "# KUBE-SERVICES\n*nat\n:MY-KUBE-RULES - [0:0]\nCOMMIT\n";
        check_nothing_is_left("iptables-save", own).unwrap();

        for line in ["chain KUBE-SERVICES", "--append INPUT -j CNI-aa"] {
            let rules = format!("*nat\n{line}\nCOMMIT\n");
            assert_eq!(removal_of_k3s(&rules), "");
            let error = check_nothing_is_left("iptables-save", &rules).unwrap_err();
            assert!(error.chain().contains(line));
        }
    }
}
