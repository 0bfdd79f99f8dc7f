//! Parses, merges and compares the command-line flags of k3s.

use std::borrow::Cow;
use std::fmt;

use config::EtcdTiming;

/// The command-line flags of k3s, as stored in `K3S_EXTRA_FLAGS`. systemd splits that variable at
/// unquoted whitespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct K3sFlags(Vec<String>);

/// The flags for which each occurrence adds a value to a list. For any other flag, the last
/// occurrence takes precedence. Occurrences that are set together, such as an IPv4 and an IPv6
/// address, are all kept.
const REPEATABLE: [&str; 17] = [
    "--tls-san",
    "--disable",
    "--node-label",
    "--node-taint",
    "--kubelet-arg",
    "--kube-apiserver-arg",
    "--kube-controller-manager-arg",
    "--kube-scheduler-arg",
    "--kube-cloud-controller-manager-arg",
    "--kube-proxy-arg",
    "--node-external-ip",
    "--cluster-dns",
    "--kube-controller-arg",
    "--helm-controller-arg",
    "--node-internal-dns",
    "--node-external-dns",
    "--airgap-extra-registry",
];

/// Returns the name of a flag without the value. Each etcd option counts as a separate flag, for
/// example `--etcd-arg=heartbeat-interval`.
pub(crate) fn flag_name(flag: &str) -> &str {
    let etcd_name_end = flag
        .strip_prefix(ETCD)
        .and_then(|option| option.find('='))
        .map(|end| ETCD.len() + end);
    &flag[..etcd_name_end
        .or_else(|| flag.find('='))
        .unwrap_or(flag.len())]
}

const ETCD: &str = "--etcd-arg=";
const HEARTBEAT: &str = "--etcd-arg=heartbeat-interval";
const ELECTION: &str = "--etcd-arg=election-timeout";
const SECRETS_ENCRYPTION: &str = "--secrets-encryption";

impl K3sFlags {
    /// Parses flags such as `--a=b --c d --e` from a file or a unit. A word that does not start
    /// with `-` is the value of the preceding flag.
    pub fn parse(text: &str) -> Self {
        let words = shlex::split(text)
            .unwrap_or_else(|| text.split_whitespace().map(str::to_owned).collect());
        let mut flags: Vec<String> = Vec::new();
        for word in words {
            match flags.last_mut() {
                Some(last)
                    if !word.starts_with('-') && last.starts_with('-') && !last.contains('=') =>
                {
                    last.push('=');
                    last.push_str(&word);
                }
                _ => flags.push(word),
            }
        }
        Self(flags)
    }

    /// Sets a flag. Replaces the flags with the same name, or adds a value if the flag is
    /// repeatable.
    pub fn add(&mut self, flag: &str) {
        self.merge(&Self(vec![flag.to_owned()]));
    }

    /// Sets all flags of `other`. Flags in `other` that share a name are set together and do not
    /// replace each other.
    pub fn merge(&mut self, other: &K3sFlags) {
        for flag in &other.0 {
            let name = flag_name(flag);
            if REPEATABLE.contains(&name) {
                if !self.0.contains(flag) {
                    self.0.push(flag.clone());
                }
                continue;
            }

            let desired: Vec<String> = other
                .0
                .iter()
                .filter(|f| self::flag_name(f) == name)
                .cloned()
                .collect();
            if !desired.iter().all(|f| self.0.contains(f)) {
                let index = self
                    .0
                    .iter()
                    .position(|f| self::flag_name(f) == name)
                    .unwrap_or(self.0.len());
                self.0.retain(|f| self::flag_name(f) != name);
                self.0.splice(index..index, desired);
            }
        }
    }

    /// Removes each flag that `other` also contains with the same name and value.
    pub fn remove_all(&mut self, other: &K3sFlags) {
        self.0.retain(|f| !other.0.contains(f));
    }

    /// Returns the last value of the k3s flag `name`, or `None` if the flag is absent or has no
    /// value.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.values(name).last()
    }

    /// Returns all values of the flag `name`, in order.
    pub fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter_map(move |f| f.strip_prefix(name)?.strip_prefix('='))
    }

    /// Sets the heartbeat interval and the election timeout of etcd.
    pub fn set_etcd_timing(&mut self, timing: EtcdTiming) {
        self.add(&format!("{HEARTBEAT}={}", timing.heartbeat_ms));
        self.add(&format!("{ELECTION}={}", timing.election_ms));
    }

    /// Returns the etcd timing that the flags specify, or `None` if the defaults of k3s apply.
    pub fn etcd_timing(&self) -> Option<EtcdTiming> {
        let ms = |name| self.value(name).map(str::parse::<u32>);
        match (ms(HEARTBEAT), ms(ELECTION)) {
            (None, None) => None,
            (heartbeat, election) => Some(EtcdTiming {
                heartbeat_ms: heartbeat
                    .and_then(Result::ok)
                    .unwrap_or(EtcdTiming::K3S.heartbeat_ms),
                election_ms: election
                    .and_then(Result::ok)
                    .unwrap_or(EtcdTiming::K3S.election_ms),
            }),
        }
    }

    /// Returns true if the flags enable encryption of Secrets in etcd. Returns `None` if
    /// `--secrets-encryption` is absent, which means that encryption is disabled.
    pub fn secrets_encryption(&self) -> Option<bool> {
        let flag = self
            .0
            .iter()
            .rfind(|f| flag_name(f) == SECRETS_ENCRYPTION)?;
        // k3s parses these values as false.
        let false_values = ["0", "f", "F", "false", "FALSE", "False"];
        Some(
            !flag
                .split_once('=')
                .is_some_and(|(_, value)| false_values.contains(&value)),
        )
    }

    pub fn set_secrets_encryption(&mut self, on: bool) {
        if self.secrets_encryption().unwrap_or(false) == on {
            return;
        }
        self.0.retain(|f| flag_name(f) != SECRETS_ENCRYPTION);
        self.0.extend(on.then(|| SECRETS_ENCRYPTION.to_owned()));
    }

    /// Returns true if the flag `name` is present, with or without a value.
    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|f| self::flag_name(f) == name)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns an iterator over the flags, each in the form `--name` or `--name=value`.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Returns the pairs of flags that `self` and `other` set to different values. For such a pair,
    /// k3s would silently use the last value.
    pub fn find_conflicts(&self, other: &K3sFlags) -> Vec<(String, String)> {
        self.0
            .iter()
            .filter(|flag| !REPEATABLE.contains(&flag_name(flag)))
            .flat_map(|a| other.0.iter().map(move |b| (a, b)))
            .filter(|(a, b)| {
                flag_name(a) == flag_name(b) && !other.0.contains(a) && !self.0.contains(b)
            })
            .map(|(a, b)| (a.clone(), b.clone()))
            .collect()
    }
}

impl<S: Into<String>> FromIterator<S> for K3sFlags {
    /// Collects flags from items that each contain one flag and its value, for example `--a=b`.
    fn from_iter<I: IntoIterator<Item = S>>(flags: I) -> Self {
        Self(flags.into_iter().map(Into::into).collect())
    }
}

impl fmt::Display for K3sFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, flag) in self.0.iter().enumerate() {
            f.write_str(if n == 0 { "" } else { " " })?;
            f.write_str(&quote_flag(flag))?;
        }
        Ok(())
    }
}

/// Quotes a flag so that systemd reads the flag as one word. A backslash is doubled instead of
/// quoted, because systemd releases differ in how they read a backslash inside quotes.
fn quote_flag(flag: &str) -> Cow<'_, str> {
    if flag.is_empty() || flag.starts_with('#') || flag.contains(needs_quotes) {
        shlex::try_quote(flag).unwrap_or(flag.into())
    } else {
        flag.replace('\\', r"\\").into()
    }
}

/// Returns true if a flag that contains this character must be quoted.
fn needs_quotes(c: char) -> bool {
    c.is_whitespace() || c == '"' || c == '\''
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(a: &str, b: &str) -> String {
        let mut flags = K3sFlags::parse(a);
        flags.merge(&K3sFlags::parse(b));
        flags.to_string()
    }

    #[test]
    fn merge_keeps_existing_flags_and_sets_new_values() {
        assert_eq!(
            merged("--disable traefik --node-ip 1.2.3.4", "--node-ip=10.0.0.1"),
            "--disable=traefik --node-ip=10.0.0.1"
        );
        assert_eq!(
            merged("--tls-san=a", "--tls-san=b --tls-san=a"),
            "--tls-san=a --tls-san=b"
        );
        assert_eq!(merged("", "--cluster-init"), "--cluster-init");
        assert_eq!(merged("--cluster-init", "--cluster-init"), "--cluster-init");
    }

    #[test]
    fn merge_keeps_dual_stack_addresses() {
        let both = "--node-ip=10.0.0.1 --node-ip=fd00::1";
        assert_eq!(merged(both, "--node-ip=10.0.0.1"), both);
        assert_eq!(
            merged("--docker --node-ip=10.0.0.1 --debug", both),
            format!("--docker {both} --debug")
        );
        assert_eq!(merged(both, "--node-ip=10.0.0.2"), "--node-ip=10.0.0.2");
        assert!(
            K3sFlags::parse("--node-ip=10.0.0.1")
                .find_conflicts(&K3sFlags::parse(both))
                .is_empty()
        );
    }

    #[test]
    fn backslashes_hash_signs_and_empty_flags_round_trip() {
        let text = r"--a=b\\c '#d' ''";
        let flags = K3sFlags::parse(text);
        assert_eq!(
            flags.iter().collect::<Vec<_>>(),
            [r"--a=b\c", "#d", ""],
            "the flags must match the arguments that systemd passes"
        );
        assert_eq!(flags.to_string(), text);
    }

    #[test]
    fn whitespace_and_quotes_in_a_flag_round_trip() {
        for flag in [
            "--a=b c",
            "--a=it's",
            r#"--a={"b": "100 %"}"#,
            r#"--a='"$b"#,
            "--a=#b;c&d*",
        ] {
            let text = K3sFlags::from_iter([flag, "--other"]).to_string();
            assert_eq!(
                K3sFlags::parse(&text).iter().collect::<Vec<_>>(),
                [flag, "--other"],
                "{text}"
            );
        }
        assert_eq!(
            K3sFlags::parse("--a='b --c").to_string(),
            r#""--a='b" --c"#,
            "an unclosed quote is a literal character"
        );
    }

    #[test]
    fn removes_duplicate_flags_and_finds_conflicts() {
        let mut f = K3sFlags::parse("--docker --https-listen-port=9443 --node-ip=10.0.0.1");
        let vendor = K3sFlags::parse("server --https-listen-port 9443 --docker");
        f.remove_all(&vendor);
        assert_eq!(f.to_string(), "--node-ip=10.0.0.1");
        assert_eq!(
            K3sFlags::parse("--https-listen-port=6443")
                .find_conflicts(&vendor)
                .len(),
            1
        );
        assert!(
            K3sFlags::parse("--https-listen-port=9443 --tls-san=x")
                .find_conflicts(&vendor)
                .is_empty()
        );
    }

    #[test]
    fn each_etcd_option_has_one_value() {
        let mut flags = K3sFlags::parse(
            "--etcd-arg=heartbeat-interval=100 --etcd-arg quota-backend-bytes=4294967296 --etcd-arg=election-timeout=1000",
        );
        assert_eq!(
            flags.etcd_timing(),
            Some(EtcdTiming {
                election_ms: 1000,
                heartbeat_ms: 100
            })
        );
        flags.set_etcd_timing(EtcdTiming::K3S);
        let expected = "--etcd-arg=heartbeat-interval=500 --etcd-arg=quota-backend-bytes=4294967296 --etcd-arg=election-timeout=5000";
        assert_eq!(flags.to_string(), expected);
        assert_eq!(
            K3sFlags::parse("--etcd-arg=quota-backend-bytes=1").etcd_timing(),
            None
        );
    }

    #[test]
    fn reads_and_sets_the_secrets_encryption_flag() {
        let setting = |text: &str| K3sFlags::parse(text).secrets_encryption();
        assert_eq!(setting("--secrets-encryption-provider=secretbox"), None);
        assert_eq!(setting("--debug --secrets-encryption"), Some(true));
        assert_eq!(setting("--secrets-encryption=true"), Some(true));
        assert_eq!(setting("--secrets-encryption=false --debug"), Some(false));
        let set = |text: &str, on| {
            let mut flags = K3sFlags::parse(text);
            flags.set_secrets_encryption(on);
            flags.to_string()
        };
        assert_eq!(set("--debug", true), "--debug --secrets-encryption");
        assert_eq!(
            set("--secrets-encryption=1 --debug", true),
            "--secrets-encryption=1 --debug"
        );
        assert_eq!(set("--secrets-encryption --debug", false), "--debug");
        assert_eq!(set("--debug", false), "--debug");
    }

    proptest::proptest! {
        #[test]
        fn merging_flags_is_idempotent(a in "(--[a-c](=[x-z])? ){0,4}(--tls-san=[x-z] ){0,2}", b in "(--[a-c](=[x-z])? ){0,4}(--tls-san=[x-z] ){0,2}") {
            let once = merged(&a, &b);
            proptest::prop_assert_eq!(merged(&once, &b), once);
        }
    }
}
