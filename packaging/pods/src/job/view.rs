//! What the job sees at one moment: Kubernetes' objects, the volumes and the cluster.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::Job;
use super::record::Record;
use crate::orders::{Description, Order, Receiver};
use crate::program;
use crate::volume::{Content, Volume};

/// The stateful set's annotation with the name of the job that may act.
const JOB_ANNOTATION: &str = "calamus/job";
const DESCRIBE_LIMIT: Duration = Duration::from_secs(5);
/// A pod whose container runs is down once it has been neither ready nor reachable for this long.
const SILENCE_LIMIT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct View {
    /// The number of pods that the stateful set wants now.
    pub replicas: usize,
    /// Those of them that exist, in the order of their numbers.
    pub pods: Vec<Pod>,
    pub record: Option<Record>,
    /// The answer of a node, unless that belongs to a replaced cluster.
    pub cluster: Option<Cluster>,
}

#[derive(Clone, Debug, Default)]
pub struct Pod {
    pub name: String,
    pub uid: String,
    pub ordinal: usize,
    /// It was made from an earlier template.
    pub is_outdated: bool,
    pub is_ready: bool,
    pub is_running: bool,
    /// It counts towards no quorum, so its deletion takes nothing away.
    pub is_down: bool,
    pub is_terminating: bool,
    /// No machine can take it, and its claim has no volume. So it has no data either.
    pub lacks_volume: bool,
    /// It has an address.
    pub receiver: Option<Receiver>,
    /// Its answer to [`Order::Describe`]. A pod of `kubernetes.yaml` gives none.
    pub description: Option<Description>,
}

impl Pod {
    pub fn volume(&self) -> Option<&Volume> {
        Some(&self.description.as_ref()?.volume)
    }

    pub fn has_member(&self) -> bool {
        self.volume()
            .is_some_and(|volume| volume.content == Content::Member)
    }

    pub fn is_held(&self) -> bool {
        self.description.as_ref().is_some_and(|one| one.is_held)
    }
}

/// The part of `calamus cluster status --json` that the job needs.
#[derive(Debug, Default, Deserialize)]
pub struct Cluster {
    pub cluster_id: String,
    pub leader: Option<String>,
    pub quorum: Option<Quorum>,
    pub nodes: Vec<Member>,
}

#[derive(Debug, Deserialize)]
pub struct Quorum {
    pub answer: usize,
    pub voters: usize,
}

#[derive(Debug, Default, Deserialize)]
pub struct Member {
    pub name: String,
    pub unreachable: bool,
    pub security: Option<Security>,
}

#[derive(Debug, Deserialize)]
pub struct Security {
    pub access_control: bool,
}

impl Cluster {
    pub fn has_quorum(&self) -> bool {
        let has_majority = |quorum: &Quorum| quorum.answer > quorum.voters / 2;
        self.leader.is_some() && self.quorum.as_ref().is_some_and(has_majority)
    }

    pub fn has_access_control(&self) -> bool {
        let mut all = self.nodes.iter().filter_map(|node| node.security.as_ref());
        all.any(|security| security.access_control)
    }

    fn reaches(&self, name: &str) -> bool {
        let mut members = self.nodes.iter();
        members.any(|member| member.name == name && !member.unreachable)
    }
}

impl Job {
    pub(super) async fn observe(&mut self) -> Result<View> {
        let set = self.stateful_set().await?;
        let replicas = set["spec"]["replicas"].as_u64().unwrap_or_default() as usize;
        // The record is older than the volumes' answers. So a cluster that it does not know is new.
        let record = Record::read(&self.kubernetes, &self.plan).await?;

        let mut pods = self.pods(&set["status"]["updateRevision"]).await?;
        pods.retain(|pod| pod.ordinal < replicas);
        pods.sort_by_key(|pod| pod.ordinal);
        let descriptions = join_all(pods.iter().map(|pod| self.describe(pod))).await;
        for (pod, description) in pods.iter_mut().zip(descriptions) {
            pod.description = description;
        }

        let cluster = self.ask_cluster(&pods, record.as_ref()).await;
        for pod in &mut pods {
            pod.is_down = self.is_down(pod, cluster.as_ref());
        }
        Ok(View {
            replicas,
            pods,
            record,
            cluster,
        })
    }

    /// Fails unless the stateful set has the values of this job, and its controller has seen them.
    pub(super) async fn stateful_set(&self) -> Result<Value> {
        let path = format!("statefulsets/{}", self.plan.name);
        let set = self.kubernetes.get(&path).await?;
        let set = set.context("the stateful set does not exist")?;
        let owner = &set["metadata"]["annotations"][JOB_ANNOTATION];
        ensure!(
            *owner == self.plan.job,
            "the stateful set has the values of the job {owner}; delete this job if it is the older one"
        );
        ensure!(
            set["status"]["observedGeneration"] == set["metadata"]["generation"],
            "Kubernetes has not yet looked at the changed stateful set"
        );
        Ok(set)
    }

    async fn pods(&self, revision: &Value) -> Result<Vec<Pod>> {
        let name = &self.plan.name;
        let path = format!("pods?labelSelector=app.kubernetes.io/name%3D{name}");
        let listed = self.kubernetes.get(&path).await?.unwrap_or_default();
        let all = listed["items"].as_array().into_iter().flatten();
        let mut pods: Vec<Pod> = all
            .filter_map(|pod| self.parse_pod(pod, revision))
            .collect();
        for pod in pods.iter_mut().filter(|pod| pod.lacks_volume) {
            let path = format!("persistentvolumeclaims/data-{}", pod.name);
            let claim = self.kubernetes.get(&path).await?.unwrap_or_default();
            pod.lacks_volume = claim["status"]["phase"] != "Bound";
        }
        Ok(pods)
    }

    /// The caller must check the claim of a pod that seems to lack its volume.
    fn parse_pod(&self, pod: &Value, revision: &Value) -> Option<Pod> {
        let metadata = &pod["metadata"];
        let status = &pod["status"];
        let name = metadata["name"].as_str()?.to_owned();
        let condition = |kind: &str| {
            let mut all = status["conditions"].as_array().into_iter().flatten();
            all.find(|one| one["type"] == kind).unwrap_or(&Value::Null)
        };
        let mut containers = status["containerStatuses"].as_array().into_iter().flatten();
        let address = status["podIP"].as_str().and_then(|text| text.parse().ok());
        let is_terminating = !metadata["deletionTimestamp"].is_null();
        Some(Pod {
            uid: metadata["uid"].as_str()?.to_owned(),
            ordinal: self.plan.ordinal_of(&name)?,
            is_outdated: metadata["labels"]["controller-revision-hash"] != *revision,
            is_ready: condition("Ready")["status"] == "True" && !is_terminating,
            is_running: containers
                .any(|one| one["name"] == "calamus" && one["state"]["running"].is_object()),
            is_down: false,
            is_terminating,
            lacks_volume: condition("PodScheduled")["reason"] == "Unschedulable",
            receiver: address.map(|address| Receiver {
                name: name.clone(),
                address,
            }),
            description: None,
            name,
        })
    }

    async fn describe(&self, pod: &Pod) -> Option<Description> {
        if pod.is_terminating {
            return None;
        }
        let asking = pod.receiver.as_ref()?.ask(&self.dialer, Order::Describe);
        timeout(DESCRIBE_LIMIT, asking).await.ok()?.ok()
    }

    /// Asks the nodes in turn, those that are ready first.
    async fn ask_cluster(&self, pods: &[Pod], record: Option<&Record>) -> Option<Cluster> {
        let has_no_node = |pod: &Pod| pod.is_held() || pod.volume().is_some_and(Volume::is_unused);
        let mut serving: Vec<&Pod> = pods.iter().collect();
        serving.retain(|pod| pod.is_running && !pod.is_terminating && !has_no_node(pod));
        serving.sort_by_key(|pod| !pod.is_ready);
        for pod in serving {
            let mut command = self.command(&["cluster", "status", "--json"], [pod]);
            let answer = program::run(&mut command).await;
            let Ok(cluster) = answer.and_then(|ended| ended.json::<Cluster>()) else {
                continue;
            };
            if record.is_none_or(|record| record.cluster == cluster.cluster_id) {
                return Some(cluster);
            }
        }
        None
    }

    /// The kubelet's report may be old, so a node that the cluster reaches is never down.
    fn is_down(&mut self, pod: &Pod, cluster: Option<&Cluster>) -> bool {
        if pod.is_ready || cluster.is_some_and(|cluster| cluster.reaches(&pod.name)) {
            self.silent_since.remove(&pod.uid);
            return false;
        }
        let since = self.silent_since.entry(pod.uid.clone());
        !pod.is_running || since.or_insert_with(Instant::now).elapsed() >= SILENCE_LIMIT
    }
}
