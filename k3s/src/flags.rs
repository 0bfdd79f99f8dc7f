//! k3s's command line flags, as a set that can be merged and compared.

use std::borrow::Cow;
use std::fmt;

use cluster::EtcdTiming;

/// k3s's command line flags, as they stand in `K3S_EXTRA_FLAGS`. systemd splits that at white space
/// that is not in quotes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct K3sFlags(Vec<String>);

/// Lists to which each flag adds a value. Of all others the last one counts, or, where an address
/// is given for each of IPv4 and IPv6, all that are given at once.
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

/// A flag without its value; of etcd's options each is a flag of its own:
/// `--etcd-arg=heartbeat-interval`.
pub(crate) fn flag_name(flag: &str) -> &str {
    let of_etcd = flag
        .strip_prefix(ETCD)
        .and_then(|option| option.find('='))
        .map(|end| ETCD.len() + end);
    &flag[..of_etcd.or_else(|| flag.find('=')).unwrap_or(flag.len())]
}

const ETCD: &str = "--etcd-arg=";
const HEARTBEAT: &str = "--etcd-arg=heartbeat-interval";
const ELECTION: &str = "--etcd-arg=election-timeout";
const SECRETS_ENCRYPTION: &str = "--secrets-encryption";

impl K3sFlags {
    /// Reads what a file or a unit has: `--a=b --c d --e`. A word after a flag that is not a flag
    /// itself is its value.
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

    /// Sets a flag: in the place of those with the same name, or, where k3s keeps a list, beside
    /// them.
    pub fn add(&mut self, flag: &str) {
        self.merge(&Self(vec![flag.to_owned()]));
    }

    /// Sets all of another's; those of one name belong together.
    pub fn merge(&mut self, other: &K3sFlags) {
        for flag in &other.0 {
            let name = flag_name(flag);
            if REPEATABLE.contains(&name) {
                if !self.0.contains(flag) {
                    self.0.push(flag.clone());
                }
                continue;
            }
            let wanted: Vec<String> = other
                .0
                .iter()
                .filter(|f| self::flag_name(f) == name)
                .cloned()
                .collect();
            if !wanted.iter().all(|f| self.0.contains(f)) {
                let place = self
                    .0
                    .iter()
                    .position(|f| self::flag_name(f) == name)
                    .unwrap_or(self.0.len());
                self.0.retain(|f| self::flag_name(f) != name);
                self.0.splice(place..place, wanted);
            }
        }
    }

    /// Leaves out what `other` has word for word, so that nothing is passed twice.
    pub fn remove_all(&mut self, other: &K3sFlags) {
        self.0.retain(|f| !other.0.contains(f));
    }

    /// The last value of a flag.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.values(name).last()
    }

    /// All values of a flag.
    pub fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter_map(move |f| f.strip_prefix(name)?.strip_prefix('='))
    }

    /// Sets etcd's timing.
    pub fn set_etcd_timing(&mut self, timing: EtcdTiming) {
        self.add(&format!("{HEARTBEAT}={}", timing.heartbeat_ms));
        self.add(&format!("{ELECTION}={}", timing.election_ms));
    }

    /// etcd's timing; None where it is k3s's own.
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

    /// True if k3s encrypts Secrets in etcd; None where that is not said, which is no.
    pub fn secrets_encryption(&self) -> Option<bool> {
        let flag = self
            .0
            .iter()
            .rfind(|f| flag_name(f) == SECRETS_ENCRYPTION)?;
        // the values that k3s takes for no
        let no = ["0", "f", "F", "false", "FALSE", "False"];
        Some(
            !flag
                .split_once('=')
                .is_some_and(|(_, value)| no.contains(&value)),
        )
    }

    /// Sets whether k3s encrypts Secrets in etcd.
    pub fn set_secrets_encryption(&mut self, on: bool) {
        if self.secrets_encryption().unwrap_or(false) == on {
            return;
        }
        self.0.retain(|f| flag_name(f) != SECRETS_ENCRYPTION);
        self.0.extend(on.then(|| SECRETS_ENCRYPTION.to_owned()));
    }

    /// True if a flag is there, with or without a value.
    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|f| self::flag_name(f) == name)
    }

    /// True if there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The flags one by one.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Flags that both set, to different values, where the last one would silently win.
    pub fn find_conflicts(&self, other: &K3sFlags) -> Vec<(String, String)> {
        let pairs = self
            .0
            .iter()
            .filter(|flag| !REPEATABLE.contains(&flag_name(flag)))
            .flat_map(|a| other.0.iter().map(move |b| (a, b)));
        pairs
            .filter(|(a, b)| {
                flag_name(a) == flag_name(b) && !other.0.contains(a) && !self.0.contains(b)
            })
            .map(|(a, b)| (a.clone(), b.clone()))
            .collect()
    }
}

impl<S: Into<String>> FromIterator<S> for K3sFlags {
    /// From one flag each, with its value: `--a=b`.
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

/// A flag as one word. A backslash is doubled rather than put in quotes, within which systemd's
/// releases differ in how they read it.
fn quote_flag(flag: &str) -> Cow<'_, str> {
    if flag.is_empty() || flag.starts_with('#') || flag.contains(needs_quotes) {
        shlex::try_quote(flag).unwrap_or(flag.into())
    } else {
        flag.replace('\\', r"\\").into()
    }
}

/// True if a flag with this character has to be quoted.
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
    fn keeps_what_is_there_and_sets_what_is_asked() {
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
    fn an_address_for_each_of_ipv4_and_ipv6_stays() {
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
    fn a_backslash_and_what_would_be_no_word_come_back() {
        let text = r"--a=b\\c '#d' ''";
        let flags = K3sFlags::parse(text);
        assert_eq!(
            flags.iter().collect::<Vec<_>>(),
            [r"--a=b\c", "#d", ""],
            "as systemd passes them on"
        );
        assert_eq!(flags.to_string(), text);
    }

    #[test]
    fn white_space_and_quotes_in_a_value_come_back() {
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
            "an open quote is none"
        );
    }

    #[test]
    fn nothing_is_passed_twice() {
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
    fn etcds_options_have_one_value_each() {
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
    fn secrets_are_encrypted_or_not() {
        let said = |text: &str| K3sFlags::parse(text).secrets_encryption();
        assert_eq!(said("--secrets-encryption-provider=secretbox"), None);
        assert_eq!(said("--debug --secrets-encryption"), Some(true));
        assert_eq!(said("--secrets-encryption=true"), Some(true));
        assert_eq!(said("--secrets-encryption=false --debug"), Some(false));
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
        fn merging_again_changes_nothing(a in "(--[a-c](=[x-z])? ){0,4}(--tls-san=[x-z] ){0,2}", b in "(--[a-c](=[x-z])? ){0,4}(--tls-san=[x-z] ){0,2}") {
            let once = merged(&a, &b);
            proptest::prop_assert_eq!(merged(&once, &b), once);
        }
    }
}
