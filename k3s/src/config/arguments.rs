//! The command line of k3s: variable expansion, the subcommand and the flags.

use std::collections::BTreeMap;

use config::Role;

/// Expands variables as systemd does in `ExecStart` (`systemd.service(5)`, "Command lines").
///
/// A word `$NAME` becomes zero or more words. `${NAME}` is replaced within a word, and `$$` is a
/// literal `$`. An unset variable is empty.
pub(super) fn expand(argv: &[String], variables: &BTreeMap<String, String>) -> Vec<String> {
    let lookup = |name: &str| variables.get(name).map_or("", String::as_str);
    let mut words = Vec::new();

    for word in argv {
        if let Some(name) = word.strip_prefix('$')
            && !name.starts_with(['{', '$'])
        {
            let value = lookup(name);
            words.extend(
                shlex::split(value)
                    .unwrap_or_else(|| value.split_whitespace().map(str::to_owned).collect()),
            );
            continue;
        }

        let mut expanded = String::new();
        let mut rest = word.as_str();
        while let Some((before, after)) = rest.split_once('$') {
            expanded.push_str(before);
            if let Some((name, tail)) = after.strip_prefix('{').and_then(|s| s.split_once('}')) {
                expanded.push_str(lookup(name));
                rest = tail;
            } else {
                expanded.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
            }
        }
        expanded.push_str(rest);
        words.push(expanded);
    }

    words
}

/// Returns the role for the k3s subcommand, which is the first word of the command line that is
/// `server` or `agent`. Returns `None` if there is no such word.
pub(super) fn role(words: &[String]) -> Option<Role> {
    words.iter().map(String::as_str).find_map(subcommand)
}

/// Splits a command line after the subcommand, where k3s inserts the flags from its config files.
/// Without a subcommand, the first part is empty.
pub(super) fn split(words: &[String]) -> (&[String], &[String]) {
    let position = words.iter().position(|word| subcommand(word).is_some());
    words.split_at(position.map_or(0, |index| index + 1))
}

fn subcommand(word: &str) -> Option<Role> {
    [Role::Server, Role::Agent]
        .into_iter()
        .find(|role| role.as_str() == word)
}

/// Returns each flag as its name, without dashes, and its value. A flag without a value is `true`.
///
/// The types of the flags are unknown here. The word after a flag without `=` is therefore its
/// value unless the word starts with `-`. The value of a `*-arg` flag may start with `-`.
pub(super) fn flags(words: &[String]) -> Vec<(String, String)> {
    let mut flags = Vec::new();
    let mut words = words.iter().peekable();
    while let Some(word) = words.next() {
        let flag = word.trim_start_matches('-');
        if !word.starts_with('-') || flag.is_empty() {
            continue;
        }

        if let Some((name, value)) = flag.split_once('=') {
            flags.push((name.to_owned(), value.to_owned()));
            continue;
        }

        let mut value = words
            .next_if(|next| flag.ends_with("-arg") || !next.starts_with('-'))
            .map_or("true", String::as_str)
            .to_owned();
        // The annotation splits `--kubelet-arg --v=2` into three words.
        if value.starts_with('-')
            && let Some(rest) = words.next_if(|next| !next.starts_with('-'))
        {
            value.push('=');
            value.push_str(rest);
        }
        flags.push((flag.to_owned(), value));
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn variables_expand_as_in_systemd() {
        let variables = BTreeMap::from([("A".to_owned(), "--x 'y z'".to_owned())]);
        assert_eq!(
            expand(
                &words("$A $UNSET ${A} <${UNSET}> a$A $$A ${open"),
                &variables
            ),
            ["--x", "y z", "--x 'y z'", "<>", "a$A", "$A", "${open"]
        );
    }

    #[test]
    fn a_value_follows_its_flag() {
        let found: Vec<String> = flags(&words(
            "--debug -t abc --a=b=c --kubelet-arg --v=2 --etcd-arg --x 1 --docker",
        ))
        .iter()
        .map(|(name, value)| format!("{name} {value}"))
        .collect();
        assert_eq!(
            found,
            [
                "debug true",
                "t abc",
                "a b=c",
                "kubelet-arg --v=2",
                "etcd-arg --x=1",
                "docker true"
            ]
        );
    }

    #[test]
    fn the_first_subcommand_is_the_role() {
        let line = words("--debug agent --node-name server");
        assert_eq!(role(&line), Some(Role::Agent));
        assert_eq!(split(&line).1, ["--node-name", "server"]);
        assert_eq!(role(&words("kubectl get nodes")), None);
    }
}
