//! Tests that check that the documentation matches the code.

mod printed_commands;
mod public_names;
mod reference;

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Command, CommandFactory as _};

use super::Cli;

/// The directories that contain the user documentation.
const DOCS_DIRECTORIES: [&str; 8] = [
    "docs",
    "docs/getting-started",
    "docs/guides/migration",
    "docs/guides/operations",
    "docs/guides/setup",
    "docs/guides/updates",
    "docs/concepts",
    "docs/reference",
];

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Returns the repository path and the content of each file in `directory` whose name ends in
/// `suffix`.
fn read_files(directory: &str, suffix: &str) -> Vec<(String, String)> {
    let entries = fs::read_dir(in_repository(directory)).unwrap();
    entries
        .map(|entry| format!("{directory}/{}", entry.unwrap().file_name().display()))
        .filter(|path| path.ends_with(suffix))
        .map(|path| {
            (
                path.clone(),
                fs::read_to_string(in_repository(&path)).unwrap(),
            )
        })
        .collect()
}

fn command_line() -> Command {
    let mut command = Cli::command();
    command.build();
    command
}

#[test]
fn each_page_with_commands_has_a_lab_test() {
    let tests = read_files("integration/tests/e2e", ".rs");
    for (path, page) in DOCS_DIRECTORIES
        .iter()
        .flat_map(|directory| read_files(directory, ".md"))
    {
        let has_commands = page
            .split("```")
            .skip(1)
            .step_by(2)
            .any(|block| block.starts_with('\n'));
        let is_tested = tests
            .iter()
            .any(|(_, test)| test.contains(&format!("{path}\"")));
        assert!(
            is_tested || !has_commands,
            "no lab test runs the commands in {path}"
        );
    }
}

/// The sudoers file of RHEL 9 sets `secure_path = /sbin:/bin:/usr/sbin:/usr/bin`, so `sudo smartup`
/// does not find a binary in `/usr/local/bin`.
#[test]
fn the_documented_installations_are_in_the_secure_path_of_rhel() {
    for page in [
        include_str!("../../../../README.md"),
        include_str!("../../../../docs/getting-started/installation.md"),
    ] {
        let commands: Vec<_> = page
            .lines()
            .filter(|line| line.starts_with("sudo install ") || line.starts_with("$ install "))
            .collect();

        assert!(!commands.is_empty());
        for command in commands {
            assert!(command.contains(" /usr/bin/"), "{command}");
        }
    }
}
