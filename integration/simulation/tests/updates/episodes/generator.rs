//! Generates the script of a random episode. The first choice of each list is the simplest, so that
//! proptest shrinks a script toward that choice.

use std::collections::BTreeMap;

use proptest::bool::weighted;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

/// All times are minutes after the start of the run, which is on Thursday at 12:00.
const HOUR: u64 = 60;
const DAY: u64 = 24 * HOUR;
/// The time that a good update with a reboot takes on one node.
const UPDATE_DURATION: u64 = 3;

const CLUSTERS: [(&str, &[&str]); 5] = [
    ("servers=1", &["s1"]),
    ("servers=1 agents=1", &["a1", "s1"]),
    ("servers=1 agents=2", &["a2", "a1", "s1"]),
    ("servers=3", &["s2", "s3", "s1"]),
    ("servers=3 agents=2", &["a2", "a1", "s2", "s3", "s1"]),
];
/// The applications with their options and probabilities. `HOST` stands for a random host.
const APPS: [(&str, &str, f64); 17] = [
    ("web", "replicas=3 pdb=1", 0.2),
    ("wiki", "uses-host on=HOST", 0.4),
    ("shop", "replicas=2 uses-host volume", 0.3),
    ("logs", "kind=daemonset", 0.4),
    ("storage", "kind=daemonset uses-host", 0.15),
    ("db", "kind=statefulset pinned=HOST", 0.35),
    ("store", "kind=statefulset replicas=3 start=1m", 0.1),
    ("queue", "kind=statefulset replicas=3 pdb=1 start=1m", 0.1),
    ("metrics", "kind=statefulset start=15m", 0.04),
    ("billing", "kind=deployment probe=2m", 0.04),
    ("source", "replicas=2 leader-only", 0.08),
    ("vault", "kind=statefulset replicas=3 needs-person", 0.04),
    ("zigbee", "pinned=HOST uses-host", 0.15),
    ("printer", "pinned=HOST node-name", 0.08),
    ("policy", "replicas=2 pdb=1 webhook", 0.06),
    ("operator", "tolerates-all", 0.06),
    ("ledger", "pdb=0 on=HOST", 0.04),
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
/// The good part of a release, with the probabilities.
const GOOD_BUILDS: [(&str, f64); 9] = [
    ("publish security kernel", 0.6),
    ("publish security openssl", 0.6),
    ("publish security sudo", 0.3),
    ("publish security openssh", 0.3),
    (
        "publish security zlib\npublish security curl needs=zlib",
        0.15,
    ),
    ("publish security libc reboot", 0.1),
    ("publish security containerd", 0.1),
    ("publish security driver reboot boot=5m", 0.03),
    ("publish tzdata", 0.2),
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
const INCIDENTS: [(&str, &str); 6] = [
    ("restart-controller", ""),
    ("power-off HOST", "power-on HOST"),
    ("partition HOST", "heal HOST"),
    ("stop-controller", "start-controller"),
    ("set maxUnavailable=2", ""),
    ("suspend HOST", ""),
];

/// Commands in which `HOST` stands for the host with this index, modulo the size of the cluster.
type Placed = (String, usize);

/// Something that goes wrong regardless of the updates.
#[derive(Debug, Clone)]
struct Incident {
    start: String,
    end: String,
    host: usize,
    /// The index of a release, and the part of its rollout that has passed, in tenths. `None` for the
    /// start of the run.
    during: Option<(u64, u64)>,
    /// `None` if the incident outlasts the episode.
    duration: Option<u64>,
}

#[derive(Debug, Clone)]
struct Episode {
    cluster: (&'static str, &'static [&'static str]),
    /// The good builds for each window. The last window has no release, so that smartup can catch up.
    releases: Vec<Vec<&'static str>>,
    incident: Option<Incident>,
    apps: Vec<Option<(Placed, Option<Incident>)>>,
    bad: Option<Placed>,
    repository: Vec<&'static str>,
    is_nightly: bool,
}

/// Returns the scripts of episodes. Two thirds of the episodes have a bad version.
pub fn scripts() -> impl Strategy<Value = String> {
    let apps: Vec<_> = APPS
        .into_iter()
        .map(|(name, options, probability)| sometimes(probability, app(name, options)))
        .collect();
    let parts = (
        // Every episode has an incident, but a shrunk episode does not need one.
        sometimes(1.0, host_incident()),
        apps,
        releases(),
        sometimes(2.0 / 3.0, bad_build()),
        some_of(&[("forbid-rebuilds", 0.1), ("drop-old-builds", 0.1)]),
        weighted(0.5),
        select(&CLUSTERS[..]),
    );

    parts.prop_map(
        |(incident, apps, releases, bad, repository, is_nightly, cluster)| {
            Episode {
                cluster,
                releases,
                incident,
                apps,
                bad,
                repository,
                is_nightly,
            }
            .script()
        },
    )
}

/// A third of the episodes start without a reboot, so that a later boot activates several updates.
fn releases() -> impl Strategy<Value = Vec<Vec<&'static str>>> {
    (vec(some_of(&GOOD_BUILDS), 1..=3), weighted(1.0 / 3.0)).prop_map(
        |(mut releases, boots_later)| {
            if boots_later {
                let needs_boot =
                    |build: &mut &str| build.contains("kernel") || build.contains("reboot");
                let later: Vec<_> = releases[0].extract_if(.., needs_boot).collect();
                releases.insert(1, later);
                releases.truncate(3);
            }
            releases
        },
    )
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

/// The end of the range is a multiple of the size of each cluster.
fn host() -> impl Strategy<Value = usize> {
    0..30_usize
}

fn app(
    name: &'static str,
    options: &'static str,
) -> impl Strategy<Value = (Placed, Option<Incident>)> {
    let defect = select(&APP_DEFECTS[..])
        .prop_map(move |defect| (defect.replace("APP", name), format!("repair {name}")));
    (sometimes(0.2, incident(defect, 0.3)), host())
        .prop_map(move |(defect, host)| ((format!("app {name} {options}"), host), defect))
}

fn host_incident() -> impl Strategy<Value = Incident> {
    let event = select(&INCIDENTS[..]).prop_map(|(start, end)| (start.to_owned(), end.to_owned()));
    let own_fault = (select(&HOST_EFFECTS[..]), select(&HOST_CONDITIONS[..])).prop_map(
        |(effect, condition)| {
            let start = format!("break-host HOST {}", fault(effect, condition));
            (start, "repair-host HOST".to_owned())
        },
    );
    incident(prop_oneof![2 => event, 1 => own_fault], 0.85)
}

fn incident(
    commands: impl Strategy<Value = (String, String)>,
    in_rollout: f64,
) -> impl Strategy<Value = Incident> {
    // The first release has the bad version, so its rollout has most incidents.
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

fn bad_build() -> impl Strategy<Value = Placed> {
    let effects = [&HOST_EFFECTS[..], &["script", "boot"]].concat();
    let conditions = [
        &["", "", "", "after-boot", "after-boot"][..],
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
            (format!("{partner}publish security {package} {fault}"), host)
        })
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

impl Episode {
    fn period(&self) -> u64 {
        if self.is_nightly { DAY } else { 7 * DAY }
    }

    /// Returns the opening of the first window in which a release is due on all nodes.
    fn window(&self, release: u64) -> u64 {
        let days = if self.is_nightly { 1 } else { 2 };
        days * DAY + 13 * HOUR + release * self.period()
    }

    fn script(&self) -> String {
        let (cluster, hosts) = self.cluster;
        let releases = u64::try_from(self.releases.len()).unwrap();
        let end = self.window(releases) + 11 * HOUR;

        let mut events: BTreeMap<u64, Vec<String>> = BTreeMap::new();
        let mut add = |at, commands: &str, host: usize| {
            if at < end && !commands.is_empty() {
                let commands = commands.replace("HOST", hosts[host % hosts.len()]);
                events.entry(at).or_default().push(commands);
            }
        };

        add(0, &format!("cluster {cluster}"), 0);
        if self.is_nightly {
            add(0, "nightly-windows", 0);
        }
        let mut incidents = Vec::from_iter(&self.incident);
        for ((app, host), defect) in self.apps.iter().flatten() {
            add(0, app, *host);
            incidents.extend(defect);
        }

        for (index, builds) in (0..).zip(&self.releases) {
            add(index * self.period(), &builds.join("\n"), 0);
        }
        if let Some((bad, host)) = &self.bad {
            add(0, bad, *host);
        }
        add(0, &self.repository.join("\n"), 0);

        let rollout = UPDATE_DURATION * u64::try_from(hosts.len() + 1).unwrap();
        for incident in incidents {
            // The update agents need a few minutes for their first report.
            let start = match incident.during {
                Some((release, tenths)) => self.window(release % releases) + rollout * tenths / 10,
                None => 10,
            };
            add(start, &incident.start, incident.host);
            if let Some(duration) = incident.duration {
                add(start + duration, &incident.end, incident.host);
            }
        }

        events.insert(end, Vec::new());
        let (mut lines, mut now) = (Vec::new(), 0);
        for (at, commands) in events {
            if at > now {
                lines.push(format!("run {}", format_duration(at - now)));
            }
            lines.extend(commands);
            now = at;
        }
        lines.join("\n") + "\n"
    }
}

fn format_duration(minutes: u64) -> String {
    let parts = [
        (minutes / DAY, "d"),
        (minutes % DAY / HOUR, "h"),
        (minutes % HOUR, "m"),
    ];
    parts
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, unit)| count.to_string() + unit)
        .collect()
}
