//! A tip in clap's usage error, for those who name cluster.yaml without `-f`.

use std::ffi::OsString;
use std::path::Path;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory as _, Parser as _};

use super::Cli;

/// Parses the command line, the program's name included.
///
/// # Errors
/// Those of clap; with a tip where a YAML file lacks its `-f`.
pub fn parse_command_line(words: &[OsString]) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(words).map_err(|mut error| {
        if let Some(file) = stray_yaml_file(&error)
            && has_file_option(words)
        {
            let tip = format!("to name the cluster's file, use '-f {file}'");
            error.insert(
                ContextKind::Suggested,
                ContextValue::StyledStrs(vec![tip.into()]),
            );
        }
        error
    })
}

/// The argument that clap did not expect, if it is named like a YAML file.
fn stray_yaml_file(error: &clap::Error) -> Option<&str> {
    let ContextValue::String(word) = error.get(ContextKind::InvalidArg)? else {
        return None;
    };
    let is_yaml = matches!(Path::new(word).extension()?.to_str()?, "yaml" | "yml");
    let is_stray = error.kind() == ErrorKind::UnknownArgument && !word.starts_with('-');
    (is_yaml && is_stray).then_some(word.as_str())
}

/// True if the command that these words name takes `-f`, `--file`.
fn has_file_option(words: &[OsString]) -> bool {
    let mut root = Cli::command();
    root.build();
    let mut command = &root;
    for word in words.iter().skip(1) {
        command = command.find_subcommand(word).unwrap_or(command);
    }
    command
        .get_arguments()
        .any(|option| option.get_long() == Some("file"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage_error(line: &str) -> String {
        let words: Vec<_> = line.split(' ').map(OsString::from).collect();
        let error = parse_command_line(&words).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::UnknownArgument, "{line}");
        assert_eq!(error.exit_code(), 2, "{line}");
        error.to_string()
    }

    #[test]
    fn a_stray_yaml_file_gets_a_tip() {
        for (line, file) in [
            ("smartup apply cluster.yaml", "cluster.yaml"),
            ("smartup --log-format json doctor a/b.yml -v", "a/b.yml"),
            ("smartup updates status cluster.yaml", "cluster.yaml"),
        ] {
            let text = usage_error(line);
            let tip = format!("tip: to name the cluster's file, use '-f {file}'");
            assert!(text.contains(&tip), "{text}");
            assert!(text.contains("Usage: smartup"), "{text}");
        }
    }

    #[test]
    fn other_words_and_commands_get_none() {
        for line in [
            "smartup apply node1",
            "smartup apply --cluster.yaml",
            "smartup init cluster.yaml",
        ] {
            let text = usage_error(line);
            assert!(!text.contains("the cluster's file"), "{text}");
        }
    }
}
