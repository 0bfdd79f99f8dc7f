//! Generates the script of a random episode. The first choice of each list is the simplest, so that
//! proptest shrinks a script toward that choice.
//!
//! The generator, and never the judge, keeps the conditions of a promise out of its class of episodes.

use proptest::bool::weighted;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::plot::{BadBuild, Cluster, ControlPlane, DAY, Episode, HOUR, Incident, Placed, Release};

/// The faults that an episode can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// No fault, and no setting that delays a fix. "Punctual" applies.
    Ordinary,
    /// One bad version with the default settings. "Undoes" applies.
    OneBadVersion,
    Anything,
}

impl Kind {
    pub fn of_seed(seed: u64) -> Self {
        match seed % 4 {
            0 => Self::Ordinary,
            1 => Self::OneBadVersion,
            _ => Self::Anything,
        }
    }
}

const CLUSTERS: [Cluster; 5] = [(1, 0), (1, 1), (1, 2), (3, 0), (3, 2)];
/// The applications that work, with their options and probabilities. `HOST` stands for a random host.
const APPS: [(&str, &str, f64); 17] = [
    ("web", "replicas=3 pdb=1", 0.2),
    ("ingress", "service on=HOST", 0.4),
    ("api", "service min-available=1", 0.15),
    ("front", "service replicas=2 uses-host", 0.15),
    ("wiki", "uses-host on=HOST", 0.3),
    ("shop", "replicas=2 uses-host volume", 0.2),
    ("logs", "kind=daemonset", 0.3),
    ("storage", "kind=daemonset uses-host", 0.15),
    ("db", "kind=statefulset pinned=HOST", 0.35),
    ("store", "kind=statefulset replicas=3 start=1m", 0.1),
    ("queue", "kind=statefulset replicas=3 pdb=1 start=1m", 0.1),
    ("metrics", "kind=statefulset start=15m", 0.04),
    ("billing", "kind=deployment probe=2m", 0.04),
    ("source", "replicas=2 leader-only", 0.08),
    ("zigbee", "pinned=HOST uses-host", 0.15),
    ("printer", "pinned=HOST node-name", 0.08),
    ("operator", "tolerates-all", 0.06),
];
/// The applications that need a person, or that can keep other pods from starting.
const DIFFICULT_APPS: [(&str, &str, f64); 3] = [
    ("vault", "kind=statefulset replicas=3 needs-person", 0.04),
    ("policy", "replicas=2 pdb=1 webhook", 0.06),
    ("ledger", "pdb=0 on=HOST", 0.04),
];
/// `HOSTS` stands for up to three hosts.
const ADD_ONS: [&str; 3] = [
    "app files kind=statefulset\nlonghorn files on=HOSTS replicas=3 rebuild=10m",
    "rook osds=2 recovery=5m",
    "app kafka kind=statefulset replicas=3 pdb=0 drain-cleaner",
];
const APP_DEFECTS: [&str; 7] = [
    "lose-config APP",
    "lose-config APP",
    "lose-image APP",
    "reject-pods APP",
    "break-app APP breaks=volume",
    "break-app APP breaks=application",
    "break-app APP breaks=process",
];

/// The settings that delay no fix beyond its window.
const SETTINGS: [(&str, f64); 11] = [
    ("set maxUnavailable=2", 0.2),
    ("set reboot=always", 0.06),
    ("set rollout.fitWindow=true", 0.08),
    ("set healthChecks.watchTime=1h", 0.06),
    ("set healthChecks.watchTime=0m", 0.04),
    ("set healthChecks.settleTime=5m", 0.06),
    ("set drain.preferNoScheduleTaint=false", 0.06),
    ("set drain.forceReboot=true", 0.04),
    ("set drain.disableEviction=true", 0.03),
    ("set timeouts.drain=20m", 0.04),
    ("set host.rollback=manual", 0.04),
];
const DELAYING_SETTINGS: [(&str, f64); 7] = [
    (r#"set stageDelays={"fast":0,"slow":0,"stable":0}"#, 0.1),
    (r#"set securityDelays={"fast":0,"slow":1,"stable":2}"#, 0.05),
    (
        r#"set groups=[{"name":"dev","nodeSelector":{"kubernetes.io/hostname":"HOST"},"soakTime":"2h"}]"#,
        0.12,
    ),
    ("set approval=manual", 0.1),
    ("set reboot=never", 0.05),
    (r#"set pilotNodes=["HOST"]"#, 0.03),
    (r#"set rollout.upstreamClusters=[{"name":"dev"}]"#, 0.02),
];

/// A point release of Debian has about 15 packages for a small host.
const POINT_RELEASE: &str = "publish security apt
publish base-files
publish security dbus reboot
publish security expat
publish security glib
publish security gnutls
publish gzip
publish security krb5
publish nano
publish security perl
publish security python
publish sed
publish sqlite
publish systemd
publish security xz";
/// The good part of a release, with the probabilities.
const GOOD_BUILDS: [(&str, f64); 10] = [
    ("publish security kernel", 0.6),
    ("publish security openssl", 0.6),
    ("publish security sudo", 0.3),
    ("publish security openssh", 0.3),
    (
        "publish security zlib\npublish security curl needs=zlib",
        0.15,
    ),
    ("publish security libc reboot", 0.3),
    ("publish security containerd", 0.1),
    ("publish security driver reboot boot=5m", 0.03),
    ("publish tzdata", 0.2),
    (POINT_RELEASE, 0.08),
];
/// The names are at both ends of the alphabet, which is the order of a search.
const BAD_PACKAGES: [&str; 5] = ["bind", "tool", "kernel", "firmware reboot", "containerd"];
/// The effects that a host can also have without an update.
const HOST_EFFECTS: [&str; 8] = [
    "dns",
    "pod-network",
    "new-pods",
    "application",
    "process",
    "volume",
    "api",
    "uptime",
];
const HOST_CONDITIONS: [&str; 6] = [
    "",
    "after-boot",
    "under-load",
    "after=20m",
    "after=7h",
    "with=module",
];
/// The start and the end of each incident, other than the fault of a host.
const INCIDENTS: [(&str, &str); 4] = [
    ("restart-controller", ""),
    ("power-off HOST", "power-on HOST"),
    ("partition HOST", "heal HOST"),
    ("stop-controller", "start-controller"),
];
/// What an administrator does in any cluster. `NEW` stands for a new agent node, and `OLD` for one that leaves.
const ROUTINES: [(&str, &str); 3] = [("update-now HOST", ""), ("join NEW", ""), ("leave OLD", "")];
const SUSPENSIONS: [(&str, &str); 3] = [
    ("emergency-stop", "resume"),
    ("emergency-stop", "resume"),
    ("suspend HOST", "resume HOST"),
];
const JOBS: [(&str, &str); 4] = [
    ("job cleanup on=HOST takes=1m", ""),
    ("job report on=HOST takes=6m", ""),
    ("job export on=HOST takes=13m", ""),
    ("job backup on=HOST takes=20m", ""),
];
/// `MEMBER` stands for a member of etcd that can stop without its node.
const MEMBER_OUTAGES: [(&str, &str); 1] = [("stop-member MEMBER", "start-member MEMBER")];
const KUBELET_BUILDS: [&str; 5] = [
    "publish security kubelet",
    "publish kubelet",
    "publish security kubelet next-minor",
    "publish kubelet next-minor",
    "publish security kubelet\npublish kubelet next-minor",
];
const KUBELET_REQUESTS: [(&str, &str); 1] = [("update-now HOST package=kubelet", "")];

/// Returns the scripts of the episodes of one kind.
pub fn scripts(kind: Kind) -> impl Strategy<Value = String> {
    // The factor for the probability of whatever only the last kind has.
    let anything = if kind == Kind::Anything { 1.0 } else { 0.0 };
    let (first_bad, custom) = match kind {
        Kind::Ordinary => (0.0, 1.0),
        Kind::OneBadVersion => (1.0, 0.0),
        Kind::Anything => (0.65, 1.0),
    };

    let difficult =
        DIFFICULT_APPS.map(|(name, options, chance)| (name, options, chance * anything));
    let apps: Vec<_> = APPS
        .into_iter()
        .chain(difficult)
        .map(|(name, options, chance)| sometimes(chance, app(name, options, 0.15 * anything)))
        .collect();
    let settings: Vec<_> = SETTINGS
        .map(|(line, chance)| (line, chance * custom))
        .into_iter()
        .chain(DELAYING_SETTINGS.map(|(line, chance)| (line, chance * anything)))
        .collect();
    let incidents = [
        sometimes(0.7 * anything, host_incident()).boxed(),
        sometimes(0.4 * anything, incident(one_of(&SUSPENSIONS), 0.95)).boxed(),
        sometimes(0.35, incident(one_of(&ROUTINES), 0.6)).boxed(),
    ];

    // The parts draw their random numbers in order, so a new last part changes no other part of a seed.
    let parts = (
        incidents,
        apps,
        sometimes(0.25, select(&ADD_ONS[..])),
        (some_of(&settings), host()),
        releases(),
        [first_bad, 0.15 * anything].map(|chance| sometimes(chance, bad_build())),
        some_of(&[
            ("forbid-rebuilds", 0.1 * anything),
            ("drop-old-builds", 0.1),
        ]),
        weighted(0.5),
        select(&CLUSTERS[..]),
        control_plane(0.7 * anything, 0.4 * custom),
        passing_faults(),
        [0.35, 0.15].map(|chance| sometimes(chance, incident(one_of(&JOBS), 0.95))),
    );
    parts.prop_map(
        move |(
            incidents,
            apps,
            add_on,
            settings,
            releases,
            bad,
            repository,
            is_nightly,
            cluster,
            control_plane,
            passing_faults,
            jobs,
        )| {
            Episode {
                kind,
                cluster,
                control_plane,
                is_nightly,
                settings: (settings.0.join("\n"), settings.1),
                apps: apps.into_iter().flatten().collect(),
                add_on,
                releases,
                bad: bad.into_iter().flatten().collect(),
                repository,
                incidents: incidents.into_iter().chain(jobs).flatten().collect(),
                passing_faults,
            }
            .script()
        },
    )
}

/// The arguments are the probabilities that a member stops, and that a person names the kubelet.
fn control_plane(outages: f64, requests: f64) -> impl Strategy<Value = ControlPlane> {
    let parts = (
        weighted(0.3),
        weighted(0.25),
        sometimes(outages, incident(one_of(&MEMBER_OUTAGES), 0.7)),
        sometimes(0.7, select(&KUBELET_BUILDS[..])),
        sometimes(requests, incident(one_of(&KUBELET_REQUESTS), 0.6)),
    );
    parts.prop_map(
        |(is_kubeadm, has_outside_member, outage, kubelet, request)| ControlPlane {
            is_kubeadm,
            has_outside_member,
            outage,
            kubelet,
            request,
        },
    )
}

/// Returns the slow shutdowns and the failed checks that any cluster has, each with its time.
fn passing_faults() -> impl Strategy<Value = Vec<(u64, Placed)>> {
    let shutdown = (select(&["2m", "5m", "8m"][..]), host())
        .prop_map(|(time, host)| (0, (format!("slow-shutdown HOST {time}"), host)));
    // Until its first update, a host checks at the time of day at which the run has started.
    let outage = (select(&["20m", "1h", "4h"][..]), 1..=2_u64)
        .prop_map(|(time, day)| (day * DAY - 10, (format!("break-mirror {time}"), 0)));

    (sometimes(0.25, shutdown), sometimes(0.25, outage))
        .prop_map(|(shutdown, outage)| shutdown.into_iter().chain(outage).collect())
}

/// A third of the episodes start without a reboot, so that a later boot activates several updates.
fn releases() -> impl Strategy<Value = Vec<Release>> {
    // A release can just make a window, just miss it, or appear while the window is open.
    let delay = select(
        &[
            0,
            5 * HOUR,
            13 * HOUR + 10,
            20 * HOUR,
            DAY + 14 * HOUR,
            4 * DAY,
        ][..],
    );
    let release =
        (some_of(&GOOD_BUILDS), delay).prop_map(|(builds, delay)| Release { builds, delay });

    (vec(release, 1..=3), weighted(1.0 / 3.0)).prop_map(|(mut releases, boots_later)| {
        if boots_later {
            let needs_boot =
                |build: &mut &str| build.contains("kernel") || build.contains("reboot");
            let builds = releases[0].builds.extract_if(.., needs_boot).collect();
            releases.insert(1, Release { builds, delay: 0 });
            releases.truncate(3);
        }
        releases
    })
}

/// Unlike `option::weighted`, tries `None` before shrinking the value, which saves many runs.
fn sometimes<S: Strategy>(probability: f64, value: S) -> impl Strategy<Value = Option<S::Value>> {
    (weighted(probability), value).prop_map(|(is_present, value)| is_present.then_some(value))
}

fn some_of(lines: &[(&'static str, f64)]) -> impl Strategy<Value = Vec<&'static str>> + use<> {
    let choices: Vec<_> = lines
        .iter()
        .map(|(line, probability)| sometimes(*probability, Just(*line)))
        .collect();
    choices.prop_map(|lines| lines.into_iter().flatten().collect())
}

fn one_of(commands: &'static [(&str, &str)]) -> impl Strategy<Value = (String, String)> {
    select(commands).prop_map(|(start, end)| (start.to_owned(), end.to_owned()))
}

/// The end of the range is a multiple of every number of hosts.
fn host() -> impl Strategy<Value = usize> {
    0..60_usize
}

fn app(
    name: &'static str,
    options: &'static str,
    defects: f64,
) -> impl Strategy<Value = (Placed, Option<Incident>)> {
    let defect = select(&APP_DEFECTS[..])
        .prop_map(move |defect| (defect.replace("APP", name), format!("repair {name}")));
    (sometimes(defects, incident(defect, 0.3)), host())
        .prop_map(move |(defect, host)| ((format!("app {name} {options}"), host), defect))
}

fn host_incident() -> impl Strategy<Value = Incident> {
    let own_fault = (select(&HOST_EFFECTS[..]), select(&HOST_CONDITIONS[..])).prop_map(
        |(effect, condition)| {
            let start = format!("break-host HOST {}", fault(effect, condition));
            (start, "repair-host HOST".to_owned())
        },
    );
    incident(prop_oneof![3 => one_of(&INCIDENTS), 2 => own_fault], 0.85)
}

fn incident(
    commands: impl Strategy<Value = (String, String)>,
    in_rollout: f64,
) -> impl Strategy<Value = Incident> {
    // The first release has the first bad version, so its rollout has most incidents.
    let during = sometimes(in_rollout, (select(&[0, 0, 0, 1, 2][..]), 0..=10_u64));
    let duration = sometimes(0.85, select(&[1, 10, 45, 6 * HOUR, 4 * DAY, 8 * DAY][..]));

    (during, duration, commands, host()).prop_map(|(during, duration, (start, end), host)| {
        Incident {
            start,
            end,
            host,
            during,
            duration,
        }
    })
}

fn bad_build() -> impl Strategy<Value = BadBuild> {
    let effects = [&HOST_EFFECTS[..], &["dns", "pod-network", "script", "boot"]].concat();
    let conditions = [
        &["", "", "after-boot", "under-load", "after=7h"][..],
        &HOST_CONDITIONS,
        &["on=HOST", "except-installation=2"],
    ]
    .concat();

    (
        select(conditions),
        select(effects),
        select(&BAD_PACKAGES[..]),
        host(),
    )
        .prop_map(|(condition, effect, package, host)| {
            let fault = fault(effect, condition);
            let partner = if fault.contains("with=") {
                "publish security module\n"
            } else {
                ""
            };
            BadBuild {
                is_limit: is_limit_of_undoes(effect, condition, package),
                lines: format!("{partner}publish security {package} {fault}"),
                effect,
                host,
            }
        })
}

/// Returns true for the pairs that docs/concepts/bad-updates.md lists under "Limits of Undoes".
fn is_limit_of_undoes(effect: &str, condition: &str, package: &str) -> bool {
    match (effect, condition) {
        ("script" | "boot", _) => false,
        (_, "except-installation=2")
        | ("application" | "process" | "volume", "after=20m" | "after=7h")
        | ("volume", "under-load") => true,
        (_, "after-boot") => package != "kernel" && !package.contains("reboot"),
        _ => false,
    }
}

/// Omits a condition that does not apply to the effect.
fn fault(effect: &str, condition: &str) -> String {
    let condition = match (effect, condition) {
        ("boot", "on=HOST" | "with=module") => condition,
        ("script" | "boot", _) | ("uptime", "after=20m" | "after=7h") => "",
        _ => condition,
    };
    // A host crashes twice a day. Each crash costs as much CPU time as a quiet week.
    let interval = if effect == "uptime" { " after=11h" } else { "" };
    format!("breaks={effect}{interval} {condition}")
        .trim_end()
        .to_owned()
}
