//! Texts that are what one pattern takes, in the API's schema and here alike.

use std::sync::LazyLock;

use cluster::InvalidInput;
use regex::Regex;

use crate::string_type::text_type;
use crate::wildcard::matches_wildcard;

macro_rules! matched {
    ($(#[$doc:meta])* $t:ident, $what:literal, $pattern:expr, max: $max:literal, $is:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $t(String);

        impl $t {
            /// Text as it was written.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl std::str::FromStr for $t {
            type Err = InvalidInput;
            fn from_str(s: &str) -> Result<Self, InvalidInput> {
                static FORM: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new($pattern).ok());
                let is = s.chars().count() <= $max
                    && FORM.as_ref().is_some_and(|form| form.is_match(s));
                if is {
                    Ok(Self(s.to_owned()))
                } else {
                    Err(InvalidInput::new($what, s, concat!("must be ", $is)))
                }
            }
        }

        impl std::fmt::Display for $t {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(&self.0)
            }
        }

        text_type!($t, pattern: $pattern, max: $max, concat!("Must be ", $is, "."));
    };
}

matched!(
    /// A boot of a host, as `/proc/sys/kernel/random/boot_id` has it (random(4)).
    BootId,
    "boot ID",
    "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$",
    max: 36,
    "a lowercase UUID from /proc/sys/kernel/random/boot_id"
);

matched!(
    /// One attempt to update one node.
    TransactionId,
    "transaction ID",
    "^[0-9a-f]{16}$",
    max: 16,
    "16 lowercase hexadecimal digits"
);

impl TransactionId {
    /// The id of a digest: its first 16 digits.
    pub(crate) fn of_digest(digest: &[u8]) -> Self {
        Self(
            digest
                .iter()
                .chain([0; 8].iter())
                .take(8)
                .fold(String::new(), |text, byte| format!("{text}{byte:02x}")),
        )
    }
}

matched!(
    /// k3s that nodes shall run: the newest patch release of their minor version, the newest
    /// release of a channel, or one release.
    K3sTarget,
    "k3sVersion",
    r"^(patch|stable|latest|v1\.[0-9]{1,3}(\.[0-9]{1,4}(-rc[0-9]{1,3})?\+k3s[0-9]{1,3})?)$",
    max: 32,
    "patch, a k3s release channel (stable, latest, v1.37) or a release such as v1.37.3+k3s1"
);

matched!(
    /// A release of k3s.
    K3sRelease,
    "k3s release",
    r"^v1\.[0-9]{1,3}\.[0-9]{1,4}(-rc[0-9]{1,3})?\+k3s[0-9]{1,3}$",
    max: 32,
    "a release such as v1.37.3+k3s1"
);

matched!(
    /// An address of HTTP or HTTPS.
    WebUrl,
    "URL",
    r"^https?://[A-Za-z0-9._~\[\]:-]+(/[^\s]*)?$",
    max: 2048,
    "an HTTP or HTTPS URL such as http://host:9090/path"
);

matched!(
    /// Certificates of authorities, in PEM (RFC 7468).
    CaBundle,
    "caBundle",
    r"^(\s*-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----\s*)+$",
    max: 65536,
    "one or more PEM-encoded certificates"
);

matched!(
    /// A file on a host, from its root.
    HostPath,
    "path",
    r"^(/[^/\x00]+)+$",
    max: 4096,
    "an absolute file path such as /run/reboot-required"
);

matched!(
    /// A service of systemd (systemd.unit(5)).
    ServiceName,
    "service",
    r"^[A-Za-z0-9:_.\\@-]+\.service$",
    max: 255,
    "a systemd service name such as sshd.service"
);

matched!(
    /// Name of a package or a systemd service, in which `*` matches any text.
    NamePattern,
    "name pattern",
    r"^[A-Za-z0-9*_][A-Za-z0-9*:._+@\\-]*$",
    max: 255,
    "a name without a version, in which * matches any text, e.g. nvidia-*"
);

impl NamePattern {
    /// Returns true if the pattern matches all of `name`.
    pub fn matches(&self, name: &str) -> bool {
        matches_wildcard(&self.0, name)
    }
}

matched!(
    /// A command that root has put on each host: the name of its file in `/etc/smartup/commands`.
    HostCommand,
    "command",
    "^[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$",
    max: 63,
    "the name of a file in /etc/smartup/commands on each host, e.g. drain-ups"
);

matched!(
    /// A `CronJob` of the operator's namespace (Kubernetes, "Object Names and IDs"; 11 characters
    /// are its Jobs').
    CronJobName,
    "CronJob",
    r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$",
    max: 52,
    "a CronJob name of at most 52 lowercase letters, digits and '-', starting and ending with a \
     letter or digit"
);

matched!(
    /// The namespace of Plans, and of system-upgrade-controller where it runs (Kubernetes, "Object
    /// Names and IDs").
    PlanNamespace,
    "namespace",
    r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$",
    max: 63,
    "a namespace name of at most 63 lowercase letters, digits and '-', starting and ending with a \
     letter or digit"
);

matched!(
    /// A label of alerts (Prometheus, "Data model").
    AlertLabel,
    "label",
    "^[a-zA-Z_][a-zA-Z0-9_]*$",
    max: 128,
    "a Prometheus label name such as instance"
);

const KEY: &str =
    r"([A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?";
const VALUE: &str = "([A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?)?";

matched!(
    /// The name of a label or an annotation (Kubernetes, "Labels and Selectors", syntax).
    MarkName,
    "key",
    concat!(
        r"^([a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*/)?",
        "[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$"
    ),
    max: 317,
    "a label or annotation key such as example.com/patched"
);

matched!(
    /// The value of a label (the same).
    LabelValue,
    "label value",
    "^([A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?)?$",
    max: 63,
    "a label value of at most 63 letters, digits, '.', '_' and '-', starting and ending with a \
     letter or digit"
);

matched!(
    /// The name of a group of nodes.
    GroupName,
    "group",
    "^[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$",
    max: 63,
    "a name of at most 63 letters, digits, '.', '_' and '-', starting and ending with a letter or \
     digit"
);

static SELECTOR: LazyLock<String> = LazyLock::new(|| {
    let values = format!(r"\(\s*{VALUE}\s*(,\s*{VALUE}\s*)*\)");
    let one = format!(r"\s*(!\s*{KEY}|{KEY}(\s*(=|==|!=)\s*{VALUE}|\s+(in|notin)\s*{values})?)\s*");
    format!("^{one}(,{one})*$")
});

matched!(
    /// Pods by their labels, as `kubectl get --selector` takes it: `app=db,tier in (a, b),!spare`.
    PodSelector,
    "selector",
    SELECTOR.as_str(),
    max: 1024,
    "a label selector such as app=db,tier in (a,b)"
);

/// A pattern that is looked for in the names of alerts; `^` and `$` tie it to their beginning and
/// end.
#[derive(Debug, Clone)]
pub struct AlertPattern(Regex);

impl AlertPattern {
    /// True if it is found in an alert's name.
    pub fn is_in(&self, alert: &str) -> bool {
        self.0.is_match(alert)
    }
}

impl PartialEq for AlertPattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

impl Eq for AlertPattern {}

impl std::str::FromStr for AlertPattern {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        const LONGEST: usize = 1024;
        let bad = |why: String| InvalidInput::new("regular expression", s, why);
        if s.is_empty() || s.chars().count() > LONGEST {
            return Err(bad(format!("must have 1 to {LONGEST} characters")));
        }
        Regex::new(s).map(Self).map_err(|e| bad(regex_problem(&e)))
    }
}

/// Reason why a regular expression is refused, in one line.
fn regex_problem(e: &regex::Error) -> String {
    e.to_string()
        .lines()
        .last()
        .map(|l| l.trim_start_matches("error: ").to_owned())
        .unwrap_or_default()
}

impl std::fmt::Display for AlertPattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.0.as_str())
    }
}

text_type!(AlertPattern, {
    "type": "string",
    "minLength": 1,
    "maxLength": 1024,
    "description": "Regular expression for alert names.",
});

#[cfg(test)]
mod tests {
    use super::*;

    fn takes<T: std::str::FromStr>(texts: &[&str]) -> Vec<bool> {
        texts.iter().map(|t| t.parse::<T>().is_ok()).collect()
    }

    #[test]
    fn each_takes_its_own() {
        assert_eq!(
            takes::<BootId>(&[
                "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab",
                "6A8E1B6C-0b0e-4b0e-9d3b-0123456789ab",
                ""
            ]),
            [true, false, false]
        );
        assert_eq!(
            takes::<TransactionId>(&["0123456789abcdef", "0123456789abcde"]),
            [true, false]
        );
        assert_eq!(
            takes::<WebUrl>(&[
                "http://prometheus.monitoring:9090",
                "https://[fd00::1]/a b",
                "https://h/x?y=z",
                "ftp://h",
                "http:///x"
            ]),
            [true, false, true, false, false]
        );
        let pem = "-----BEGIN CERTIFICATE-----\nMA==\n-----END CERTIFICATE-----\n";
        assert_eq!(
            takes::<CaBundle>(&[pem, &pem.repeat(2), "MA==", "", &pem.replace("CERT", "X")]),
            [true, true, false, false, false]
        );
        assert_eq!(
            takes::<HostPath>(&["/run/reboot-required", "run/x", "/", "/run//x", "/run/x/"]),
            [true, false, false, false, false]
        );
        assert_eq!(
            takes::<HostCommand>(&["gate", "db-is.well2", "../sh", "/bin/sh", "a b", ".", ""]),
            [true, true, false, false, false, false, false]
        );
        assert_eq!(
            takes::<CronJobName>(&[
                "pause-backups",
                "a",
                "Pause",
                "-a",
                "a.b",
                "",
                &"a".repeat(53)
            ]),
            [true, true, false, false, false, false, false]
        );
        assert_eq!(
            takes::<PlanNamespace>(&["system-upgrade", "a.b", ""]),
            [true, false, false]
        );
        assert_eq!(
            takes::<AlertLabel>(&["instance", "_x9", "9x", "a-b", "a b", ""]),
            [true, true, false, false, false, false]
        );
        assert_eq!(
            takes::<ServiceName>(&[
                "k3s-server.service",
                "getty@tty1.service",
                "sshd",
                ".service"
            ]),
            [true, true, false, false]
        );
        assert_eq!(
            takes::<PodSelector>(&[
                "runtime=long,cost=expensive",
                "a in (b, c),!x/y, k != v,e",
                "a=",
                "",
                "a in b",
                "a=b c",
                "=b",
                "a,"
            ]),
            [true, true, true, false, false, false, false, false]
        );
        assert_eq!(
            takes::<MarkName>(&[
                "patched",
                "example.com/Patched_at",
                "",
                "a b",
                "a/b/c",
                "Example.com/a",
                "-a",
                "a..b/c",
                "a/"
            ]),
            [true, true, false, false, false, false, false, false, false]
        );
        assert_eq!(
            takes::<LabelValue>(&["", "yes", "1.2_3-x", "a b", "yes!", "-"]),
            [true, true, true, false, false, false]
        );
        let long = |n| "a".repeat(n);
        assert_eq!(
            (
                takes::<MarkName>(&[&long(63), &long(64)]),
                takes::<LabelValue>(&[&long(63), &long(64)])
            ),
            (vec![true, false], vec![true, false])
        );
        assert_eq!(
            takes::<AlertPattern>(&["^(Watchdog|Info.*)$", ".*", "", "("]),
            [true, true, false, false]
        );
    }

    #[test]
    fn name_pattern_accepts_only_names_and_asterisks() {
        let valid = ["nvidia-*", "*", "libstdc++6", "postgresql@*", r"a\x2db"];
        assert_eq!(takes::<NamePattern>(&valid), [true; 5]);
        let invalid = ["", "-a", "bash=5", "a b", "zfs-?", "[a-z]*"];
        assert_eq!(takes::<NamePattern>(&invalid), [false; 6]);
    }

    #[test]
    fn says_what_is_wrong() {
        let why = [
            "x".parse::<BootId>().map(drop).unwrap_err(),
            "h:9090".parse::<WebUrl>().map(drop).unwrap_err(),
            "reboot-required".parse::<HostPath>().map(drop).unwrap_err(),
            "sshd".parse::<ServiceName>().map(drop).unwrap_err(),
            "a in b".parse::<PodSelector>().map(drop).unwrap_err(),
            "a(".parse::<AlertPattern>().map(drop).unwrap_err(),
        ];
        insta::assert_snapshot!(why.map(|e| e.to_string()).join("\n"), @"
        invalid boot ID 'x': must be a lowercase UUID from /proc/sys/kernel/random/boot_id
        invalid URL 'h:9090': must be an HTTP or HTTPS URL such as http://host:9090/path
        invalid path 'reboot-required': must be an absolute file path such as /run/reboot-required
        invalid service 'sshd': must be a systemd service name such as sshd.service
        invalid selector 'a in b': must be a label selector such as app=db,tier in (a,b)
        invalid regular expression 'a(': unclosed group
        ");
        assert!(
            "Watchdog"
                .parse::<AlertPattern>()
                .unwrap()
                .is_in("Watchdog2")
        );
    }
}
