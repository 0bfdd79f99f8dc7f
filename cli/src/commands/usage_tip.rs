//! Parses the command line, and adds tips to clap's usage errors.

use std::ffi::OsString;
use std::path::Path;
use std::sync::LazyLock;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, FromArgMatches as _};
use system::version::Build;

use super::Cli;
use super::help::command_with_grouped_help;
use crate::release::released_image;

/// The command-line flags that select the target cluster and take a value.
const TARGET_FLAGS: [&str; 5] = ["-f", "--file", "--kubeconfig", "--context", "--server"];

/// The output of `--version` after the name of the binary. `-V` prints only the version.
static LONG_VERSION: LazyLock<String> = LazyLock::new(|| {
    let Build { version, id } = Build::own();
    let commit = env!("SMARTUP_COMMIT");
    let image = released_image().map(|image| format!("\nimage: {image}"));
    format!(
        "{version}\ncommit: {commit}\nbuild: {id}{}",
        image.unwrap_or_default()
    )
});

/// Parses the command line. The first word is the name of the binary.
///
/// # Errors
/// Returns clap's usage error, with a tip for common mistakes.
pub fn parse_command_line(words: &[OsString]) -> Result<Cli, clap::Error> {
    let root = command_with_grouped_help().long_version(LONG_VERSION.as_str());
    let (words, command) = move_target_flags(&root, words);

    let is_top_level = command.get_name() == root.get_name();
    let has_file_flag = command
        .get_arguments()
        .any(|arg| arg.get_long() == Some("file"));

    let matches = root.try_get_matches_from(words).map_err(|mut error| {
        let tip = match stray_yaml_file(&error) {
            Some(file) if has_file_flag => {
                Some(format!("to select a cluster config, use '-f {file}'"))
            }
            _ if is_top_level => command_tip(&error).map(str::to_owned),
            _ => None,
        };
        if let Some(tip) = tip {
            error.remove(ContextKind::SuggestedSubcommand);
            error.insert(
                ContextKind::Suggested,
                ContextValue::StyledStrs(vec![tip.into()]),
            );
        }
        error
    })?;

    Cli::from_arg_matches(&matches)
}

/// Moves target flags such as `-f` from before the subcommand to after the subcommand. Returns the
/// reordered words and the subcommand. The target flags are not global flags, because a global flag
/// would also appear on the commands that have no target.
fn move_target_flags<'a>(root: &'a Command, words: &[OsString]) -> (Vec<OsString>, &'a Command) {
    let mut rest = words.iter().cloned();
    let mut reordered: Vec<_> = rest.next().into_iter().collect();

    let mut command = root;
    let mut flags = Vec::new();

    while command.has_subcommands() {
        let Some(word) = rest.next() else {
            // Without a subcommand, clap prints help or an error, and the flags do not matter.
            return (reordered, command);
        };
        let text = word.to_string_lossy().into_owned();
        let name = text.split('=').next().unwrap_or_default();
        if TARGET_FLAGS.contains(&text.as_str()) {
            flags.push(word);
            flags.extend(rest.next());
        } else if text == "--local" || text.starts_with("-f") || TARGET_FLAGS.contains(&name) {
            flags.push(word);
        } else {
            command = command.find_subcommand(&word).unwrap_or(command);
            reordered.push(word);
        }
    }

    reordered.extend(flags.into_iter().chain(rest));
    (reordered, command)
}

/// Returns a tip that names the equivalent smartup command if the user typed a top-level command
/// that smartup lacks, such as `install` or `backup`.
fn command_tip(error: &clap::Error) -> Option<&'static str> {
    let ContextValue::String(word) = error.get(ContextKind::InvalidSubcommand)? else {
        return None;
    };
    Some(match word.as_str() {
        "install" => "to create a cluster, use 'smartup apply' (over SSH) or 'smartup init'",
        "uninstall" => "to uninstall k3s and revert smartup's changes, use 'smartup reset'",
        "backup" => "to back up etcd, use 'smartup snapshot save'",
        "restore" => "to restore an etcd snapshot, use 'smartup snapshot restore'",
        "patch" => "to patch the nodes automatically, use 'smartup enable-updates'",
        "rollback" => "to roll back an update, use 'smartup updates rollback'",
        "disable-updates" => "to uninstall the operator, use 'smartup disable'",
        "version" => "to print the version, use 'smartup --version'",
        _ => return None,
    })
}

/// Returns the unexpected positional argument of a usage error if the argument ends in `.yaml` or
/// `.yml`.
fn stray_yaml_file(error: &clap::Error) -> Option<&str> {
    let ContextValue::String(word) = error.get(ContextKind::InvalidArg)? else {
        return None;
    };
    let is_yaml = matches!(Path::new(word).extension()?.to_str()?, "yaml" | "yml");
    let is_stray = error.kind() == ErrorKind::UnknownArgument && !word.starts_with('-');
    (is_yaml && is_stray).then_some(word.as_str())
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
    fn only_the_long_version_flag_prints_the_commit_and_the_build() {
        let output = |flag: &str| {
            let error = parse_command_line(&["smartup".into(), flag.into()]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::DisplayVersion);
            error.to_string()
        };
        let Build { version, id } = Build::own();
        let commit = env!("SMARTUP_COMMIT");

        assert_eq!(
            output("--version"),
            format!("smartup {version}\ncommit: {commit}\nbuild: {id}\n")
        );
        assert_eq!(
            output("-V"),
            format!("smartup {}\n", env!("CARGO_PKG_VERSION"))
        );
    }

    #[test]
    fn a_stray_yaml_file_gets_a_tip() {
        for (line, file) in [
            ("smartup apply cluster.yaml", "cluster.yaml"),
            ("smartup --log-format json doctor a/b.yml -v", "a/b.yml"),
            ("smartup updates status cluster.yaml", "cluster.yaml"),
        ] {
            let text = usage_error(line);
            let tip = format!("tip: to select a cluster config, use '-f {file}'");
            assert!(text.contains(&tip), "{text}");
            assert!(text.contains("Usage: smartup"), "{text}");
        }
    }

    #[test]
    fn other_usage_errors_get_no_file_tip() {
        for line in [
            "smartup apply node1",
            "smartup apply --cluster.yaml",
            "smartup init cluster.yaml",
        ] {
            let text = usage_error(line);
            assert!(!text.contains("'-f "), "{text}");
        }
    }

    fn parse(line: &str) -> Result<String, clap::Error> {
        let words: Vec<_> = line.split(' ').map(OsString::from).collect();
        parse_command_line(&words).map(|cli| format!("{cli:?}"))
    }

    #[test]
    fn target_flags_can_precede_the_subcommand() {
        for (before, after) in [
            ("-f a.yaml status", "status -f a.yaml"),
            ("-f status -v plan", "plan -v -f status"),
            ("-fa.yaml snapshot list", "snapshot list -f a.yaml"),
            ("snapshot --file=a.yaml list", "snapshot list -f a.yaml"),
            ("--local doctor", "doctor --local"),
            ("--context a updates status", "updates status --context a"),
            ("-f a.yaml run -- ls -f b", "run -f a.yaml -- ls -f b"),
        ] {
            let [before, after] = [before, after].map(|line| parse(&format!("smartup {line}")));
            assert_eq!(before.unwrap(), after.unwrap());
        }
        for (line, kind) in [
            (
                "smartup -f a.yaml completion bash",
                ErrorKind::UnknownArgument,
            ),
            ("smartup -f a status --local", ErrorKind::ArgumentConflict),
            ("smartup -f a.yaml stat", ErrorKind::InvalidSubcommand),
            ("smartup -f a.yaml --help", ErrorKind::DisplayHelp),
        ] {
            assert_eq!(parse(line).unwrap_err().kind(), kind, "{line}");
        }
    }

    #[test]
    fn commands_of_other_tools_get_a_tip() {
        for (word, command) in [
            ("install", "'smartup apply'"),
            ("uninstall", "'smartup reset'"),
            ("backup", "'smartup snapshot save'"),
            ("restore", "'smartup snapshot restore'"),
            ("patch", "'smartup enable-updates'"),
            ("disable-updates", "'smartup disable'"),
        ] {
            let error = parse(&format!("smartup {word}")).unwrap_err();
            assert!(error.to_string().contains(command), "{error}");
            assert_eq!(error.get(ContextKind::SuggestedSubcommand), None);
            let nested = parse(&format!("smartup updates {word}")).unwrap_err();
            assert!(!nested.to_string().contains(command), "{nested}");
        }
    }
}
