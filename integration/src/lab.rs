//! Creates and removes a lab, which consists of hosts and their network.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use crate::host::{Host, Probe};
use crate::layout::{HostPlan, LabLayout, MAX_HOSTS, Plan, Segment};
use crate::recipe::{self, Variant};
use crate::sandbox::cgroup::{Hierarchies, runs_in_lab};
use crate::sandbox::{disk, limits, modules, net};
use crate::template::{Template, save_disk};
use crate::util::lock::Lock;
use crate::util::random;
use crate::util::run::until;
use crate::{binaries, gc, paths};

/// The number of hosts that boot in parallel. If 100 hosts booted at once, all of them would be
/// slow.
const MAX_PARALLEL_HOSTS: usize = 8;
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum K3s {
    None,
    /// k3s with the Kubernetes binaries that are fastest to obtain (prebuilt if possible), and
    /// without kine.
    Fastest,
    /// [`K3s::Fastest`] with a packaged etcd and CoreDNS if possible.
    Packaged,
    Current,
}

/// The name and setup function of a disk template.
#[derive(Debug, Clone, Copy)]
struct Preparation {
    /// The name of the disk template. The cache key consists of this name, the binaries under test
    /// and the hosts' file system trees.
    name: &'static str,
    /// The function that brings a lab of fresh hosts into the state that the template stores.
    prepare: fn(&Lab) -> Result<()>,
}

#[derive(Debug, Clone)]
pub struct LabSpec {
    hosts: Vec<Variant>,
    /// The numbers of the lab hosts that are behind the router, for example 2 for h2.
    routed: Vec<u8>,
    k3s: K3s,
    smartup: bool,
    k3s_disk: Option<u32>,
    name: Option<String>,
    kept: bool,
    preparation: Option<Preparation>,
}

impl LabSpec {
    /// Describes `count` hosts (h1, h2, …) of [`Variant::Debian13`] with k3s and smartup.
    pub fn hosts(count: u8) -> Self {
        Self {
            hosts: vec![Variant::Debian13; count.into()],
            routed: Vec::new(),
            k3s: K3s::Current,
            smartup: true,
            k3s_disk: None,
            name: None,
            kept: false,
            preparation: None,
        }
    }

    /// Adds `count` hosts of `variant`, which are numbered after the existing hosts.
    #[must_use]
    pub fn and(mut self, count: u8, variant: Variant) -> Self {
        self.hosts
            .extend(std::iter::repeat_n(variant, count.into()));
        self
    }

    /// Places the hosts with these numbers (2 for h2) behind a router, in 10.80.0.0/24 and
    /// `fd80::/64`. [`Lab::up`] fails if a number belongs to no host.
    #[must_use]
    pub fn routed(mut self, hosts: &[u8]) -> Self {
        self.routed = hosts.to_vec();
        self
    }

    #[must_use]
    pub fn without_k3s(mut self) -> Self {
        self.k3s = K3s::None;
        self
    }

    /// Avoids long builds: the k3s stand-in gets no kine, and runs the prebuilt Kubernetes if
    /// micromamba is installed. The prebuilt containerd requires Debian 13 hosts.
    #[must_use]
    pub fn with_fastest_kubernetes(mut self) -> Self {
        self.k3s = K3s::Fastest;
        self
    }

    /// Like [`LabSpec::with_fastest_kubernetes`], but also prefers a packaged etcd and CoreDNS. Both
    /// are older than the versions in k3s, so tests do not use them.
    #[must_use]
    pub fn with_packaged_programs(mut self) -> Self {
        self.k3s = K3s::Packaged;
        self
    }

    #[must_use]
    pub fn without_smartup(mut self) -> Self {
        self.smartup = false;
        self
    }

    /// Mounts a tmpfs of `mebibytes` MiB at `/var/lib/rancher`, so that a test can fill the disk.
    /// The content survives reboots and power cuts.
    #[must_use]
    pub fn k3s_disk(mut self, mebibytes: u32) -> Self {
        self.k3s_disk = Some(mebibytes);
        self
    }

    /// Sets the lab ID, which is random by default. An ID has up to 20 characters from a-z, 0-9 and
    /// `-`.
    #[must_use]
    pub fn named(mut self, name: &str) -> Self {
        self.name = Some(name.to_owned());
        self
    }

    /// Keeps the lab running after the owner process exits, until [`Lab::down`] is called.
    #[must_use]
    pub fn kept(mut self) -> Self {
        self.kept = true;
        self
    }

    /// Boots the hosts from a disk template. The template is created by running `prepare` in
    /// another lab, once for each `name` and each build of the binaries under test.
    #[must_use]
    pub fn prepared(mut self, name: &'static str, prepare: fn(&Lab) -> Result<()>) -> Self {
        self.preparation = Some(Preparation { name, prepare });
        self
    }
}

/// A running lab. The lab is removed when this value is dropped or when the process exits for any
/// reason, unless the lab is marked as kept.
#[derive(Debug)]
pub struct Lab {
    layout: Arc<LabLayout>,
    hosts: Vec<Host>,
    probe: Probe,
    owner: Option<Lock>,
}

impl Lab {
    /// Boots a lab and waits until all hosts are ready. First builds the components that are not
    /// cached, which takes minutes.
    pub fn up(spec: &LabSpec) -> Result<Self> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "the lab requires root to create namespaces, mounts and cgroups"
        );
        ensure!(
            spec.hosts.len() <= MAX_HOSTS.into(),
            "a lab has at most {MAX_HOSTS} hosts"
        );
        for number in &spec.routed {
            ensure!(
                (1..=spec.hosts.len()).contains(&usize::from(*number)),
                "cannot route h{number}: the lab has {} hosts",
                spec.hosts.len()
            );
        }
        let groups = Hierarchies::of_machine()?;
        modules::load()?;
        let mut binaries = if spec.k3s == K3s::None {
            Vec::new()
        } else {
            binaries::k3s()?
        };
        let plan = plan(spec, &binaries)?;
        if spec.smartup {
            binaries.extend(binaries::smartup()?);
        }
        let template = spec
            .preparation
            .map(|preparation| {
                Template::get(preparation.name, &plan, &binaries, |directory| {
                    Self::prepare_disks(spec, preparation, directory)
                })
            })
            .transpose()?;
        if let Err(error) = gc::collect() {
            eprintln!("lab: cannot remove abandoned labs: {error:#}");
        }
        limits::raise()?;
        let (layout, owner) = claim(spec.name.as_deref(), &groups)?;
        let mut lab = Self::from_plan(layout, &plan, groups, Some(owner));
        // From here on, dropping `lab` cleans up. The reaper cleans up if the process exits without
        // dropping `lab`.
        lab.build(&plan, &binaries, template)?;
        if spec.kept {
            lab.layout.write_plan(&Plan {
                kept: true,
                ..lab.layout.plan()?
            })?;
            lab.owner = None;
        }
        Ok(lab)
    }

    /// Boots a temporary lab without a template, runs `preparation` in that lab, and stores the
    /// disks of the hosts in `directory`.
    fn prepare_disks(spec: &LabSpec, preparation: Preparation, directory: &Path) -> Result<()> {
        let lab = Self::up(&LabSpec {
            preparation: None,
            name: None,
            kept: false,
            ..spec.clone()
        })?;
        (preparation.prepare)(&lab)?;
        lab.shut_down()?;
        for host in lab.hosts() {
            save_disk(host, directory)?;
        }
        lab.down()
    }

    /// Opens a running lab by name. Dropping the returned value does not remove the lab.
    pub fn open(name: &str) -> Result<Self> {
        let layout = LabLayout::new(&paths::state(), name)?;
        ensure!(
            layout.directory.exists(),
            "there is no lab {name:?}; hint: lab up 3 --name {name}"
        );
        let plan = layout.plan()?;
        Ok(Self::from_plan(
            layout,
            &plan,
            Hierarchies::of_machine()?,
            None,
        ))
    }

    fn from_plan(layout: LabLayout, plan: &Plan, groups: Hierarchies, owner: Option<Lock>) -> Self {
        let layout = Arc::new(layout);
        let host = |plan: &HostPlan| {
            let mut plan = plan.clone();
            if !plan.layers.contains(&layout.layer()) {
                plan.layers.insert(0, layout.layer());
            }
            Host::new(layout.clone(), plan, groups.clone())
        };
        let hosts = plan.hosts.iter().map(host).collect();
        let probe = Probe::new(layout.clone(), groups);
        Self {
            layout,
            hosts,
            probe,
            owner,
        }
    }

    fn build(
        &mut self,
        plan: &Plan,
        binaries: &[(String, PathBuf)],
        template: Option<Template>,
    ) -> Result<()> {
        disk::check_space(&self.layout)?;
        self.layout.write_plan(plan)?;
        self.start_reaper()?;
        Hierarchies::of_machine()?.create_lab(&self.layout.id)?;
        net::create(&self.layout, &plan.hosts)?;
        disk::create_layer(&self.layout, &plan.hosts, binaries)?;
        if let Some(template) = template {
            self.hosts
                .iter()
                .try_for_each(|host| template.fill(&self.layout, host.name()))?;
        }
        self.each_host(Host::power_on)
    }

    /// Shuts all hosts down gracefully with `systemctl poweroff`.
    fn shut_down(&self) -> Result<()> {
        self.each_host(Host::shut_down)
    }

    fn each_host(&self, action: fn(&Host) -> Result<()>) -> Result<()> {
        for hosts in self.hosts.chunks(MAX_PARALLEL_HOSTS) {
            let results: Vec<Result<()>> = std::thread::scope(|scope| {
                let threads: Vec<_> = hosts
                    .iter()
                    .map(|host| scope.spawn(move || action(host)))
                    .collect();
                threads
                    .into_iter()
                    .map(|thread| {
                        thread
                            .join()
                            .unwrap_or_else(|_| bail!("a host's thread panicked"))
                    })
                    .collect()
            });
            results.into_iter().collect::<Result<()>>()?;
        }
        Ok(())
    }

    /// Starts the reaper, which removes the lab after the current process exits.
    fn start_reaper(&self) -> Result<()> {
        let status = Command::new("setsid")
            .arg("--fork")
            .arg(binaries::lab()?)
            .arg("reap")
            .arg(&self.layout.directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .context("cannot run setsid")?;
        ensure!(status.success(), "setsid: {status}");
        Ok(())
    }

    /// Returns the hosts of the lab, starting with h1.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    pub fn host(&self, name: &str) -> Result<&Host> {
        self.hosts
            .iter()
            .find(|host| host.name() == name)
            .with_context(|| format!("no host {name:?} in this lab"))
    }

    /// Returns the probe, a client on the lab network that is not a host.
    pub fn probe(&self) -> &Probe {
        &self.probe
    }

    /// Returns the lab ID, which is part of the names of the lab's namespaces, cgroups and
    /// directories.
    pub fn id(&self) -> &str {
        &self.layout.id
    }

    pub(crate) fn layout(&self) -> &LabLayout {
        &self.layout
    }

    /// Returns the path of the private SSH key (OpenSSH, ed25519) for root on every host.
    pub fn ssh_key(&self) -> std::path::PathBuf {
        self.layout.key()
    }

    /// Removes the lab with all of its processes, namespaces, mounts, cgroups and files.
    pub fn down(mut self) -> Result<()> {
        let name = &self.layout.id;
        ensure!(
            !runs_in_lab(name),
            "a lab cannot be ended from within; hint: leave its shell, then lab --name {name} down"
        );
        let owner = match self.owner.take() {
            Some(owner) => owner,
            // Retry, because the reaper of a new kept lab holds the lock briefly to check whether
            // cleanup is needed.
            None => until("the lab's lock is released", LOCK_TIMEOUT, || {
                Lock::attempt_existing(&self.layout.lock())
            })
            .context("the lab belongs to a running process")?,
        };
        gc::remove(&self.layout, &owner)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if let Some(owner) = self.owner.take()
            && let Err(error) = gc::remove(&self.layout, &owner)
        {
            eprintln!("lab: {}: {error:#}", self.layout.id);
        }
    }
}

/// Builds the file system trees that `spec` requires, and returns the plan of the lab. `k3s` lists
/// the k3s binaries, and is empty for a lab without k3s.
fn plan(spec: &LabSpec, k3s: &[(String, PathBuf)]) -> Result<Plan> {
    let mut recipes = match spec.k3s {
        K3s::None => Vec::new(),
        K3s::Packaged => vec![recipe::IMAGES, recipe::packaged(recipe::COREDNS)],
        K3s::Fastest | K3s::Current => vec![recipe::IMAGES, recipe::COREDNS],
    };

    let real_k3s = spec.k3s != K3s::None && !binaries::is_stand_in(k3s)?;
    if !real_k3s {
        if spec.k3s != K3s::None && recipe::uses_oldest_kubernetes() {
            recipes.push(recipe::OLDEST_KUBERNETES);
        }
        match spec.k3s {
            K3s::None => {}
            K3s::Packaged => recipes.push(recipe::packaged(recipe::fastest_kubernetes())),
            K3s::Fastest => recipes.push(recipe::fastest_kubernetes()),
            K3s::Current => recipes.extend([recipe::KUBERNETES, recipe::KINE]),
        }
    }

    let count = recipes.len();
    recipes.extend(spec.hosts.iter().map(|variant| variant.recipe()));
    let mut shared = recipe::trees(&recipes)?;
    let bases = shared.split_off(count);
    let host = |(number, base): (u8, PathBuf)| HostPlan {
        number,
        layers: [shared.clone(), vec![base]].concat(),
        k3s_disk: spec.k3s_disk,
        real_k3s,
        segment: if spec.routed.contains(&number) {
            Segment::Routed
        } else {
            Segment::Main
        },
    };
    Ok(Plan {
        kept: false,
        hosts: (1..).zip(bases).map(host).collect(),
    })
}

/// Creates the lab's directory and acquires the lab's lock.
fn claim(name: Option<&str>, groups: &Hierarchies) -> Result<(LabLayout, Lock)> {
    let state = paths::state();
    fs::create_dir_all(&state).with_context(|| format!("cannot create {}", state.display()))?;
    let _all = gc::lock_all(&state)?;
    let layout = match name {
        Some(name) => LabLayout::new(&state, name)?,
        None => LabLayout::new(&state, &random::hex::<4>()?)?,
    };
    let in_use =
        layout.directory.exists() || net::exists(&layout) || groups.lab(&layout.id).exists();
    ensure!(
        !in_use,
        "there already is a lab {:?}; hint: lab down --name {0}",
        layout.id
    );
    fs::create_dir(&layout.directory)
        .with_context(|| format!("cannot create {}", layout.directory.display()))?;
    let owner = Lock::on_new(&layout.lock())?;
    Ok((layout, owner))
}
