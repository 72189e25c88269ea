//! `calamus-pods job`: brings the cluster to what the chart's values say, and ends.
//!
//! It has no time limit. A step that cannot be taken yet is logged once, and tried until it can.
//!
//! | file | job |
//! | --- | --- |
//! | `plan` | what the values ask for |
//! | `kubernetes` | the calls to Kubernetes |
//! | `record` | the config map that remembers the cluster |
//! | `secrets` | the certificates |
//! | `view` | what the job sees |
//! | `decide` | chooses the next step, and argues why that is safe |
//! | `databases` | the named databases |
//! | `lost_database` | recovers one of them |
//! | `mod` | the loop, and the steps |

mod databases;
mod decide;
#[cfg(test)]
mod decide_test;
mod kubernetes;
mod lost_database;
mod plan;
mod record;
mod secrets;
mod view;

use std::collections::HashMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use calamus_tls::{Dialer, Files, Role, Tls};
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use self::decide::{Step, next_step};
use self::kubernetes::Kubernetes;
use self::plan::Plan;
use self::secrets::{ADMIN, Secrets};
use self::view::{Pod, View};
use crate::orders::{Order, Origin, Receiver, Survivor};
use crate::program::{self, calamus};
use crate::refusal::Refusal;
use crate::{say, variable};

const PAUSE: Duration = Duration::from_secs(2);
/// A renewal may replace the nodes' certificate while the job waits.
const SECRETS_MAX_AGE: Duration = Duration::from_secs(300);

struct Job {
    plan: Plan,
    kubernetes: Kubernetes,
    /// The nodes' certificate, with which the job calls them.
    certs: TempDir,
    certs_read_at: Option<Instant>,
    dialer: Dialer,
    /// For each pod's uid: since when it has been neither ready nor reachable.
    silent_since: HashMap<String, Instant>,
}

pub async fn run() -> Result<ExitCode> {
    // Process 1 ignores a signal for which it has no handler.
    let mut terminate = signal(SignalKind::terminate())?;
    let plan: Plan = serde_json::from_str(&variable("PLAN")?).map_err(|error| {
        Refusal::error(format!(
            "the chart and the image do not fit ({error}); take both from one release"
        ))
    })?;
    let mut job = Job {
        kubernetes: Kubernetes::connect(&plan.namespace)?,
        plan,
        certs: tempfile::tempdir()?,
        certs_read_at: None,
        dialer: Dialer::default(),
        silent_since: HashMap::new(),
    };
    tokio::select! {
        ended = job.converge() => ended?,
        _ = terminate.recv() => bail!("the job was stopped; the next one continues its work"),
    }
    say("the cluster is as the values say");
    Ok(ExitCode::SUCCESS)
}

impl Job {
    async fn converge(&mut self) -> Result<()> {
        let mut last_obstacle = String::new();
        loop {
            match self.advance().await {
                Ok(true) => return Ok(()),
                Ok(false) => last_obstacle.clear(),
                Err(error) if error.is::<Refusal>() => return Err(error),
                Err(error) => {
                    let obstacle = format!("waiting: {error:#}");
                    if obstacle != last_obstacle {
                        say(&obstacle);
                    }
                    last_obstacle = obstacle;
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Takes one step, and returns whether it was the last.
    async fn advance(&mut self) -> Result<bool> {
        self.read_certificates().await?;
        let view = self.observe().await?;
        let step = next_step(&self.plan, &view);
        if step.needs_all_databases() && self.recover_lost_database(&view).await? {
            return Ok(false);
        }
        let is_last = step == Step::Finish;
        let taken = self.take(step, &view).await;
        if taken.as_ref().is_err_and(anyhow::Error::is::<Refusal>) {
            self.resume_recorded_nodes(&view).await;
        }
        taken.map(|()| is_last)
    }

    async fn read_certificates(&mut self) -> Result<()> {
        let is_recent = |at: Instant| at.elapsed() < SECRETS_MAX_AGE;
        if self.certs_read_at.is_some_and(is_recent) {
            return Ok(());
        }
        self.stateful_set().await?;
        let secrets = Secrets {
            kubernetes: &self.kubernetes,
            plan: &self.plan,
        };
        secrets.provide(self.certs.path()).await?;
        let tls = Tls::load(Files::in_dir(self.certs.path()), Role::Node);
        self.dialer = Dialer::new(tls.context("the nodes' certificate is unusable")?);
        self.certs_read_at = Some(Instant::now());
        Ok(())
    }

    async fn take(&self, step: Step, view: &View) -> Result<()> {
        match step {
            Step::Wait(why) => bail!(why),
            Step::Refuse(why) => return Err(Refusal::error(why)),
            Step::Scale(replicas) => {
                self.kubernetes.scale(&self.plan.name, replicas).await?;
                say(&format!("the stateful set now has {replicas} pods"));
            }
            Step::DeleteAtOnce(ordinal) => self.delete(pod_at(view, ordinal)).await?,
            Step::DeleteWhenSpare(ordinal) => {
                let pod = pod_at(view, ordinal);
                if pod.is_ready {
                    self.check_all_copies(view).await?;
                } else {
                    self.check_copies_beside(view, pod).await?;
                }
                self.delete(pod).await?;
            }
            Step::Tell(ordinal, order) => {
                let pod = pod_at(view, ordinal);
                say(&format!("{}: {order:?}", pod.name));
                self.ask::<()>(pod, order).await?;
            }
            Step::Begin(ordinal, origin) => self.begin(pod_at(view, ordinal), origin).await?,
            Step::Recover(ordinals) => self.recover(view, &ordinals).await?,
            Step::Record(record) => {
                record.write(&self.kubernetes, &self.plan).await?;
                say(&format!("the cluster's id is {}", record.cluster));
            }
            Step::EnableAccessControl => self.change(&["auth", "enable", ADMIN], view).await?,
            Step::RemoveMember(name) => self.change(&["cluster", "remove", &name], view).await?,
            Step::Finish => {
                self.set_up_databases(view).await?;
                self.check_all_copies(view).await?;
            }
        }
        Ok(())
    }

    /// A command for the nodes of these pods.
    fn command<'a>(&self, words: &[&str], pods: impl IntoIterator<Item = &'a Pod>) -> Command {
        let endpoint = |pod: &Pod| self.plan.endpoint_of(&pod.name);
        let endpoints: Vec<String> = pods.into_iter().map(endpoint).collect();
        let mut command = calamus(words);
        command.args(["--endpoints", &endpoints.join(",")]);
        command.arg("--certs").arg(self.certs.path());
        command
    }

    /// Runs a command on the nodes that stay, and logs it.
    async fn change(&self, words: &[&str], view: &View) -> Result<()> {
        say(&format!("calamus {}", words.join(" ")));
        let stays = |pod: &&Pod| pod.ordinal < self.plan.replicas && pod.is_running;
        let mut command = self.command(words, view.pods.iter().filter(stays));
        say(&program::run(&mut command).await?.success()?);
        Ok(())
    }

    /// Waits until every database has a leader, and the nodes of `pods` vote and are up to date.
    fn wait_command<'a>(&self, view: &View, pods: impl IntoIterator<Item = &'a Pod>) -> Command {
        let words = ["cluster", "wait", "--all-databases", "--leader"];
        let mut command = self.command(&words, &view.pods);
        for pod in pods {
            command.args(["--voter", &pod.name, "--caught-up", &pod.name]);
        }
        command
    }

    /// Fails unless every pod's node votes, and every database has all its copies, up to date.
    async fn check_all_copies(&self, view: &View) -> Result<()> {
        let mut command = self.wait_command(view, &view.pods);
        command.args(["--ready", "--for", "20"]);
        program::run(&mut command).await?.success()?;
        Ok(())
    }

    /// The same for all pods but one, whose copies may never work.
    async fn check_copies_beside(&self, view: &View, broken: &Pod) -> Result<()> {
        let others = view.pods.iter().filter(|pod| pod.name != broken.name);
        let mut command = self.wait_command(view, others);
        command.args(["--for", "20"]);
        program::run(&mut command).await?.success()?;
        Ok(())
    }

    async fn delete(&self, pod: &Pod) -> Result<()> {
        // A later job may have begun while this one has waited.
        self.stateful_set().await?;
        self.kubernetes.delete_pod(&pod.name, &pod.uid).await?;
        say(&format!("deleted the outdated pod {}", pod.name));
        Ok(())
    }

    async fn ask<T: DeserializeOwned>(&self, pod: &Pod, order: Order) -> Result<T> {
        receiver_of(pod)?.ask(&self.dialer, order).await
    }

    async fn begin(&self, pod: &Pod, origin: Origin) -> Result<()> {
        let how = match &origin {
            Origin::Empty => "founds a cluster",
            Origin::Backup { .. } => "restores the backups",
            Origin::Survivors { .. } => "recovers the cluster",
        };
        say(&format!("{} {how}", pod.name));
        let backups = self.plan.backups.clone();
        let report: String = self.ask(pod, Order::Begin { origin, backups }).await?;
        say(&report);
        Ok(())
    }

    async fn recover(&self, view: &View, ordinals: &[usize]) -> Result<()> {
        let mut survivors = Vec::new();
        for ordinal in ordinals {
            let pod = pod_at(view, *ordinal);
            let found = self.ask::<Survivor>(pod, Order::Examine).await;
            let found = found.context("delete the claim of a volume that is damaged")?;
            survivors.push((pod, found));
        }
        // The sort is stable, so a repeat after a crash chooses the same pod.
        survivors.sort_by_key(|(_, found)| found.last_log);
        let (best, newest) = survivors.last().context("there is no survivor")?;

        let can_vote = |pod: &Pod| newest.voters.contains(&pod.name) && pod.has_member();
        let voters_left = survivors.iter().filter(|(pod, _)| can_vote(pod)).count();
        if voters_left > newest.voters.len() / 2 {
            return Err(Refusal::error(format!(
                "no data was changed: {voters_left} of {} voters have their volumes, which is a \
                 majority; remove recover from the values, and read the logs of the nodes",
                newest.voters.len()
            )));
        }

        let others = survivors.iter().filter(|(pod, _)| pod.name != best.name);
        let others = others.map(|(pod, _)| receiver_of(pod).cloned());
        let origin = Origin::Survivors {
            cluster: self.plan.recover.clone().context("no cluster is named")?,
            others: others.collect::<Result<_>>()?,
        };
        self.begin(best, origin).await
    }

    /// After a refusal, the nodes of the recorded cluster run as before.
    async fn resume_recorded_nodes(&self, view: &View) {
        let recorded = view.record.as_ref().map(|record| &record.cluster);
        for pod in &view.pods {
            let cluster = pod.volume().and_then(|volume| volume.cluster.as_ref());
            let may_run = pod.description.is_some() && (cluster.is_none() || cluster == recorded);
            if may_run && let Err(error) = self.ask::<()>(pod, Order::Resume).await {
                say(&format!("{error:#}"));
            }
        }
    }
}

fn pod_at(view: &View, ordinal: usize) -> &Pod {
    let found = view.pods.iter().find(|pod| pod.ordinal == ordinal);
    found.expect("a step names a pod of its view")
}

fn receiver_of(pod: &Pod) -> Result<&Receiver> {
    let receiver = pod.receiver.as_ref();
    receiver.with_context(|| format!("{} has no address", pod.name))
}
