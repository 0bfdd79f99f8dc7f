//! A whole lab: its hosts, the wire between them, and its end.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use crate::cgroup::{Hierarchies, runs_in_lab};
use crate::host::{Host, Probe};
use crate::layout::{HostPlan, LabLayout, MOST_HOSTS, Plan, Segment};
use crate::lock::Lock;
use crate::recipe::{self, Variant};
use crate::run::until;
use crate::template::{Preparation, Template};
use crate::{disk, gc, limits, net, paths, programs, random};

/// So many hosts boot side by side: a hundred at once would all be late.
const AT_ONCE: usize = 8;
const FREE_LIMIT: Duration = Duration::from_secs(2);

/// What of k3s the hosts have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum K3s {
    None,
    /// The Kubernetes that is fastest to obtain, without kine.
    Fastest,
    Current,
    /// With Kubernetes and etcd of the minor version before, too.
    CurrentAndBefore,
}

/// What a lab is to be like.
#[derive(Debug, Clone)]
pub struct LabSpec {
    hosts: Vec<Variant>,
    /// The numbers of the hosts behind the router.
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

    /// No k3s and nothing that it needs.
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

    /// The lab's k3s can be a release of the minor version before, too, with that Kubernetes and
    /// its etcd (`kubernetes/before/go.mod`). They are built when somebody asks for them first,
    /// which takes minutes.
    #[must_use]
    pub fn with_kubernetes_before(mut self) -> Self {
        self.k3s = K3s::CurrentAndBefore;
        self
    }

    /// No smartup.
    #[must_use]
    pub fn without_smartup(mut self) -> Self {
        self.smartup = false;
        self
    }

    /// `/var/lib/rancher` is a disk (tmpfs) of so many MiB, which can be full. It outlasts reboots
    /// and power cuts.
    #[must_use]
    pub fn k3s_disk(mut self, mebibytes: u32) -> Self {
        self.k3s_disk = Some(mebibytes);
        self
    }

    /// This id instead of a random one; up to 20 of a-z, 0-9 and `-`.
    #[must_use]
    pub fn named(mut self, name: &str) -> Self {
        self.name = Some(name.to_owned());
        self
    }

    /// The lab stays when its owner ends, until [`Lab::down`].
    #[must_use]
    pub fn kept(mut self) -> Self {
        self.kept = true;
        self
    }

    /// The hosts boot with disks on which `prepare` was at work already, in another lab. That one
    /// is made once for each `name` and each build of the programs under test.
    #[must_use]
    pub fn prepared(mut self, name: &'static str, prepare: fn(&Lab) -> Result<()>) -> Self {
        self.preparation = Some(Preparation { name, prepare });
        self
    }
}

/// A running lab. It ends with this value, unless it is a kept one; also when the process ends in
/// any other way.
#[derive(Debug)]
pub struct Lab {
    layout: Arc<LabLayout>,
    hosts: Vec<Host>,
    probe: Probe,
    owner: Option<Lock>,
}

impl Lab {
    /// Boots a lab, and gives it when all hosts are ready. What it needs and is not in the cache is
    /// made first, which takes minutes.
    pub fn up(spec: &LabSpec) -> Result<Self> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "the lab requires root to create namespaces, mounts and cgroups"
        );
        ensure!(
            spec.hosts.len() <= MOST_HOSTS.into(),
            "a lab has at most {MOST_HOSTS} hosts"
        );
        for number in &spec.routed {
            ensure!(
                (1..=spec.hosts.len()).contains(&usize::from(*number)),
                "cannot route h{number}: the lab has {} hosts",
                spec.hosts.len()
            );
        }
        let groups = Hierarchies::of_machine()?;
        let mut programs = if spec.k3s == K3s::None {
            Vec::new()
        } else {
            programs::k3s()?
        };
        let plan = plan(spec, &programs)?;
        if spec.smartup {
            programs.extend(programs::smartup()?);
        }
        let bare = || {
            Self::up(&LabSpec {
                preparation: None,
                name: None,
                kept: false,
                ..spec.clone()
            })
        };
        let template = spec
            .preparation
            .map(|preparation| Template::get(preparation, &plan, &programs, bare))
            .transpose()?;
        if let Err(error) = gc::collect() {
            eprintln!("lab: cannot remove what others left: {error:#}");
        }
        limits::raise()?;
        let (layout, owner) = claim(spec.name.as_deref(), &groups)?;
        let mut lab = Self::over(layout, &plan, groups, Some(owner));
        // From here on dropping `lab` cleans up, and the reaper does if there is no dropping.
        lab.build(&plan, &programs, template)?;
        if spec.kept {
            lab.layout.write_plan(&Plan {
                kept: true,
                ..lab.layout.plan()?
            })?;
            lab.owner = None;
        }
        Ok(lab)
    }

    /// A lab that is up; it does not end with this value.
    pub fn open(name: &str) -> Result<Self> {
        let layout = LabLayout::new(&paths::state(), name)?;
        ensure!(
            layout.folder.exists(),
            "there is no lab {name:?}; hint: lab up 3 --name {name}"
        );
        let plan = layout.plan()?;
        Ok(Self::over(layout, &plan, Hierarchies::of_machine()?, None))
    }

    fn over(layout: LabLayout, plan: &Plan, groups: Hierarchies, owner: Option<Lock>) -> Self {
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
        programs: &[(String, PathBuf)],
        template: Option<Template>,
    ) -> Result<()> {
        self.layout.write_plan(plan)?;
        self.start_reaper()?;
        Hierarchies::of_machine()?.make_lab(&self.layout.id)?;
        net::lay(&self.layout, &plan.hosts)?;
        disk::make_layer(&self.layout, &plan.hosts, programs)?;
        if let Some(template) = template {
            self.hosts
                .iter()
                .try_for_each(|host| template.fill(&self.layout, host.name()))?;
        }
        self.each_host(Host::power_on)
    }

    /// Shuts all hosts down, in order, each as `systemctl poweroff` does.
    pub(crate) fn shut_down(&self) -> Result<()> {
        self.each_host(Host::shut_down)
    }

    fn each_host(&self, act: fn(&Host) -> Result<()>) -> Result<()> {
        for hosts in self.hosts.chunks(AT_ONCE) {
            let results: Vec<Result<()>> = std::thread::scope(|scope| {
                let acts: Vec<_> = hosts
                    .iter()
                    .map(|host| scope.spawn(move || act(host)))
                    .collect();
                acts.into_iter()
                    .map(|act| {
                        act.join()
                            .unwrap_or_else(|_| bail!("a host's thread panicked"))
                    })
                    .collect()
            });
            results.into_iter().collect::<Result<()>>()?;
        }
        Ok(())
    }

    /// Starts the process that waits for this one's end.
    fn start_reaper(&self) -> Result<()> {
        let status = Command::new("setsid")
            .arg("--fork")
            .arg(programs::lab()?)
            .arg("reap")
            .arg(&self.layout.folder)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .context("cannot run setsid")?;
        ensure!(status.success(), "setsid: {status}");
        Ok(())
    }

    /// Its hosts, h1 first.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// The host of this name (`h1`).
    pub fn host(&self, name: &str) -> Result<&Host> {
        self.hosts
            .iter()
            .find(|host| host.name() == name)
            .with_context(|| format!("no host {name:?} in this lab"))
    }

    /// A place on the same wire that is none of the hosts.
    pub fn probe(&self) -> &Probe {
        &self.probe
    }

    /// The id that the names of its namespaces, groups and folders hold.
    pub fn id(&self) -> &str {
        &self.layout.id
    }

    /// The private key (OpenSSH, ed25519) that opens every host as root.
    pub fn ssh_key(&self) -> std::path::PathBuf {
        self.layout.key()
    }

    /// Ends the lab: no process, namespace, mount, group or file of it is left.
    pub fn down(mut self) -> Result<()> {
        let name = &self.layout.id;
        ensure!(
            !runs_in_lab(name),
            "a lab cannot be ended from within; hint: leave its shell, then lab --name {name} down"
        );
        let owner = match self.owner.take() {
            Some(owner) => owner,
            // Not at once: when a kept lab is new, its reaper takes a moment to see that there is
            // nothing to do.
            None => until("the lab is free to be ended", FREE_LIMIT, || {
                Lock::attempt_existing(&self.layout.lock())
            })
            .context("the lab belongs to a process that still runs")?,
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

/// `k3s`: its programs, none where there is to be none.
fn plan(spec: &LabSpec, k3s: &[(String, PathBuf)]) -> Result<Plan> {
    let mut recipes = Vec::new();
    if spec.k3s != K3s::None {
        recipes.push(recipe::IMAGES);
    }
    let real_k3s = spec.k3s != K3s::None && !programs::want_kubernetes(k3s)?;
    if spec.k3s != K3s::None && !real_k3s {
        if spec.k3s == K3s::Fastest {
            recipes.push(recipe::fastest_kubernetes());
        } else {
            recipes.extend([recipe::KUBERNETES, recipe::KINE]);
        }
    }
    if spec.k3s == K3s::CurrentAndBefore {
        recipes.push(recipe::KUBERNETES_BEFORE);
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

/// Makes the lab's folder and takes its lock.
fn claim(name: Option<&str>, groups: &Hierarchies) -> Result<(LabLayout, Lock)> {
    let state = paths::state();
    fs::create_dir_all(&state).with_context(|| format!("cannot make {}", state.display()))?;
    let _all = gc::lock_all(&state)?;
    let layout = match name {
        Some(name) => LabLayout::new(&state, name)?,
        None => LabLayout::new(&state, &random::hex::<4>()?)?,
    };
    let taken = layout.folder.exists() || net::exists(&layout) || groups.lab(&layout.id).exists();
    ensure!(
        !taken,
        "there already is a lab {:?}; hint: lab down --name {0}",
        layout.id
    );
    fs::create_dir(&layout.folder)
        .with_context(|| format!("cannot make {}", layout.folder.display()))?;
    let owner = Lock::on_new(&layout.lock())?;
    Ok((layout, owner))
}
