//! The step that imports the operator image on a node of another distribution than k3s.

use async_trait::async_trait;
use system::{Host, Machine, Result, Step, StepState};
use updates_installer::image::{ImageReference, OperatorImage};

use super::image_store::ImageStore;
use super::step::{
    PIN_LABEL, check_engine, compare, import_into_containerd, load_into_engine,
    run_runtime_command, tag_in_use, write_temporary_archive,
};

/// An empty value deletes a label.
const UNPIN_LABEL: &str = "io.cri-containerd.pinned=";

/// The step writes no journal entry, because only `reset` reverts the journal, and requires k3s.
pub(crate) struct ImageStoreStep {
    pub store: ImageStore,
    pub image: OperatorImage,
}

#[async_trait(?Send)]
impl Step for ImageStoreStep {
    fn name(&self) -> String {
        "operator image".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        match &self.store {
            ImageStore::Engine(engine) => check_engine(host, engine, &self.image).await,
            ImageStore::Containerd { ctr, socket } => {
                Ctr::new(host, ctr, socket).check(&self.image).await
            }
        }
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        match &self.store {
            ImageStore::Engine(engine) => load_into_engine(host, engine, &self.image).await,
            ImageStore::Containerd { ctr, socket } => {
                Ctr::new(host, ctr, socket).import(&self.image).await
            }
        }
    }
}

/// The command `ctr` for the images of the kubelet.
struct Ctr<'a> {
    machine: &'a Machine,
    binary: &'a str,
    global_args: [&'a str; 4],
}

struct ListedImage {
    reference: ImageReference,
    digest: String,
    is_pinned: bool,
}

impl<'a> Ctr<'a> {
    fn new(machine: &'a Machine, binary: &'a str, socket: &'a str) -> Self {
        Self {
            machine,
            binary,
            global_args: ["-a", socket, "-n", "k8s.io"],
        }
    }

    async fn run(&self, args: &[&str]) -> Result<String> {
        let args = [self.global_args.as_slice(), args].concat();
        run_runtime_command(self.machine, self.binary, &args).await
    }

    /// Lists the builds of the operator that containerd has.
    async fn list(&self, own: &ImageReference) -> Result<Vec<ListedImage>> {
        let table = self.run(&["images", "ls", "name~=smartup"]).await?;
        let images = table.lines().filter_map(parse_row);
        Ok(images
            .filter(|image| image.reference.has_repository_of(own))
            .collect())
    }

    async fn check(&self, image: &OperatorImage) -> Result<StepState> {
        let own = image.reference();
        let listed = self.list(own).await?;
        let found = listed.iter().find(|found| found.reference == *own);
        if found.is_some_and(|found| !found.is_pinned) {
            return Ok(StepState::drifted(format!("pin image {own}")));
        }
        let digest = found.map(|found| found.digest.as_str());
        compare(own, digest, |digest| image.has_digest(digest))
    }

    /// Imports and pins the image. Leaves the unused builds to the kubelet's garbage collection.
    async fn import(&self, image: &OperatorImage) -> Result<()> {
        let (machine, own) = (self.machine, image.reference());
        let file = write_temporary_archive(machine, image)?;
        let imported = import_into_containerd(machine, self.binary, &self.global_args, &file).await;
        machine.fs.remove_file(&file)?;
        imported?;

        let in_use = tag_in_use(machine)?;
        for other in self.list(own).await? {
            let is_needed =
                other.reference == *own || in_use.as_deref() == Some(other.reference.tag());
            if other.is_pinned && !is_needed {
                self.label(&other.reference, UNPIN_LABEL).await?;
            }
        }
        self.label(own, PIN_LABEL).await
    }

    async fn label(&self, image: &ImageReference, label: &str) -> Result<()> {
        let name = image.to_string();
        self.run(&["images", "label", &name, label]).await?;
        Ok(())
    }
}

/// Parses a row with the columns `REF TYPE DIGEST SIZE PLATFORMS LABELS`.
fn parse_row(row: &str) -> Option<ListedImage> {
    let words: Vec<_> = row.split_whitespace().collect();
    let [name, _, digest, .., labels] = words[..] else {
        return None;
    };
    Some(ListedImage {
        reference: name.parse().ok()?,
        digest: digest.to_owned(),
        is_pinned: labels.split(',').any(|label| label == PIN_LABEL),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use tempfile::TempDir;
    use updates_api::names::AGENT_VERSION_FILE;

    use super::super::step::tests::image;
    use super::*;

    const HEADER: &str = "REF TYPE DIGEST SIZE PLATFORMS LABELS\n";

    /// Returns a host and the path of a command that prints `output` and logs its arguments.
    fn host_with_tool(output: &str) -> (TempDir, Machine, String) {
        let root = tempfile::tempdir().unwrap();
        let tool = root.path().join("tool");
        fs::write(root.path().join("tool.out"), output).unwrap();
        let script = b"#!/bin/sh\necho \"$*\" >> \"$0.log\"\ncat \"$0.out\"\n";
        system::FileSystem::local()
            .write_atomically(&tool, script, 0o755)
            .unwrap();

        let machine = Machine::at(root.path());
        (root, machine, tool.to_str().unwrap().to_owned())
    }

    fn row(tag: &str, digest: &str, labels: &str) -> String {
        format!("smartup.local/operator:{tag} oci {digest} 9.1 MiB linux/amd64 {labels}\n")
    }

    #[tokio::test]
    async fn containerd_must_have_the_digest_and_the_pin() {
        let (_file, image) = image(b"x");
        let digest = image.write_archive(std::io::sink()).unwrap();
        let tag = image.reference().tag();
        let pinned = format!("io.cri-containerd.image=managed,{PIN_LABEL}");

        for (rows, is_in_sync) in [
            (row(tag, &digest, &pinned), true),
            (row(tag, &digest, "-"), false),
            (row(tag, "sha256:00ff", &pinned), false),
            (row("other", &digest, &pinned), false),
        ] {
            let (_root, machine, tool) = host_with_tool(&format!("{HEADER}{rows}"));
            let state = Ctr::new(&machine, &tool, "/s").check(&image).await;
            assert_eq!(state.unwrap() == StepState::InSync, is_in_sync, "{rows}");
        }
    }

    #[tokio::test]
    async fn an_import_pins_the_image_and_unpins_the_unused_builds() {
        let (_file, image) = image(b"x");
        let rows = ["old", "running"].map(|tag| row(tag, "sha256:00ff", PIN_LABEL));
        let (_root, machine, tool) = host_with_tool(&rows.concat());
        let state = Path::new(Host::STATE).join(Host::UPDATES);
        machine.fs.create_dir_all(&state).unwrap();
        let record = state.join(AGENT_VERSION_FILE);
        machine.fs.write(record, r#""running""#).unwrap();

        Ctr::new(&machine, &tool, "/s")
            .import(&image)
            .await
            .unwrap();

        insta::assert_snapshot!(fs::read_to_string(format!("{tool}.log")).unwrap(), @"
        -a /s -n k8s.io images import --local /var/lib/smartup/operator.tar
        -a /s -n k8s.io images ls name~=smartup
        -a /s -n k8s.io images label smartup.local/operator:old io.cri-containerd.pinned=
        -a /s -n k8s.io images label smartup.local/operator:1.2.3-0123456789ab io.cri-containerd.pinned=pinned
        ");
        assert!(!machine.fs.exists("/var/lib/smartup/operator.tar").unwrap());
    }

    #[tokio::test]
    async fn podman_reports_the_digest_without_the_algorithm() {
        let (_file, image) = image(b"x");
        let digest = image.write_archive(std::io::sink()).unwrap();
        let (_root, machine, tool) = host_with_tool(digest.trim_start_matches("sha256:"));

        let state = check_engine(&machine, &tool, &image).await.unwrap();

        assert_eq!(state, StepState::InSync);
    }
}
