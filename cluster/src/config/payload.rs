//! Reads the local files behind `env`, `files` and `manifests` in cluster.yaml.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use config::{
    ClusterSpec, Cni, EnvValue, EnvVariable, HostFile, HostPayload, HostSpec, ManifestObject,
    SecretText, check_variable, k3s_keys, parse_manifest,
};
use system::{Context as _, Error, Result};

use crate::config::input::{into_invalid, read_secret, resolve_path};

/// The maximum size of `manifests`, and of `env` and `files` for one host, in MiB of JSON. A job must
/// fit into one protocol message of 16 MiB.
const MAX_PAYLOAD_MIB: usize = 8;

/// The content of the local files that `env`, `files` and `manifests` refer to, keyed by the path
/// as written in cluster.yaml.
#[derive(Debug, Clone, Default)]
pub struct PayloadFiles {
    contents: BTreeMap<PathBuf, SecretText>,
    objects: Vec<ManifestObject>,
}

impl PayloadFiles {
    /// Reads each local file that `env`, `files` and `manifests` refer to once, and checks the
    /// payload of every host. Relative paths start at `directory`.
    ///
    /// # Errors
    /// Returns an `Invalid` error for each unreadable or invalid file, and for each invalid payload.
    pub fn read(cluster: &ClusterSpec, directory: &Path) -> Result<Self, Vec<Error>> {
        // The value is the name of a variable that the file provides.
        let mut sources: BTreeMap<&Path, Option<&str>> = BTreeMap::new();
        for manifest in &cluster.manifests {
            sources.insert(&manifest.source, None);
        }
        for host in &cluster.hosts {
            for file in &host.files {
                sources.insert(&file.source, None);
            }
            for (name, value) in &host.env {
                if let EnvValue::File(source) = value {
                    sources.insert(source, Some(name));
                }
            }
        }

        let mut files = Self::default();
        let mut errors = Vec::new();
        for (source, variable) in sources {
            let path = resolve_path(directory, source);
            let text = match variable {
                Some(name) => read_secret(&path, &format!("value of {name}")),
                None => system::user_input::read_text(&path)
                    .context(format!("cannot read {}", path.display()))
                    .map_err(into_invalid),
            };
            match text {
                Ok(text) => {
                    files.contents.insert(source.to_owned(), SecretText(text));
                }
                Err(error) => errors.push(error),
            }
        }

        let is_complete = errors.is_empty();
        for manifest in &cluster.manifests {
            let Some(text) = files.contents.get(&manifest.source) else {
                continue;
            };
            match parse_manifest(&text.0, manifest.secret) {
                Ok(objects) => files.add_objects(objects),
                Err(error) => {
                    let path = resolve_path(directory, &manifest.source);
                    errors.push(Error::invalid(format!("{}: {error}", path.display())));
                }
            }
        }

        errors.extend(check_size(&files.objects, "`manifests`").err());

        if is_complete {
            let mut reported = BTreeSet::new();
            let failures = cluster
                .hosts
                .iter()
                .filter_map(|host| files.payload(host).err());
            errors.extend(failures.filter(|error| reported.insert(error.chain())));
        }

        if errors.is_empty() {
            Ok(files)
        } else {
            Err(errors)
        }
    }

    /// Adds the objects of a manifest. As with `kubectl apply`, the last definition of an object wins.
    fn add_objects(&mut self, objects: Vec<ManifestObject>) {
        for object in objects {
            match self
                .objects
                .iter_mut()
                .find(|known| known.reference.names_same(&object.reference))
            {
                Some(known) => *known = object,
                None => self.objects.push(object),
            }
        }
    }

    /// Returns the objects of all manifests, in the order of cluster.yaml.
    pub fn manifest_objects(&self) -> &[ManifestObject] {
        &self.objects
    }

    /// Returns the paths of the local files that `env`, `files` and `manifests` refer to, as
    /// written in cluster.yaml.
    pub fn sources(&self) -> impl Iterator<Item = &Path> {
        self.contents.keys().map(PathBuf::as_path)
    }

    /// Returns the previously read content of the local file whose path in cluster.yaml is
    /// `source`.
    ///
    /// # Errors
    /// Fails if [`Self::read`] did not read the file.
    pub fn content(&self, source: &Path) -> Result<&SecretText> {
        self.contents.get(source).ok_or_else(|| {
            Error::failed(format!(
                "internal error: {} was not read (please report this bug)",
                source.display()
            ))
        })
    }

    /// Returns the CNI plugin of the first manifest that names a known plugin.
    pub fn cni(&self, cluster: &ClusterSpec) -> Option<Cni> {
        cluster
            .manifests
            .iter()
            .find_map(|manifest| Cni::named_in(&self.contents.get(&manifest.source)?.0))
    }

    /// Returns the environment variables and files that smartup sends to a host.
    ///
    /// # Errors
    /// Returns `Invalid` for an invalid variable, and for a payload that exceeds 8 MiB.
    pub fn payload(&self, host: &HostSpec) -> Result<HostPayload> {
        let mut payload = HostPayload::default();
        for (name, value) in &host.env {
            let variable = self.variable(name, value)?;
            if let Some(key) = k3s_keys::key_of_variable(name)
                && let Some(configured) = host.k3s_config.value(key)
                && configured != variable.value.0
            {
                return Err(Error::invalid(format!(
                    "cannot set {name} in `env`: `{key}` in `k3s.config` overrides the variable"
                ))
                .hint(format!("remove {name} or `{key}` from cluster.yaml")));
            }
            payload.env.insert(name.clone(), variable);
        }

        for file in &host.files {
            payload.files.push(HostFile {
                path: file.path.clone(),
                content: self.content(&file.source)?.clone(),
                owner: file.owner.clone(),
                mode: file.mode,
                secret: file.secret,
            });
        }

        check_size(&payload, &format!("`env` and `files` of {}", host.host))?;
        Ok(payload)
    }

    fn variable(&self, name: &str, value: &EnvValue) -> Result<EnvVariable> {
        match value {
            EnvValue::Text(text) => Ok(EnvVariable {
                value: text.clone(),
                secret: false,
            }),
            EnvValue::File(source) => {
                let text = self.content(source)?.0.trim_end_matches(['\r', '\n']);
                check_variable(name, text)
                    .map_err(|error| Error::invalid(format!("{}: {error}", source.display())))?;
                Ok(EnvVariable {
                    value: SecretText(text.to_owned()),
                    secret: true,
                })
            }
        }
    }
}

fn check_size(value: &impl serde::Serialize, keys: &str) -> Result<()> {
    let encoded = serde_json::to_vec(value).context(format!("cannot serialize {keys}"))?;
    if encoded.len() > MAX_PAYLOAD_MIB << 20 {
        return Err(
            Error::invalid(format!("{keys} exceed {MAX_PAYLOAD_MIB} MiB"))
                .hint("install large applications through a HelmChart resource or a GitOps tool"),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = "apiVersion: v1\nkind: Namespace\nmetadata: {name: a}\n";

    /// Returns the payloads of a server, a witness and an agent node, or the error messages.
    fn payloads(top: &str, files: &[(&str, &str)]) -> Result<Vec<HostPayload>, Vec<String>> {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in files {
            std::fs::write(directory.path().join(name), text).unwrap();
        }
        let text = format!(
            "vip: 10.0.0.10\n{top}\nhosts: [{{host: a, role: server}}, {{host: b, role: witness}}, \
             {{host: c, role: agent}}, {{host: d, role: server}}]"
        );
        let cluster = ClusterSpec::parse(&text, |_| None).unwrap();
        let files = PayloadFiles::read(&cluster, directory.path())
            .map_err(|errors| errors.iter().map(Error::chain).collect::<Vec<_>>())?;
        Ok(cluster
            .hosts
            .iter()
            .take(3)
            .map(|h| files.payload(h).unwrap())
            .collect())
    }

    #[test]
    fn a_variable_from_a_file_is_a_secret_without_the_line_break() {
        let top = "manifests: [m.yaml]\nenv: {A: {file: a}}\nfiles: [{source: a, path: /etc/a}]";
        let found = payloads(top, &[("m.yaml", MANIFEST), ("a", "hunter2\n")]).unwrap();
        assert!(found[2].env["A"].secret);
        assert_eq!(found[2].env["A"].value.0, "hunter2");
        assert_eq!(found[2].files[0].content.0, "hunter2\n");
    }

    #[test]
    fn only_manifests_select_the_cni_plugin() {
        let contents = [
            ("a.yaml", MANIFEST),
            ("b.yaml", "chart: cilium"),
            ("c", "calico"),
        ];
        let files = PayloadFiles {
            objects: Vec::new(),
            contents: BTreeMap::from(
                contents.map(|(name, text)| (PathBuf::from(name), SecretText(text.to_owned()))),
            ),
        };
        let cni = |manifests: &str| {
            let text = format!(
                "vip: 10.0.0.10\nmanifests: [{manifests}]\nhosts: [{{host: a, role: server}}]"
            );
            files.cni(&ClusterSpec::parse(&text, |_| None).unwrap())
        };
        assert_eq!(cni("a.yaml"), None);
        assert_eq!(cni("a.yaml, b.yaml"), Some(Cni::Cilium));
    }

    #[test]
    fn an_error_is_reported_once_and_hides_the_value() {
        for top in [
            "env: {A: {file: a}}",
            "manifests: [a]",
            "env: {K3S_DATA_DIR: /hunter2}\nk3s: {config: {data-dir: /srv}}",
        ] {
            let errors = payloads(top, &[("a", "kind: A\ndata: hunter2\n")]).unwrap_err();
            assert_eq!(errors.len(), 1, "{errors:?}");
            assert!(!errors[0].contains("hunter2"), "{errors:?}");
        }
    }

    #[test]
    fn an_oversized_payload_is_invalid() {
        let top = "roles: {agent: {files: [{source: a, path: /etc/a}]}}";
        let errors = payloads(top, &[("a", &"a".repeat(MAX_PAYLOAD_MIB << 20))]).unwrap_err();
        assert_eq!(errors.len(), 1, "{errors:?}");
    }
}
