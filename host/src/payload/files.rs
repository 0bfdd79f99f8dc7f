//! The files from `files` in cluster.yaml.

use std::path::{Path, PathBuf};
use std::time::Duration;

use config::HostFile;
use k3s::{DropIn, ENV_FILE, Installation, paths};
use system::{Context as _, Error, FileStep, Host, Machine, RestoreFileStep, Result, StepPlan};

use super::{MAX_DIFF_INPUT, env};

/// The time limit for looking up a user or a group, which can involve a directory service.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

fn index_path() -> PathBuf {
    Path::new(Host::STATE).join("files.json")
}

/// Returns the delivered paths, or `None` if the host has no index.
fn read_index(machine: &Machine) -> Result<Option<Vec<PathBuf>>> {
    machine
        .fs
        .read_optional(index_path())?
        .map(|file| serde_json::from_slice(&file.content))
        .transpose()
        .context(format!("cannot parse {}", index_path().display()))
}

/// Returns the steps that write `files` and restore the files that are no longer listed.
///
/// An index lists the delivered paths. The index is updated between the two phases, so that an
/// interrupted run never leaves a delivered file that the index lacks.
pub(super) async fn plan(
    machine: &Machine,
    installation: &Installation,
    files: &[HostFile],
) -> Result<StepPlan> {
    let delivered = match read_index(machine)? {
        Some(paths) => paths,
        None if files.is_empty() => return Ok(StepPlan::default()),
        None => Vec::new(),
    };

    let mut listed: Vec<&PathBuf> = files.iter().map(|file| &file.path).collect();
    listed.sort();

    let mut plan = StepPlan::default();
    for path in delivered {
        if !listed.contains(&&path) {
            let read_by = installation.unit.clone();
            plan.push(RestoreFileStep { path, read_by });
        }
    }

    let text = serde_json::to_string(&listed).context("cannot serialize the list of files")?;
    let index_step = FileStep::new(index_path(), text + "\n");
    plan.push(index_step.with_mode(0o600).with_hidden_diff());

    for file in files {
        if let Some(key) = responsible_key(installation, &file.path) {
            return Err(Error::invalid(format!(
                "cannot write {} through `files`: smartup manages this path through `{key}`",
                file.path.display()
            ))
            .hint(format!("move the content to `{key}` in cluster.yaml")));
        }
        refuse_symlink(machine, &file.path)?;

        let owner = file.owner.as_str();
        let (user, group) = owner.split_once(':').unwrap_or((owner, "root"));
        let uid = resolve_id(machine, "passwd", "user", user, &file.path).await?;
        let gid = resolve_id(machine, "group", "group", group, &file.path).await?;

        let content = file.content.0.as_str();
        let mut step = FileStep::new(&file.path, content)
            .with_mode(file.mode)
            .with_owner(uid, gid)
            .read_by(&installation.unit);

        let present = machine
            .fs
            .read_optional(&file.path)?
            .map_or(0, |existing| existing.content.len());
        if file.secret || present + content.len() > MAX_DIFF_INPUT {
            step = step.with_hidden_diff();
        }
        plan.push(step);
    }

    Ok(plan)
}

/// Refuses to replace a symbolic link, such as `/etc/resolv.conf`, whose target belongs to another
/// service.
fn refuse_symlink(machine: &Machine, path: &Path) -> Result<()> {
    let context = format!("cannot write {} through `files`", path.display());
    match machine.fs.symlink_metadata(path) {
        Ok(metadata) if metadata.is_symlink() => Err(Error::invalid(format!(
            "{context}: the path is a symbolic link"
        ))
        .hint("set `path` to the target of the link, or to a new file")),
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error).context(context),
        _ => Ok(()),
    }
}

/// Returns the key of cluster.yaml that controls `path`. Delivering such a file would bypass the
/// validation of k3s settings, or conflict with another step in every run.
fn responsible_key(installation: &Installation, path: &Path) -> Option<&'static str> {
    let env_files = [
        PathBuf::from(ENV_FILE),
        paths::env(installation.role),
        env::drop_in_path(&installation.unit),
    ];
    let mut env_files = env_files
        .iter()
        .chain(&installation.command.environment_files);
    let is_skip_marker = path.extension().is_some_and(|suffix| suffix == "skip");

    if path == installation.config_file
        || path.parent() == installation.drop_in(DropIn::Config).parent()
    {
        Some("k3s.config")
    } else if env_files.any(|file| file == path) {
        Some("env")
    } else if path == Path::new(paths::REGISTRIES) {
        Some("registries")
    } else if path.starts_with(installation.data_dir.join("server/manifests")) && !is_skip_marker {
        // A server that missed a change of such a file would revert the change when k3s starts.
        Some("manifests")
    } else {
        None
    }
}

/// Returns the ID of a user or a group. `database` is the database of `getent`. A numeric ID needs
/// no entry in the database.
async fn resolve_id(
    machine: &Machine,
    database: &str,
    kind: &str,
    name: &str,
    path: &Path,
) -> Result<u32> {
    if let Ok(id) = name.parse::<u32>() {
        return Ok(id);
    }
    let output = machine
        .run("getent", &[database, name], LOOKUP_TIMEOUT)
        .await?;
    let id = output.stdout.split(':').nth(2);
    id.and_then(|id| id.parse().ok()).ok_or_else(|| {
        Error::invalid(format!(
            "invalid owner of {}: the {kind} {name} does not exist on this host",
            path.display()
        ))
        .hint(format!(
            "create the {kind}, or use a numeric ID in `owner` in cluster.yaml"
        ))
    })
}

#[cfg(test)]
mod tests {
    use config::Role;

    use super::*;

    #[test]
    fn paths_that_other_keys_control_are_recognized() {
        let installation = k3s::K3sHost::at("/").of_role(Role::Server);
        for (path, key) in [
            ("/etc/rancher/k3s/config.yaml", Some("k3s.config")),
            ("/etc/rancher/k3s/config.yaml.d/a.yaml", Some("k3s.config")),
            ("/etc/rancher/k3s/registries.yaml", Some("registries")),
            ("/etc/k3s/k3s-server.env", Some("env")),
            ("/etc/k3s/smartup.env", Some("env")),
            (
                "/var/lib/rancher/k3s/server/manifests/a.yaml",
                Some("manifests"),
            ),
            ("/etc/rancher/k3s/audit.yaml", None),
        ] {
            let found = responsible_key(&installation, Path::new(path));
            assert_eq!(found, key, "{path}");
        }
    }

    #[tokio::test]
    async fn a_symbolic_link_is_not_replaced() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("missing", root.path().join("link")).unwrap();
        let k3s = k3s::K3sHost::at(root.path());
        let file = HostFile {
            path: "/link".into(),
            content: config::SecretText("a".into()),
            owner: "0:0".into(),
            mode: 0o644,
            secret: false,
        };

        let planned = plan(&k3s, &k3s.of_role(Role::Agent), &[file]).await;
        assert!(planned.err().unwrap().chain().contains("symbolic link"));
    }

    #[tokio::test]
    async fn owners_are_names_or_numeric_ids() {
        let user = async |name: &str| {
            resolve_id(&Machine::local(), "passwd", "user", name, Path::new("/a")).await
        };
        assert_eq!(user("root").await.unwrap(), 0);
        assert_eq!(user("54321").await.unwrap(), 54321);
        let error = user("no-such-user").await.unwrap_err();
        assert_eq!(error.kind, system::ErrorKind::Invalid);
    }

    #[test]
    fn each_stored_index_loads_whole() {
        for sample in integration_formats::samples("files") {
            let root = sample.on_host("/var/lib/smartup/files.json");
            sample.assert_whole(&read_index(&Machine::at(root.path())).unwrap());
        }
    }
}
