//! One member whose cgroup is far smaller than its data, under updates, lists and a seeding.
//!
//! The objects are loaded without the limit, because etcd keeps its last transactions in memory, and
//! those of a bulk load are unusually large. The member then restarts in its cgroup. Its files leave
//! the kernel's cache first, which would otherwise hold them at the cost of another cgroup.
//!
//! A system that fails a step is left out of the later ones. For etcd that is a result. For Calamus
//! it fails the case.

use std::cell::Cell;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, bail};
use rustix::fs::{Advice, fadvise};
use rustix::process::Signal;
use tonic::Status;

use super::member::{self, Goal};
use super::memory::Memory;
use super::objects::{self, Objects, disk_bytes};
use super::{LargeArgs, list};
use crate::calamus;
use crate::cases::Case;
use crate::etcd::Etcd;
use crate::etcd_api::server::{self, Server};
use crate::growth::cgroup::MemoryCgroup;
use crate::process::disk_usage;
use crate::report::{Combine, Figures};
use crate::workload::values;

/// etcd takes a snapshot after so many entries, and reads those after the last one at its start.
const SNAPSHOT_ENTRIES: u64 = 10_000;
/// The pause after a list has failed.
const BACKOFF: Duration = Duration::from_millis(100);
const PEAK: &str = "anonymous MiB at the peak";

#[derive(Clone, Copy)]
enum Step {
    Start,
    Round,
    Seeding,
}

pub async fn run(args: &LargeArgs, binary: &Path, dir: &Path) -> Result<()> {
    let object_bytes = args.object_bytes.unwrap_or(objects::PAGE_FILLING_BYTES);
    let object_bytes = object_bytes.into();
    let count = objects::count_in(args.data_mib.unwrap_or(objects::DATA_MIB), object_bytes)?;
    let binaries = args.systems(binary);
    // Only one new member exists at a time.
    let copies = binaries.len() as u64 + 1;
    calamus::require_space(dir, copies, count * disk_bytes(object_bytes))?;
    let mut systems = Vec::new();
    for binary in binaries {
        systems.push(System::new(args, binary, dir, object_bytes).await?);
    }
    for system in &mut systems {
        system.load(count).await?;
    }

    for (step, title, rounds) in [
        (Step::Start, "the start", 1),
        (Step::Round, "updates and lists", args.rounds),
        (Step::Seeding, "the same beside a seeding", 1),
    ] {
        let mut case = Case::new(format!("{} MiB: {title}", args.cgroup_mib), rounds);
        for system in &mut systems {
            case.add(system.objects.server().name(), system);
        }
        case.run(async |system, _| system.attempt(args, step).await)
            .await?;
    }

    let calamus = &mut systems[0];
    match calamus.failure.take() {
        Some(failure) => Err(failure),
        None => calamus.objects.verify().await,
    }
}

struct System {
    objects: Objects,
    object_bytes: usize,
    /// Declared after `objects`, so that the processes are gone before their cgroups.
    first: Limit,
    new_member: Limit,
    failure: Option<Error>,
}

/// The cgroup of one member.
struct Limit {
    cgroup: MemoryCgroup,
    /// Runs the system's program in the cgroup.
    script: PathBuf,
}

impl Limit {
    fn new(args: &LargeArgs, program: &Path, dir: &Path) -> Result<Limit> {
        let cgroup = MemoryCgroup::create(args.cgroup_parent.as_deref(), args.cgroup_mib << 20)
            .context("cannot limit the memory; pass a cgroup that you own with --cgroup-parent")?;
        let script = cgroup.wrap(program, dir)?;
        Ok(Limit { cgroup, script })
    }
}

fn members(server: &mut Server) -> Result<&mut Etcd> {
    match server {
        Server::Etcd(members) => Ok(members),
        Server::Calamus(_) => bail!("the member was not started by etcd's flags"),
    }
}

impl System {
    async fn new(
        args: &LargeArgs,
        binary: Option<&Path>,
        dir: &Path,
        object_bytes: usize,
    ) -> Result<System> {
        let mut server = Server::start_secure(binary, dir, 1).await?;
        let program = &members(&mut server)?.cluster.program;
        Ok(System {
            first: Limit::new(args, program, dir)?,
            new_member: Limit::new(args, program, dir)?,
            objects: Objects::new(server, object_bytes),
            object_bytes,
            failure: None,
        })
    }

    async fn load(&mut self, count: u64) -> Result<()> {
        self.objects.grow(count).await?;
        let server = self.objects.server();
        if !server.is_calamus() {
            // These entries push the large ones out of the part of the log that a start reads.
            let numbers = 0..=SNAPSHOT_ENTRIES;
            server.put_singly("small-", numbers, &values(1)).await?;
        }
        Ok(())
    }

    /// Returns what the step has measured, also if the system has failed in it.
    async fn attempt(&mut self, args: &LargeArgs, step: Step) -> Result<Figures> {
        let mut figures = Figures::default();
        if self.failure.is_some() {
            return Ok(figures);
        }
        let running = async {
            match step {
                Step::Start => self.start(&mut figures).await,
                Step::Round => self.round(args, &mut figures).await,
                Step::Seeding => self.seed(args, &mut figures).await,
            }
        };
        let limit = Duration::from_secs(args.step_seconds);
        let outcome = tokio::time::timeout(limit, running).await;
        let mut outcome = outcome.context("--step-seconds have passed").flatten();

        let kills = self.first.cgroup.kills()? + self.new_member.cgroup.kills()?;
        figures.add_as(
            Combine::Sum,
            "members that the kernel has killed",
            kills as f64,
        );
        if kills > 0 {
            outcome = Err(Error::msg(
                "the kernel has killed a member for lack of memory",
            ));
        }
        if let Err(error) = outcome {
            let server = self.objects.server();
            println!("{} is out: {error:#}", server.name());
            // It must not slow the other system. Its process may be gone already.
            let _ = server.nodes()[0].signal(Signal::KILL);
            self.failure = Some(error);
        }
        Ok(figures)
    }

    async fn start(&mut self, figures: &mut Figures) -> Result<()> {
        let goal = Goal::newest(self.objects.server(), &self.objects.last_key()).await?;
        let server = self.objects.server_mut()?;
        member::stop(server.node_mut(0), Signal::TERM).await?;
        evict(server.nodes()[0].directory())?;
        members(server)?.cluster.program = self.first.script.clone();
        server.restart(0)?;
        let memory = Memory::watch(server.nodes())?;
        let started = goal.seconds_for_voter(server.node_mut(0)).await;
        figures.add(PEAK, memory.peak_mib());
        figures.add("seconds until it serves", started?);
        Ok(())
    }

    async fn round(&self, args: &LargeArgs, figures: &mut Figures) -> Result<()> {
        let memory = Memory::watch(self.objects.server().nodes())?;
        let mut listed = Listed::default();
        let began = Instant::now();
        let updates = tokio::select! {
            updates = self.objects.update(args.round_length()) => updates?,
            Err(error) = self.keep_listing(&mut listed) => return Err(error),
        };
        let listed_a_second = listed.objects as f64 / began.elapsed().as_secs_f64();
        figures.add("updates a second", updates.operations_a_second());
        figures.add("their p99 ms", updates.p99());
        figures.add("objects listed a second", listed_a_second);
        figures.add_as(Combine::Most, PEAK, memory.peak_mib());
        let errors = updates.errors + listed.errors;
        figures.add_as(Combine::Sum, "errors", errors as f64);
        Ok(())
    }

    /// Streams the objects from a random one to the last, again and again. A call that fails is
    /// counted, and a wrong result ends the lists.
    async fn keep_listing(&self, listed: &mut Listed) -> Result<!> {
        let server = self.objects.server();
        let channel = server.connect_to(&server.nodes()[0]).await?;
        let prefix = self.objects.prefix();
        let count = self.objects.count();
        loop {
            let numbers = rand::random_range(0..count)..count;
            let list = list::stream(channel.clone(), &prefix, numbers, |_, value| {
                listed.objects += 1;
                value.len() == self.object_bytes
            });
            match list.await {
                Ok(()) => {}
                Err(error) if error.is::<Status>() => {
                    if listed.errors == 0 {
                        eprintln!("a list has failed: {error}");
                    }
                    listed.errors += 1;
                    tokio::time::sleep(BACKOFF).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Adds a learner, and runs rounds until that has the revision at which it was added.
    async fn seed(&mut self, args: &LargeArgs, figures: &mut Figures) -> Result<()> {
        let goal = Goal::newest(self.objects.server(), &self.objects.last_key()).await?;
        let etcd = members(self.objects.server_mut()?)?;
        etcd.cluster.program = self.new_member.script.clone();
        let mut learner = etcd.add_learner().await?;
        let memory = Memory::watch(std::slice::from_ref(&learner.node))?;

        let has_caught_up = Cell::new(false);
        let seeding = async {
            let seconds = goal.seconds_for_learner(&mut learner.node).await?;
            has_caught_up.set(true);
            anyhow::Ok(seconds)
        };
        let rounds = async {
            while !has_caught_up.get() {
                self.round(args, figures).await?;
            }
            Ok(())
        };
        let (seconds, ()) = tokio::try_join!(seeding, rounds)?;
        figures.add("seconds for the new member", seconds);
        figures.add("its anonymous MiB at the peak", memory.peak_mib());

        let (prefix, count) = (self.objects.prefix(), self.objects.count());
        server::verify_count_on(&learner.node, &prefix, count, true).await?;
        let etcd = members(self.objects.server_mut()?)?;
        etcd.remove_node(learner).await
    }
}

/// What the lists of one round have received.
#[derive(Default)]
struct Listed {
    objects: u64,
    errors: u64,
}

/// Drops the files of a stopped member from the kernel's cache.
fn evict(dir: &Path) -> Result<()> {
    let files = disk_usage(dir, |path| path.to_string_lossy().into_owned());
    for name in files.keys() {
        let path = dir.join(name);
        if path.is_file() {
            let file = File::open(path)?;
            file.sync_data()?;
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
    }
    Ok(())
}
