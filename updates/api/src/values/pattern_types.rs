//! String types that are validated by a regular expression. The CRD schema and the parser use the
//! same expression.

use std::sync::LazyLock;

use config::InvalidInput;
use derive_more::Display;
use regex::Regex;

use crate::values::string_type::text_type;
use crate::values::wildcard::matches_wildcard;

macro_rules! matched {
    ($(#[$doc:meta])* $t:ident, $kind:literal, $pattern:expr, max: $max:literal, $expected:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
        pub struct $t(String);

        impl $t {
            /// Returns the validated string unchanged.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl std::str::FromStr for $t {
            type Err = InvalidInput;
            fn from_str(s: &str) -> Result<Self, InvalidInput> {
                static FORM: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new($pattern).ok());
                let valid = s.chars().count() <= $max
                    && FORM.as_ref().is_some_and(|form| form.is_match(s));
                if valid {
                    Ok(Self(s.to_owned()))
                } else {
                    Err(InvalidInput::new($kind, s, concat!("must be ", $expected)))
                }
            }
        }

        text_type!($t, pattern: $pattern, max: $max, concat!("Must be ", $expected, "."));
    };
}

matched!(
    /// Boot ID of a host, from `/proc/sys/kernel/random/boot_id` (see random(4)).
    BootId,
    "boot ID",
    "^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$",
    max: 36,
    "a lowercase UUID from /proc/sys/kernel/random/boot_id"
);

matched!(
    /// Unique ID of an attempt to update a node.
    TransactionId,
    "transaction ID",
    "^[0-9a-f]{16}$",
    max: 16,
    "16 lowercase hexadecimal digits"
);

impl TransactionId {
    /// Returns the transaction ID that consists of the first 16 hexadecimal digits of `digest`.
    pub fn of_digest(digest: &[u8]) -> Self {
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
    /// Desired k3s version: the latest patch release of the running minor version, the latest
    /// release of a channel, or a specific release.
    K3sTarget,
    "k3sVersion",
    r"^(patch|stable|latest|v1\.[0-9]{1,3}(\.[0-9]{1,4}(-rc[0-9]{1,3})?\+k3s[0-9]{1,3})?)$",
    max: 32,
    "patch, a k3s release channel (stable, latest, v1.37) or a release such as v1.37.3+k3s1"
);

matched!(
    /// ID of a vulnerability in the CVE list.
    CveId,
    "CVE ID",
    "^CVE-[0-9]{4}-[0-9]{4,19}$",
    max: 28,
    "a CVE ID such as CVE-2026-12345"
);

matched!(
    /// An HTTP or HTTPS URL.
    WebUrl,
    "URL",
    r"^https?://[A-Za-z0-9._~\[\]:-]+(/[^\s]*)?$",
    max: 2048,
    "an HTTP or HTTPS URL such as http://host:9090/path"
);

matched!(
    /// PEM-encoded CA certificates (RFC 7468).
    CaBundle,
    "caBundle",
    r"^(\s*-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----\s*)+$",
    max: 65536,
    "one or more PEM-encoded certificates"
);

matched!(
    /// Absolute path of a file on a host.
    HostPath,
    "path",
    r"^(/[^/\x00]+)+$",
    max: 4096,
    "an absolute file path such as /run/reboot-required"
);

matched!(
    /// Name of a systemd service (see systemd.unit(5)).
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
    /// Returns true if the wildcard pattern matches the entire package or service name `name`.
    pub fn matches(&self, name: &str) -> bool {
        matches_wildcard(&self.0, name)
    }
}

matched!(
    /// Pattern for the names of health checks, in which `*` matches any text.
    CheckPattern,
    "check pattern",
    "^[A-Za-z0-9*][A-Za-z0-9*:._/-]*$",
    max: 512,
    "the name of a check, in which * matches any text, e.g. Deployment/staging/*"
);

impl CheckPattern {
    /// Returns true if the pattern matches the entire check name.
    pub fn matches(&self, check: &str) -> bool {
        matches_wildcard(&self.0, check)
    }
}

matched!(
    /// File name of an executable that root has installed in `/etc/smartup/commands` on each host.
    HostCommand,
    "command",
    "^[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?$",
    max: 63,
    "the name of a file in /etc/smartup/commands on each host, e.g. drain-ups"
);

matched!(
    /// Name of a `CronJob` in the operator's namespace (Kubernetes documentation, "Object Names and
    /// IDs"). The limit is 52 characters, because Kubernetes appends 11 characters to form the Job
    /// names.
    CronJobName,
    "CronJob",
    r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$",
    max: 52,
    "a CronJob name of at most 52 lowercase letters, digits and '-', starting and ending with a \
     letter or digit"
);

matched!(
    /// Name of the namespace that contains the upgrade Plans, and system-upgrade-controller if
    /// installed (Kubernetes documentation, "Object Names and IDs").
    PlanNamespace,
    "namespace",
    r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$",
    max: 63,
    "a namespace name of at most 63 lowercase letters, digits and '-', starting and ending with a \
     letter or digit"
);

matched!(
    /// An RFC 1123 label (Kubernetes documentation, "Object Names and IDs").
    DnsLabel,
    "name",
    r"^[a-z0-9]([a-z0-9-]*[a-z0-9])?$",
    max: 63,
    "at most 63 lowercase letters, digits and '-', starting and ending with a letter or digit"
);

matched!(
    /// Name of a Kubernetes object of any kind.
    ObjectName,
    "object name",
    "^[A-Za-z0-9][A-Za-z0-9:._-]*$",
    max: 253,
    "the name of a Kubernetes object, without a namespace"
);

matched!(
    /// The `apiVersion` of a Kubernetes resource.
    ApiVersion,
    "apiVersion",
    "^([a-z0-9][a-z0-9.-]*/)?[a-z][a-z0-9-]*$",
    max: 317,
    "v1 or GROUP/VERSION, e.g. postgresql.cnpg.io/v1"
);

matched!(
    /// Name of an alert label (Prometheus documentation, "Data model").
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
    /// Key of a label or an annotation (Kubernetes documentation, "Labels and Selectors").
    MetadataKey,
    "key",
    concat!(
        r"^([a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*/)?",
        "[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$"
    ),
    max: 317,
    "a label or annotation key such as example.com/patched"
);

matched!(
    /// Value of a label (Kubernetes documentation, "Labels and Selectors").
    LabelValue,
    "label value",
    "^([A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?)?$",
    max: 63,
    "a label value of at most 63 letters, digits, '.', '_' and '-', starting and ending with a \
     letter or digit"
);

matched!(
    /// Name of a node group or an upstream cluster.
    GroupName,
    "group",
    "^[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?$",
    max: 63,
    "a name of at most 63 letters, digits, '.', '_' and '-', starting and ending with a letter or \
     digit"
);

static SELECTOR: LazyLock<String> = LazyLock::new(|| {
    let values = format!(r"\(\s*{VALUE}\s*(,\s*{VALUE}\s*)*\)");
    let requirement =
        format!(r"\s*(!\s*{KEY}|{KEY}(\s*(=|==|!=)\s*{VALUE}|\s+(in|notin)\s*{values})?)\s*");
    format!("^{requirement}(,{requirement})*$")
});

matched!(
    /// Pod label selector in the syntax of `kubectl get --selector`, e.g.
    /// `app=db,tier in (a, b),!spare`.
    PodSelector,
    "selector",
    SELECTOR.as_str(),
    max: 1024,
    "a label selector such as app=db,tier in (a,b)"
);

/// Regular expression for alert names. The expression matches anywhere in a name unless anchored
/// with `^` or `$`.
#[derive(Debug, Clone, Display)]
pub struct AlertPattern(Regex);

impl AlertPattern {
    /// Returns true if the regular expression matches anywhere in the alert name.
    pub fn is_match(&self, alert: &str) -> bool {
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
        const MAX_LENGTH: usize = 1024;
        let invalid = |reason: String| InvalidInput::new("regular expression", s, reason);
        if s.is_empty() || s.chars().count() > MAX_LENGTH {
            return Err(invalid(format!("must have 1 to {MAX_LENGTH} characters")));
        }
        Regex::new(s)
            .map(Self)
            .map_err(|e| invalid(regex_problem(&e)))
    }
}

/// Returns a single-line description of a regular expression syntax error.
fn regex_problem(e: &regex::Error) -> String {
    e.to_string()
        .lines()
        .last()
        .map_or_default(|l| l.trim_start_matches("error: ").to_owned())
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

    fn accepts<T: std::str::FromStr>(texts: &[&str]) -> Vec<bool> {
        texts.iter().map(|t| t.parse::<T>().is_ok()).collect()
    }

    #[test]
    fn each_type_accepts_only_valid_values() {
        assert_eq!(
            accepts::<BootId>(&[
                "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab",
                "6A8E1B6C-0b0e-4b0e-9d3b-0123456789ab",
                ""
            ]),
            [true, false, false]
        );
        assert_eq!(
            accepts::<TransactionId>(&["0123456789abcdef", "0123456789abcde"]),
            [true, false]
        );
        assert_eq!(
            accepts::<WebUrl>(&[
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
            accepts::<CaBundle>(&[pem, &pem.repeat(2), "MA==", "", &pem.replace("CERT", "X")]),
            [true, true, false, false, false]
        );
        assert_eq!(
            accepts::<HostPath>(&["/run/reboot-required", "run/x", "/", "/run//x", "/run/x/"]),
            [true, false, false, false, false]
        );
        assert_eq!(
            accepts::<HostCommand>(&["gate", "db-is.well2", "../sh", "/bin/sh", "a b", ".", ""]),
            [true, true, false, false, false, false, false]
        );
        assert_eq!(
            accepts::<CronJobName>(&[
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
            accepts::<PlanNamespace>(&["system-upgrade", "a.b", ""]),
            [true, false, false]
        );
        assert_eq!(
            accepts::<AlertLabel>(&["instance", "_x9", "9x", "a-b", "a b", ""]),
            [true, true, false, false, false, false]
        );
        assert_eq!(
            accepts::<ServiceName>(&[
                "k3s-server.service",
                "getty@tty1.service",
                "sshd",
                ".service"
            ]),
            [true, true, false, false]
        );
        assert_eq!(
            accepts::<PodSelector>(&[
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
            accepts::<MetadataKey>(&[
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
            accepts::<LabelValue>(&["", "yes", "1.2_3-x", "a b", "yes!", "-"]),
            [true, true, true, false, false, false]
        );
        let long = |n| "a".repeat(n);
        assert_eq!(
            (
                accepts::<MetadataKey>(&[&long(63), &long(64)]),
                accepts::<LabelValue>(&[&long(63), &long(64)])
            ),
            (vec![true, false], vec![true, false])
        );
        assert_eq!(
            accepts::<AlertPattern>(&["^(Watchdog|Info.*)$", ".*", "", "("]),
            [true, true, false, false]
        );
    }

    #[test]
    fn name_pattern_accepts_only_names_and_asterisks() {
        let valid = ["nvidia-*", "*", "libstdc++6", "postgresql@*", r"a\x2db"];
        assert_eq!(accepts::<NamePattern>(&valid), [true; 5]);
        let invalid = ["", "-a", "bash=5", "a b", "zfs-?", "[a-z]*"];
        assert_eq!(accepts::<NamePattern>(&invalid), [false; 6]);
    }

    #[test]
    fn parse_errors_describe_the_expected_format() {
        let errors = [
            "x".parse::<BootId>().map(drop).unwrap_err(),
            "h:9090".parse::<WebUrl>().map(drop).unwrap_err(),
            "reboot-required".parse::<HostPath>().map(drop).unwrap_err(),
            "sshd".parse::<ServiceName>().map(drop).unwrap_err(),
            "a in b".parse::<PodSelector>().map(drop).unwrap_err(),
            "a(".parse::<AlertPattern>().map(drop).unwrap_err(),
        ];
        insta::assert_snapshot!(errors.map(|e| e.to_string()).join("\n"), @"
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
                .is_match("Watchdog2")
        );
    }
}
