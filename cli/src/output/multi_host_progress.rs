//! Shows the progress of multiple hosts: a progress bar per host on a terminal, plain lines without
//! a terminal, and JSON lines with `--events`.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::console::{Changes, HostProgress, outcome_name};
use config::shorten_names;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use remote::apply::HostActivity;
use remote::orchestrator::{HostId, HostOutcome};
use serde::Serialize;
use serde_json::json;
use system::{RunEvent, StepOutcome};

use super::EventFormat;

/// A progress display for a run on multiple hosts. The display also collects the warnings and the
/// pending changes of the hosts.
pub struct MultiHostProgress {
    names: Vec<String>,
    width: usize,
    events: bool,
    verbose: bool,
    live: Option<LiveLines>,
    changes: BTreeMap<HostId, Changes>,
    /// The distinct warnings that have not been printed yet, each with its hint and the hosts that
    /// reported the warning.
    warnings: Vec<(String, Option<String>, Vec<HostId>)>,
    /// The kind of file whose upload was last reported for each host.
    sending: BTreeMap<HostId, &'static str>,
    /// The distinct error messages so far, each with the first host that reported the error.
    failures: BTreeMap<String, HostId>,
    /// The current phase (checking, checked or applying) of each host that has reported any
    /// progress.
    phases: BTreeMap<HostId, HostPhase>,
    /// The name of the step that each host started most recently.
    steps: BTreeMap<HostId, String>,
}

/// The phase of a host in the progress output: checking, checked or applying. Without `--verbose`,
/// the output has one line per host and phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HostPhase {
    Checking,
    Checked,
    Applying,
}

struct LiveLines {
    all: &'static MultiProgress,
    bars: Vec<ProgressBar>,
    summary: ProgressBar,
    finished: usize,
}

impl MultiHostProgress {
    /// Creates a progress display for the named hosts. A `HostId` is an index into `names`.
    pub fn new(names: Vec<String>, events: Option<EventFormat>, verbose: bool) -> Self {
        let width = names.iter().map(|n| n.chars().count()).max().unwrap_or(0);
        let live = (events.is_none() && super::is_live()).then(|| LiveLines::new(&names, width));
        Self {
            names,
            width,
            events: events.is_some(),
            verbose,
            live,
            changes: BTreeMap::new(),
            warnings: Vec::new(),
            sending: BTreeMap::new(),
            failures: BTreeMap::new(),
            phases: BTreeMap::new(),
            steps: BTreeMap::new(),
        }
    }

    fn plain_line(&mut self, host: HostId, activity: &HostActivity<'_>) -> Option<String> {
        match activity {
            _ if !self.verbose => self.permanent_line(host, activity),
            HostActivity::Sending { file_kind, .. } => {
                let previous = self.sending.insert(host, file_kind);
                (previous != Some(file_kind)).then(|| format!("uploading   {file_kind}"))
            }
            HostActivity::Event(RunEvent::Waiting { step, message }) => {
                Some(format!("waiting     {step}: {message}"))
            }
            other => self.permanent_line(host, other),
        }
    }

    /// Returns the output line for `activity` that stays on the screen, unlike a progress bar, or
    /// `None` if the activity needs no such line. Also records the phase of the host.
    fn permanent_line(&mut self, host: HostId, activity: &HostActivity<'_>) -> Option<String> {
        let bold = anstyle::Style::new().bold();
        match activity {
            HostActivity::Checked { pending } => {
                self.phases.insert(host, HostPhase::Checked);
                Some(match pending {
                    0 => "checked     up to date".to_owned(),
                    n => format!("checked     {} to apply", config::pluralize(*n, "step")),
                })
            }
            HostActivity::Event(RunEvent::StepStarted { step, .. }) => {
                self.steps.insert(host, step.clone());
                let phase = self.phases.entry(host).or_insert(HostPhase::Checking);
                (*phase == HostPhase::Checked).then(|| {
                    *phase = HostPhase::Applying;
                    "applying".to_owned()
                })
            }
            // A step without a start event is a phase of its own, such as setting labels.
            HostActivity::Event(RunEvent::StepDone { step, .. })
                if !self.verbose && self.steps.get(&host) == Some(step) =>
            {
                None
            }
            // The final report covers a host that ended before its first step, such as an
            // unreachable host.
            HostActivity::Ended(HostOutcome::Failed { .. } | HostOutcome::NotStarted(_))
                if !self.phases.contains_key(&host) =>
            {
                None
            }
            HostActivity::Ended(HostOutcome::Failed { error, .. }) => {
                let first = *self.failures.entry(error.chain()).or_insert(host);
                if first == host {
                    return activity_line(activity, self.verbose);
                }
                let name = &self.names[first];
                Some(format!("{bold}failed{bold:#}      same error as {name}"))
            }
            _ => activity_line(activity, self.verbose),
        }
    }

    fn add_warning(&mut self, host: HostId, message: &str, hint: Option<&String>) {
        match self
            .warnings
            .iter_mut()
            .find(|(w, h, _)| w == message && h.as_ref() == hint)
        {
            Some((_, _, hosts)) if hosts.contains(&host) => {}
            Some((_, _, hosts)) => hosts.push(host),
            None => self
                .warnings
                .push((message.to_owned(), hint.cloned(), vec![host])),
        }
    }

    fn print_json(&self, host: HostId, activity: &HostActivity<'_>) {
        let name = &self.names[host];
        let value = match activity {
            HostActivity::Event(event) => match serde_json::to_value(event.for_output()) {
                Ok(serde_json::Value::Object(mut object)) => {
                    object.insert("host".into(), json!(name));
                    serde_json::Value::Object(object)
                }
                _ => return,
            },
            HostActivity::Checked { .. } => return,
            HostActivity::Sending { file_kind, percent } => {
                json!({ "event": "upload_progress", "host": name, "file": file_kind, "percent": percent })
            }
            HostActivity::Ended(outcome) => json!(HostDoneEvent::new(name, outcome)),
        };

        super::print_progress(&value.to_string());
    }
}

/// The event that `--events` prints when the work on a host is finished.
#[derive(Serialize)]
struct HostDoneEvent<'a> {
    event: &'static str,
    host: &'a str,
    outcome: &'static str,
    #[serde(flatten)]
    details: Option<OutcomeDetails<'a>>,
}

/// The fields of a [`HostDoneEvent`] that depend on the outcome.
#[derive(Serialize)]
#[serde(untagged)]
enum OutcomeDetails<'a> {
    Failed {
        error: String,
        hint: Option<&'a str>,
    },
    NotStarted {
        error: &'a str,
    },
    Removed {
        removal_steps: &'a [String],
    },
}

impl<'a> HostDoneEvent<'a> {
    fn new(host: &'a str, outcome: &'a HostOutcome) -> Self {
        let details = match outcome {
            HostOutcome::Failed { error, .. } => Some(OutcomeDetails::Failed {
                error: error.chain(),
                hint: error.hint.as_deref(),
            }),
            HostOutcome::NotStarted(error) => Some(OutcomeDetails::NotStarted { error }),
            HostOutcome::Removed(removal_steps) => Some(OutcomeDetails::Removed { removal_steps }),
            HostOutcome::Unchanged | HostOutcome::WouldChange | HostOutcome::Changed => None,
        };
        Self {
            event: "host_done",
            host,
            outcome: outcome_name(outcome),
            details,
        }
    }
}

impl HostProgress for MultiHostProgress {
    fn changes(&self) -> &BTreeMap<HostId, Changes> {
        &self.changes
    }

    fn add_host(&mut self, name: &str) {
        self.names.push(name.to_owned());
        self.width = self.width.max(name.chars().count());
    }

    fn handle_activity_by_name(&mut self, name: &str, activity: &HostActivity<'_>) {
        if let Some(host) = self.names.iter().position(|known| known == name) {
            self.handle_activity(host, activity);
        }
    }

    fn handle_activity(&mut self, host: HostId, activity: &HostActivity<'_>) {
        match activity {
            HostActivity::Event(RunEvent::Warning { message, hint }) => {
                self.add_warning(host, message, hint.as_ref());
            }
            HostActivity::Event(RunEvent::StepDone {
                step,
                outcome: StepOutcome::WouldChange,
                changes,
                ..
            }) => {
                self.changes
                    .entry(host)
                    .or_default()
                    .push((step.clone(), changes.clone()));
            }
            _ => {}
        }

        if self.events {
            self.print_json(host, activity);
        } else if let Some(live) = &mut self.live {
            let all = live.all;
            live.handle_activity(host, activity);
            // The live line shows the progress. Only results and failures get a permanent line.
            let line = self.permanent_line(host, activity);
            if let Some(line) = line
                && (self.verbose || matches!(activity, HostActivity::Ended(_)))
            {
                let _ = all.println(format!(
                    "{:<width$}  {line}",
                    self.names[host],
                    width = self.width
                ));
            }
        } else if let Some(line) = self.plain_line(host, activity) {
            anstream::eprintln!("{:<width$}  {line}", self.names[host], width = self.width);
        }
    }

    fn print_warnings(&mut self) {
        if self.events {
            return;
        }
        for (message, hint, mut hosts) in std::mem::take(&mut self.warnings) {
            hosts.sort_unstable();
            let names: Vec<&str> = hosts.iter().map(|h| self.names[*h].as_str()).collect();
            let mut text = format!("warning: {}: {message}", shorten_names(&names));
            if let Some(hint) = hint {
                text.push_str("\n  hint: ");
                text.push_str(&hint);
            }
            super::suspend_live_lines(|| anstream::eprintln!("{text}"));
        }
    }

    fn finish(&mut self) {
        if let Some(live) = self.live.take() {
            let _ = live.all.clear();
        }
        self.print_warnings();
    }
}

/// Formats a host activity as an output line that stays on the screen, unlike a progress bar.
/// Returns `None` if the activity needs no such line.
fn activity_line(activity: &HostActivity<'_>, verbose: bool) -> Option<String> {
    let dim = anstyle::Style::new().dimmed();
    let bold = anstyle::Style::new().bold();

    match activity {
        HostActivity::Event(RunEvent::StepDone {
            step,
            outcome,
            duration_ms,
            ..
        }) => {
            let (word, style) = match outcome {
                StepOutcome::Changed => ("changed", bold),
                StepOutcome::Failed => ("failed", bold),
                StepOutcome::Unchanged if verbose => ("unchanged", dim),
                StepOutcome::Unchanged | StepOutcome::WouldChange => return None,
            };
            Some(format!(
                "{style}{word:<10}{style:#}  {step} {dim}({duration_ms} ms){dim:#}"
            ))
        }
        HostActivity::Ended(HostOutcome::Changed) => Some(format!("{bold}done{bold:#}")),
        HostActivity::Ended(HostOutcome::Removed(_)) => Some(format!("{bold}removed{bold:#}")),
        HostActivity::Ended(HostOutcome::Failed { error, .. }) => Some(format!(
            "{bold}failed{bold:#}      {}",
            error.chain().lines().next().unwrap_or_default()
        )),
        HostActivity::Ended(HostOutcome::NotStarted(reason)) => {
            Some(format!("not started: {reason}"))
        }
        _ => None,
    }
}

impl LiveLines {
    fn new(names: &[String], width: usize) -> Self {
        let all = super::live_lines();
        let style = ProgressStyle::with_template("{prefix}  {elapsed:>4}  {wide_msg}")
            .unwrap_or_else(|_| ProgressStyle::default_spinner());

        let bars = names.iter().map(|name| {
            let bar = all.add(
                ProgressBar::new_spinner()
                    .with_style(style.clone())
                    .with_prefix(format!("{name:<width$}")),
            );
            bar.set_message("connecting");
            bar.enable_steady_tick(Duration::from_millis(500));
            bar
        });
        let bars: Vec<_> = bars.collect();

        let summary = all.add(ProgressBar::new_spinner());
        summary.set_style(
            ProgressStyle::with_template("{msg}, {elapsed}")
                .unwrap_or_else(|_| ProgressStyle::default_spinner()),
        );
        summary.enable_steady_tick(Duration::from_millis(500));

        let mut live = Self {
            all,
            bars,
            summary,
            finished: 0,
        };
        live.update_count();
        live
    }

    fn handle_activity(&mut self, host: HostId, activity: &HostActivity<'_>) {
        let bar = &self.bars[host];

        match activity {
            HostActivity::Event(RunEvent::StepStarted { step, index, total }) => {
                bar.reset_elapsed();
                bar.set_message(format!("[{index}/{total}] {step}"));
            }
            HostActivity::Event(RunEvent::Waiting { step, message }) => {
                bar.set_message(format!("{step}: {message}"));
            }
            HostActivity::Event(_) | HostActivity::Checked { .. } => {}
            HostActivity::Sending { file_kind, percent } => {
                bar.set_message(format!("uploading {file_kind}: {percent}%"));
            }
            HostActivity::Ended(_) => {
                bar.finish_and_clear();
                self.finished += 1;
            }
        }

        self.update_count();
    }

    fn update_count(&mut self) {
        let all = config::pluralize(self.bars.len(), "host");
        self.summary
            .set_message(format!("{} of {all} finished", self.finished));
    }
}

#[cfg(test)]
mod tests {
    use system::Error;

    use super::*;

    fn started() -> RunEvent {
        RunEvent::StepStarted {
            step: "file /etc/x".into(),
            index: 1,
            total: 1,
        }
    }

    fn plain_lines(verbose: bool) -> Vec<String> {
        let mut hosts = MultiHostProgress::new(vec!["h1".into(), "node-2".into()], None, verbose);
        let done = |outcome| RunEvent::StepDone {
            step: "file /etc/x".into(),
            outcome,
            changes: Vec::new(),
            duration_ms: 3,
        };
        let failed = HostOutcome::Failed {
            error: Error::failed("it broke\nin two lines"),
            unknown: false,
        };
        let activities = [
            HostActivity::Sending {
                file_kind: "smartup",
                percent: 3,
            },
            HostActivity::Sending {
                file_kind: "smartup",
                percent: 4,
            },
            HostActivity::Sending {
                file_kind: "smartup",
                percent: 51,
            },
            HostActivity::Event(&started()),
            HostActivity::Event(&done(StepOutcome::WouldChange)),
            HostActivity::Checked { pending: 1 },
            HostActivity::Event(&started()),
            HostActivity::Event(&done(StepOutcome::Unchanged)),
            HostActivity::Event(&started()),
            HostActivity::Event(&done(StepOutcome::Changed)),
            HostActivity::Event(&RunEvent::Waiting {
                step: "API ready".into(),
                message: "not yet: etcd".into(),
            }),
            HostActivity::Ended(&failed),
            HostActivity::Ended(&HostOutcome::NotStarted("h1 failed".into())),
        ];
        activities
            .iter()
            .filter_map(|n| hosts.plain_line(1, n))
            .map(|l| anstream::adapter::strip_str(&l).to_string())
            .collect()
    }

    #[test]
    fn plain_output_has_one_line_per_phase() {
        insta::assert_snapshot!(plain_lines(false).join("\n"), @r"
        checked     1 step to apply
        applying
        failed      it broke
        not started: h1 failed
        ");
    }

    #[test]
    fn verbose_output_has_one_line_per_step() {
        insta::assert_snapshot!(plain_lines(true).join("\n"), @"
        uploading   smartup
        checked     1 step to apply
        applying
        unchanged   file /etc/x (3 ms)
        changed     file /etc/x (3 ms)
        waiting     API ready: not yet: etcd
        failed      it broke
        not started: h1 failed
        ");
    }

    #[test]
    fn an_unreachable_host_appears_only_in_the_final_report() {
        let mut hosts = MultiHostProgress::new(vec!["h1".into()], None, false);
        let outcome = HostOutcome::from_error(&Error::failed("cannot connect to h1"));
        assert_eq!(hosts.plain_line(0, &HostActivity::Ended(&outcome)), None);

        let skipped = HostOutcome::NotStarted("h2 is unreachable".into());
        assert_eq!(hosts.plain_line(0, &HostActivity::Ended(&skipped)), None);
    }

    #[test]
    fn merges_identical_warnings_of_multiple_hosts() {
        let mut hosts =
            MultiHostProgress::new((0..3).map(|n| format!("h{n}")).collect(), None, false);
        for host in [0, 1, 1, 2] {
            hosts.handle_activity(
                host,
                &HostActivity::Event(&RunEvent::Warning {
                    message: "no clock".into(),
                    hint: None,
                }),
            );
        }
        assert_eq!(hosts.warnings, [("no clock".into(), None, vec![0, 1, 2])]);
        let names: Vec<String> = (0..9).map(|n| format!("h{n}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        assert_eq!(shorten_names(&names), "h0, h1, h2, h3, h4, h5 and 3 more");
        assert_eq!(shorten_names(&names[..7]), "h0, h1, h2, h3, h4, h5, h6");
    }

    #[test]
    fn prints_a_repeated_error_only_for_the_first_host() {
        let mut hosts = MultiHostProgress::new(vec!["h1".into(), "h2".into()], None, false);
        let failed = HostOutcome::Failed {
            error: Error::failed("it broke"),
            unknown: false,
        };
        for (host, expected) in [
            (1, "failed      it broke"),
            (0, "failed      same error as h2"),
        ] {
            hosts.plain_line(host, &HostActivity::Event(&started()));
            let line = hosts
                .plain_line(host, &HostActivity::Ended(&failed))
                .unwrap();
            assert_eq!(anstream::adapter::strip_str(&line).to_string(), expected);
        }
    }
}
