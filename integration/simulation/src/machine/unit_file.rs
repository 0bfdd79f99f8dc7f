//! Unit files and their drop-ins (systemd.unit(5) and systemd.exec(5)).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use system::UnitCommand;

use crate::Disk;

const SEARCH_PATH: [&str; 3] = [
    "/etc/systemd/system",
    "/run/systemd/system",
    "/usr/lib/systemd/system",
];

/// The definition of a unit. Sections are ignored, and quotes cannot enclose spaces in a command.
#[derive(Clone, Default, PartialEq)]
pub(super) struct UnitFile {
    /// The path of the unit file, or `None` for a transient unit.
    pub fragment: Option<PathBuf>,
    pub drop_ins: Vec<PathBuf>,
    settings: BTreeMap<String, Vec<String>>,
}

impl UnitFile {
    pub fn read(disk: &Disk, unit: &str) -> Option<Self> {
        let fragment = SEARCH_PATH
            .iter()
            .map(|directory| Path::new(directory).join(unit))
            .find(|path| disk.exists(path))?;
        let mut drop_ins = SEARCH_PATH
            .map(|directory| disk.list(format!("{directory}/{unit}.d")))
            .concat();
        drop_ins.retain(|path| path.extension().is_some_and(|suffix| suffix == "conf"));
        drop_ins.sort_by(|a, b| a.file_name().cmp(&b.file_name()));

        let mut file = Self::default();
        for path in [&fragment].into_iter().chain(&drop_ins) {
            for (key, value) in assignments(&disk.read(path)?.replace("\\\n", " ")) {
                file.assign(key, value);
            }
        }
        Some(Self {
            fragment: Some(fragment),
            drop_ins,
            ..file
        })
    }

    /// Appends a value to a setting. An empty value resets the setting.
    fn assign(&mut self, key: &str, value: &str) {
        let values = self.settings.entry(key.into()).or_default();
        if value.is_empty() {
            values.clear();
        } else {
            values.push(value.into());
        }
    }

    pub fn values(&self, key: &str) -> &[String] {
        self.settings.get(key).map_or(&[], Vec::as_slice)
    }

    pub fn value(&self, key: &str) -> Option<&str> {
        self.values(key).last().map(String::as_str)
    }

    /// Returns the unit that [`system::ServiceManager::run_transient`] creates.
    pub fn transient(argv: &[&str]) -> Self {
        let mut file = Self::default();
        file.assign("Type", "oneshot");
        file.assign("ExecStart", &argv.join(" "));
        file
    }

    /// Returns the unit that [`system::ServiceManager::run_transient_copy`] creates.
    pub fn transient_copy(&self, extra_args: &[String], unset: &[&str]) -> Option<Self> {
        let mut copy = Self {
            settings: self.settings.clone(),
            ..Self::default()
        };
        copy.settings
            .retain(|key, _| key.starts_with("Environment"));

        copy.assign("Type", "oneshot");
        copy.assign("RemainAfterExit", "yes");
        copy.assign(
            "ExecStart",
            &format!("{} {}", self.value("ExecStart")?, extra_args.join(" ")),
        );
        for name in unset {
            copy.assign("UnsetEnvironment", name);
        }
        Some(copy)
    }

    pub fn command(&self) -> Option<UnitCommand> {
        let mut command = words(self.value("ExecStart")?);
        let files = self.values("EnvironmentFile").iter();

        Some(UnitCommand {
            binary: command.next()?.into(),
            argv: command.collect(),
            environment: self
                .values("Environment")
                .iter()
                .map(|pair| unquote(pair))
                .collect(),
            environment_files: files
                .map(|file| file.trim_start_matches('-').into())
                .collect(),
        })
    }

    /// Returns the environment of the main process, or `None` if a required file is missing.
    pub fn environment(&self, disk: &Disk) -> Option<BTreeMap<String, String>> {
        let mut texts: Vec<String> = self
            .values("Environment")
            .iter()
            .map(|pair| unquote(pair))
            .collect();
        for file in self.values("EnvironmentFile") {
            match file.strip_prefix('-') {
                Some(optional) => texts.extend(disk.read(optional)),
                None => texts.push(disk.read(file)?),
            }
        }

        let variables = texts
            .iter()
            .flat_map(|text| assignments(text))
            .map(|(name, value)| (name.to_owned(), unquote(value)));
        Some(
            variables
                .filter(|(name, _)| !self.values("UnsetEnvironment").contains(name))
                .collect(),
        )
    }

    /// Returns the command line of the main process, with each `$NAME` split into words.
    pub fn argv(&self, environment: &BTreeMap<String, String>) -> Vec<String> {
        let mut argv = Vec::new();
        for word in words(self.value("ExecStart").unwrap_or_default()) {
            match word.strip_prefix('$') {
                Some(name) => argv.extend(words(environment.get(name).map_or("", String::as_str))),
                None => argv.push(word),
            }
        }
        argv
    }
}

fn assignments(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_once('='))
}

fn words(text: &str) -> impl Iterator<Item = String> {
    text.split_whitespace().map(unquote)
}

fn unquote(text: &str) -> String {
    text.trim_matches(['"', '\'']).to_owned()
}
