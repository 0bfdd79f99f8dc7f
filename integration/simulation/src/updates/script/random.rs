//! Generates the script of a random period. A week has the probabilities in this file.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use fastrand::Rng;

use crate::updates::calendar::{CHECK_INTERVAL, FIRST_WINDOW, START};

const DAY_SECONDS: u64 = 24 * 3600;
const WEEK_SECONDS: u64 = 7 * DAY_SECONDS;
/// The time after the opening of a window in which a rollout is usually in progress, in seconds.
const ROLLOUT_SECONDS: u64 = 20 * 60;
/// The weeks at the end in which nothing new happens, so that every repair has had its window.
const CALM_WEEKS: u64 = 2;

const HOSTS: [&str; 5] = ["s1", "s2", "s3", "a1", "a2"];
const PACKAGES: [&str; 6] = ["openssl", "sudo", "curl", "tzdata", "libxml2", "rsync"];
const EFFECTS: [&str; 6] = [
    "pod-network",
    "dns",
    "new-pods",
    "api",
    "script",
    "application",
];
/// The applications, each with its probability in percent.
const APPS: [(&str, &str, u8); 9] = [
    ("web", "replicas=3 pdb=1", 100),
    ("storage", "kind=daemonset uses-host", 100),
    ("db", "kind=statefulset replicas=3 pdb=1 start=1m", 50),
    ("metrics", "kind=statefulset start=15m", 25),
    ("source", "replicas=2 leader-only", 25),
    ("vault", "kind=statefulset replicas=3 needs-person", 15),
    ("zigbee", "pinned=a2", 30),
    ("printer", "pinned=a1 node-name", 30),
    ("policy", "replicas=2 pdb=1 webhook", 25),
];
/// The applications that only a period with all applications has. `ledger` and `legacy` prevent
/// the drains of their nodes, which leaves fewer nodes for the other incidents.
const RARE_APPS: [(&str, &str); 3] = [
    ("operator", "tolerates-all"),
    ("ledger", "pdb=0 on=s2"),
    ("legacy", "on=s3"),
];
/// A seed that is a multiple of this number selects all applications.
const ALL_APPS_INTERVAL: u64 = 10;

/// Returns the script of `weeks` random weeks on five nodes. The same seed gives the same script.
pub fn random_script(seed: u64, weeks: u64) -> String {
    let mut generator = Generator {
        rng: Rng::with_seed(seed),
        events: BTreeMap::new(),
        apps: Vec::new(),
        last_event: weeks.saturating_sub(CALM_WEEKS) * WEEK_SECONDS,
    };
    let mut script = format!("# Seed {seed}\ncluster servers=3 agents=2\n");

    let has_all_apps = seed.is_multiple_of(ALL_APPS_INTERVAL);
    let mut apps = Vec::new();
    for (name, options, percent) in APPS {
        if generator.happens(percent) || has_all_apps {
            apps.push((name, options));
        }
    }
    if has_all_apps {
        apps.extend(RARE_APPS);
        generator.add(0, "reject-pods legacy".into());
        generator.add(generator.last_event / 2, "repair legacy".into());
    }

    for (name, options) in apps {
        writeln!(script, "app {name} {options}").unwrap();
        generator.apps.push(name);
    }
    for week in 0..weeks.saturating_sub(CALM_WEEKS) {
        generator.add_builds(week * WEEK_SECONDS);
        generator.add_incidents(week * WEEK_SECONDS);
    }

    let (mut now, mut last_fix) = (0, 0);
    for (at, mut commands) in generator.events {
        if commands
            .iter()
            .any(|line| line.starts_with("publish security"))
        {
            last_fix = at;
        }
        // Nothing could identify a fix that leaves the repository before the next daily check.
        commands
            .retain(|line| line != "drop-old-builds" || last_fix + CHECK_INTERVAL.as_secs() < at);

        writeln!(script, "run {}s\n{}", at - now, commands.join("\n")).unwrap();
        now = at;
    }
    writeln!(script, "run {}s", weeks * WEEK_SECONDS - now).unwrap();
    script
}

struct Generator {
    rng: Rng,
    /// The commands at each time, in seconds after the start.
    events: BTreeMap<u64, Vec<String>>,
    apps: Vec<&'static str>,
    last_event: u64,
}

impl Generator {
    fn happens(&mut self, percent: u8) -> bool {
        self.rng.u8(..100) < percent
    }

    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        choices[self.rng.usize(..choices.len())]
    }

    fn add(&mut self, at: u64, command: String) {
        let at = at.min(self.last_event) / 10 * 10;
        self.events.entry(at).or_default().push(command);
    }

    fn add_builds(&mut self, week: u64) {
        let at = week + self.rng.u64(..WEEK_SECONDS);
        for percent in [70, 30] {
            if self.happens(percent) {
                let name = self.pick(&PACKAGES);
                let kind = if self.happens(70) { "security " } else { "" };
                self.add(at, format!("publish {kind}{name}"));
            }
        }
        if self.happens(20) {
            self.add(at, "publish security kernel".into());
        }
        if self.happens(4) {
            self.add(at, "publish security libc reboot".into());
        }

        // A point release replaces the old builds about every two months.
        let is_point_release = self.happens(11);
        if is_point_release {
            for name in PACKAGES {
                self.add(at, format!("publish {name}"));
            }
            self.add(at, "publish security wget needs=openssl".into());
        }

        // A fixed version follows each bad build.
        if self.happens(if is_point_release { 20 } else { 3 }) {
            let (name, effect) = if self.happens(30) {
                ("kernel", self.pick(&["boot", "pod-network", "api"]))
            } else {
                ("netfilter-tool", self.pick(&EFFECTS))
            };
            let fixed = at + self.rng.u64(WEEK_SECONDS..3 * WEEK_SECONDS);
            self.add(at, format!("publish security {name} breaks={effect}"));
            self.add(fixed, format!("publish security {name}"));

            if self.happens(15) {
                self.add(at, "publish resolver breaks=dns".into());
                self.add(fixed, "publish resolver".into());
            }
        }

        if is_point_release {
            self.add(at + 2 * DAY_SECONDS, "drop-old-builds".into());
        }
    }

    fn add_incidents(&mut self, week: u64) {
        let window = week + FIRST_WINDOW.duration_since(START).as_secs().unsigned_abs();
        let any_time = week + self.rng.u64(..WEEK_SECONDS);
        let in_rollout = window + self.rng.u64(..ROLLOUT_SECONDS);
        let (host, apps) = (self.pick(&HOSTS), self.apps.clone());

        if self.happens(10) {
            self.add(in_rollout, "restart-controller".into());
        }

        let outage = match self.rng.u8(..100) {
            0..3 => Some(("power-off", "power-on", in_rollout, self.rng.u64(60..1800))),
            3..6 => Some(("partition", "heal", in_rollout, self.rng.u64(60..3600))),
            6..8 => Some((
                "power-off",
                "power-on",
                any_time,
                self.rng.u64(DAY_SECONDS..4 * WEEK_SECONDS),
            )),
            _ => None,
        };
        if let Some((start, end, at, seconds)) = outage {
            self.add(at, format!("{start} {host}"));
            self.add(at + seconds, format!("{end} {host}"));
        }

        if self.happens(3) {
            let (loss, app) = (
                self.pick(&["lose-image", "lose-config", "reject-pods"]),
                self.pick(&apps),
            );
            let repaired = any_time + self.rng.u64(DAY_SECONDS..2 * WEEK_SECONDS);
            self.add(any_time, format!("{loss} {app}"));
            self.add(repaired, format!("repair {app}"));
        }
        if apps.contains(&"vault") {
            self.add(window + DAY_SECONDS + 8 * 3600, "repair vault".into());
        }
    }
}
