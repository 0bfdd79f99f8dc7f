//! Converts the real updates of a year into the commands of a script.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use jiff::civil::{Date, Weekday, date};

/// See `data/README.md` for the columns and the sources.
const ADVISORIES: &str = include_str!("../../data/advisories.csv");

/// One update of a source package.
#[derive(Debug, Clone)]
struct Advisory {
    date: Date,
    package: &'static str,
    is_security_fix: bool,
    needs_reboot: bool,
    /// The date of the vendor's correction, and the options for the fault until then.
    regression: Option<(Date, &'static str)>,
}

/// The updates of a small k3s host in one year.
#[derive(Debug, Clone)]
pub struct Year {
    /// The day that corresponds to the start of a run. Both are Thursdays, so the weekdays match.
    start: Date,
    advisories: Vec<Advisory>,
}

impl Year {
    /// Selects a year of `debian` or `ubuntu`.
    ///
    /// # Errors
    /// Fails if the data has no update for that distribution and year.
    pub fn of(distribution: &str, year: i16) -> Result<Self, String> {
        let advisories: Vec<_> = ADVISORIES
            .lines()
            .filter(|line| line.split(',').next() == Some(distribution))
            .map(Advisory::parse)
            .filter(|advisory| advisory.date.year() == year)
            .collect();
        if advisories.is_empty() {
            return Err(format!(
                "no updates of {distribution} in {year}; the data has debian from 2019 to 2026, and ubuntu from 2019 to 2025"
            ));
        }

        let start = date(year, 1, 2).nth_weekday(-1, Weekday::Thursday).unwrap();
        Ok(Self { start, advisories })
    }

    /// Makes every update harmless.
    #[must_use]
    pub fn without_bad_updates(mut self) -> Self {
        for advisory in &mut self.advisories {
            advisory.regression = None;
        }
        self
    }

    /// Returns the real date of a time in the run.
    pub fn date_of(&self, time: jiff::Timestamp) -> Date {
        self.start + time.duration_since(super::calendar::START)
    }

    /// Returns the commands for the first `weeks` of the year. 53 weeks cover the whole year.
    ///
    /// Each version of a package keeps a regression until the date of its correction. On that date, a person
    /// attends to the cluster.
    pub fn commands(&self, weeks: i32) -> String {
        let end = weeks * 7;
        let mut days = BTreeMap::<i32, String>::from([(end, String::new())]);
        let day_of = |date: Date| (date - self.start).get_days();

        for advisory in &self.advisories {
            let lines = days.entry(day_of(advisory.date)).or_default();
            writeln!(lines, "{}", advisory.command(self.fault_of(advisory))).unwrap();
        }
        for (fixed, _) in self.advisories.iter().filter_map(|a| a.regression) {
            days.entry(day_of(fixed)).or_default().push_str("attend\n");
        }

        let (mut script, mut today) = (String::new(), 0);
        for (day, lines) in days.range(..=end) {
            if *day > today {
                writeln!(script, "run {}d", day - today).unwrap();
            }
            if *day < end {
                script.push_str(lines);
            }
            today = *day;
        }
        script
    }

    fn fault_of(&self, advisory: &Advisory) -> Option<&'static str> {
        self.advisories
            .iter()
            .filter(|earlier| earlier.package == advisory.package && earlier.date <= advisory.date)
            .filter_map(|earlier| earlier.regression)
            .find_map(|(fixed, fault)| (advisory.date < fixed).then_some(fault))
    }
}

impl Advisory {
    fn parse(line: &'static str) -> Self {
        let [_, _, date, _, source, kind, reboot, fixed, symptom] =
            line.split(',').collect::<Vec<_>>().try_into().unwrap();

        // The simulation stores no data, and a needless restart of a service harms no pod.
        let fault = match symptom {
            "boot" => Some("breaks=boot"),
            "network" => Some("breaks=pod-network"),
            "volume" => Some("breaks=volume"),
            "app" => Some("breaks=application"),
            "late" => Some("breaks=uptime after=11h"),
            "" | "none" | "data" | "restart" => None,
            other => panic!("unknown symptom {other}"),
        };
        Self {
            date: date.parse().unwrap(),
            package: if source == "linux" { "kernel" } else { source },
            is_security_fix: kind == "security",
            needs_reboot: reboot != "no" && source != "linux",
            regression: fault.map(|fault| (fixed.parse().unwrap(), fault)),
        }
    }

    fn command(&self, fault: Option<&str>) -> String {
        let words = [
            Some("publish"),
            self.is_security_fix.then_some("security"),
            Some(self.package),
            self.needs_reboot.then_some("reboot"),
            fault,
        ];
        words.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}
