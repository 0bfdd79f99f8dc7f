//! Replaces a host in the text of cluster.yaml.

use super::ClusterSpec;
use super::problem::{FileProblem, FileProblems, TextSpan};
use super::table::ValueReader;
use super::tree::{YamlNode, YamlValue, load_yaml};
use crate::SshHost;

impl ClusterSpec {
    /// Returns the config text with the host `old` replaced by `new`, or `None` if the config has
    /// no such host. Only the value of the `host` key changes. All other bytes are preserved.
    ///
    /// # Errors
    /// Fails if the config is invalid before or after the change. Also fails if the value contains
    /// a variable or an escape sequence, or is shared with another key through a YAML alias.
    pub fn replace_host(
        source: &str,
        env: impl Fn(&str) -> Option<String>,
        old: &str,
        new: &SshHost,
    ) -> Result<Option<String>, FileProblems> {
        let mut expected = Self::parse(source, &env)?;

        let Some(spec) = expected.hosts.iter_mut().find(|h| h.host.as_str() == old) else {
            return Ok(None);
        };
        spec.host = new.clone();

        let Some((at, literal)) = find_host_value(source, &env, old) else {
            return Ok(None);
        };
        let manual_edit_error = |message: &str| {
            let problem = FileProblem::new(source, at, message);
            FileProblems(vec![problem.hint(format!(
                "set `host` to {new} manually, then run the same command again"
            ))])
        };

        let offset = byte_offset(source, at)
            .and_then(|start| find_literal(source, start, &literal))
            .filter(|_| !literal.contains("${"));
        let Some(start) = offset else {
            return Err(manual_edit_error(
                "smartup cannot write the new host to the cluster config: this value contains a \
                 variable or an escape sequence",
            ));
        };

        let (before, rest) = source.split_at(start);
        let after = rest.strip_prefix(&literal).unwrap_or(rest);
        let text = format!("{before}{new}{after}");

        let found = Self::parse(&text, &env)?;
        if (&found.hosts, &found.api, &found.dns_name)
            != (&expected.hosts, &expected.api, &expected.dns_name)
        {
            return Err(manual_edit_error(
                "smartup cannot write the new host to the cluster config: another key reuses this \
                 value through a YAML alias",
            ));
        }

        Ok(Some(text))
    }
}

/// Returns the position and the unquoted text of the `host` value that resolves to `old`.
fn find_host_value(
    source: &str,
    env: &dyn Fn(&str) -> Option<String>,
    old: &str,
) -> Option<(TextSpan, String)> {
    let mut reader = ValueReader {
        source,
        env,
        problems: Vec::new(),
    };
    let hosts = take_entry(load_yaml(source).ok()??, "hosts")?;
    let YamlValue::List(hosts) = hosts.value else {
        return None;
    };
    hosts.into_iter().find_map(|host| {
        let value = take_entry(host, "host")?;
        let resolved: SshHost = reader.scalar_text(&value, "host")?.parse().ok()?;
        match value.value {
            YamlValue::Text(text) if resolved.as_str() == old => Some((value.at, text)),
            _ => None,
        }
    })
}

fn take_entry(node: YamlNode, key: &str) -> Option<YamlNode> {
    let YamlValue::Table(entries) = node.value else {
        return None;
    };
    let mut entries = entries.into_iter();
    Some(entries.find(|(k, _)| k.name == key)?.1)
}

fn byte_offset(source: &str, at: TextSpan) -> Option<usize> {
    let mut lines = source.split_inclusive('\n');
    let before: usize = lines.by_ref().take(at.line - 1).map(str::len).sum();
    let (column, _) = lines.next()?.char_indices().nth(at.column - 1)?;
    Some(before + column)
}

/// Returns the byte offset of `literal`, which must be at `start` or after an opening quote at
/// `start`.
fn find_literal(source: &str, start: usize, literal: &str) -> Option<usize> {
    let from = source.get(start..)?;
    let quotes = from.strip_prefix(['"', '\'']).map_or(0, |_| 1);
    from.get(quotes..)?
        .starts_with(literal)
        .then_some(start + quotes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replace(source: &str, old: &str) -> Result<Option<String>, String> {
        let env = |name: &str| (name == "OLD").then(|| "node2".to_owned());
        ClusterSpec::replace_host(source, env, old, &"new".parse().unwrap())
            .map_err(|e| e.to_string())
    }

    #[test]
    fn only_the_name_changes() {
        for source in [
            "vip: 10.0.0.10 # ä\nhosts:\n  - {host: node1, role: server}\n  # node2 is old\n  - {host: node2, role: agent} # node2\n",
            "vip: 10.0.0.10\r\nhosts:\r\n  - host: node1\r\n    role: server\r\n  - role: agent\r\n    host: \"node2\"   # ours\r\n",
            "{vip: 10.0.0.10, hosts: [{host: node1, role: server}, {role: agent, labels: {a: node2}, host: 'node2'}]}",
            "vip: 10.0.0.10\nhosts:\n  - &s {host: node1, role: server}\n  - {<<: *s, host: node2}",
            "vip: 10.0.0.10\nhosts:\n  - &s {host: node2, role: server}\n  - {<<: *s, host: node1}",
        ] {
            let text = replace(source, "node2").unwrap().unwrap();
            let candidates = source
                .match_indices("node2")
                .map(|(at, _)| format!("{}new{}", &source[..at], &source[at + "node2".len()..]));
            assert!(
                candidates.into_iter().any(|edited| edited == text),
                "{text}"
            );
            let hosts = ClusterSpec::parse(&text, |_| None).unwrap().hosts;
            assert!(hosts.iter().any(|h| h.host.as_str() == "new"), "{text}");
        }
        assert_eq!(
            replace("vip: 10.0.0.10\nhosts: [{host: a, role: server}]", "b"),
            Ok(None)
        );
    }

    #[test]
    fn refuses_to_replace_a_variable_escape_or_alias() {
        let hosts = "hosts:\n  - {host: node1, role: server}\n  - ";
        for (top, host, message) in [
            (
                "",
                "{host: \"${OLD}\", role: agent}",
                "a variable or an escape sequence",
            ),
            (
                "labels: {a: &n node2}\n",
                "{host: *n, role: agent}",
                "YAML alias",
            ),
            (
                "",
                "{host: &n node2, role: agent, labels: {a: *n}}",
                "YAML alias",
            ),
            (
                "",
                "{host: \"no\\x64e2\", role: agent}",
                "a variable or an escape sequence",
            ),
        ] {
            let source = format!("vip: 10.0.0.10\n{top}{hosts}{host}\n");
            let e = replace(&source, "node2").unwrap_err();
            assert!(
                e.contains(message) && e.contains("set `host` to new"),
                "{e}"
            );
        }
        let duplicate =
            "vip: 10.0.0.10\nhosts: [{host: node2, role: server}, {host: new, role: agent}]";
        assert!(
            replace(duplicate, "node2")
                .unwrap_err()
                .contains("duplicate host")
        );
    }
}
