use super::decide::{Step, next_step};
use super::plan::{Plan, Restore};
use super::record::Record;
use super::view::{Cluster, Member, Pod, Quorum, View};
use crate::orders::{Description, Order, Origin};
use crate::volume::{Content, Volume};

const ID: &str = "old";

struct Scene {
    plan: Plan,
    view: View,
}

fn description(content: Content, cluster: Option<&str>) -> Option<Description> {
    let cluster = cluster.map(str::to_owned);
    Some(Description {
        volume: Volume { content, cluster },
        is_held: false,
    })
}

impl Scene {
    /// A healthy cluster that `db-0` leads.
    fn of(replicas: usize) -> Scene {
        let pod = |ordinal| Pod {
            name: format!("db-{ordinal}"),
            ordinal,
            is_ready: true,
            is_running: true,
            description: description(Content::Member, Some(ID)),
            ..Pod::default()
        };
        let pods: Vec<Pod> = (0..replicas).map(pod).collect();
        let member = |pod: &Pod| Member {
            name: pod.name.clone(),
            ..Member::default()
        };
        let cluster = Cluster {
            cluster_id: ID.to_owned(),
            leader: Some("db-0".to_owned()),
            quorum: Some(Quorum {
                answer: replicas,
                voters: replicas,
            }),
            nodes: pods.iter().map(member).collect(),
        };
        Scene {
            plan: Plan {
                name: "db".to_owned(),
                replicas,
                ..Plan::default()
            },
            view: View {
                replicas,
                pods,
                record: Some(Record::succeeded_by(None, ID)),
                cluster: Some(cluster),
            },
        }
    }

    /// Three pods, of which these have lost their volumes.
    fn after_loss(lost: &[usize]) -> Scene {
        let mut scene = Scene::of(3);
        scene.view.cluster = None;
        for pod in &mut scene.view.pods {
            pod.is_ready = false;
            if lost.contains(&pod.ordinal) {
                pod.description = description(Content::Nothing, None);
            }
        }
        scene
    }

    fn step(&self) -> Step {
        next_step(&self.plan, &self.view)
    }

    fn waits(&self) -> bool {
        matches!(self.step(), Step::Wait(_))
    }

    fn refuses(&self, words: &str) -> bool {
        matches!(self.step(), Step::Refuse(why) if why.contains(words))
    }

    fn members(&mut self) -> &mut Vec<Member> {
        &mut self.view.cluster.as_mut().unwrap().nodes
    }

    fn hold_all(&mut self) {
        while let Step::Tell(ordinal, Order::Hold) = self.step() {
            self.view.pods[ordinal]
                .description
                .as_mut()
                .unwrap()
                .is_held = true;
        }
    }

    fn ask_for_restore(&mut self, cluster: Option<&str>) {
        self.plan.restore = Some(Restore {
            from: "s3://b".to_owned(),
            time: None,
            cluster_id: cluster.map(str::to_owned),
        });
    }
}

#[test]
fn an_empty_cluster_needs_no_record_and_proof_that_every_volume_is_empty() {
    let mut scene = Scene::after_loss(&[0, 1, 2]);
    assert!(scene.refuses("restore.clusterId to old"));
    scene.ask_for_restore(None);
    assert!(scene.refuses("restore.clusterId to old"));

    let mut scene = Scene::after_loss(&[0, 1, 2]);
    scene.view.record = None;
    assert_eq!(scene.step(), Step::Begin(0, Origin::Empty));
    scene.view.pods[2].description = None;
    assert!(scene.waits());
    scene.view.pods[2].description = description(Content::Member, None);
    assert!(scene.waits());
    scene.view.pods[2].description = description(Content::Member, Some(ID));
    assert_eq!(scene.step(), Step::Record(Record::succeeded_by(None, ID)));
    scene.view.pods.pop();
    assert!(scene.waits());
}

#[test]
fn the_cluster_of_the_manifest_is_recorded_and_then_restarted() {
    let mut scene = Scene::of(3);
    let record = scene.view.record.take().unwrap();
    for pod in &mut scene.view.pods {
        pod.description = None;
        pod.is_outdated = true;
    }
    assert_eq!(scene.step(), Step::Record(record.clone()));
    let quorum = scene.view.cluster.as_mut().unwrap().quorum.take();
    assert_eq!(scene.step(), Step::Record(record.clone()));
    scene.view.cluster.as_mut().unwrap().quorum = quorum;
    scene.view.record = Some(record);
    assert_eq!(scene.step(), Step::DeleteWhenSpare(2));
}

#[test]
fn a_pod_that_works_is_deleted_only_while_all_are_ready() {
    // Each pod is current or outdated, and is ready, starting or down.
    for case in 0..6_usize.pow(3) {
        let mut scene = Scene::of(3);
        for pod in &mut scene.view.pods {
            let state = case / 6_usize.pow(pod.ordinal as u32) % 6;
            pod.is_outdated = state >= 3;
            pod.is_ready = state.is_multiple_of(3);
            pod.is_down = state % 3 == 2;
        }
        let pods = &scene.view.pods;
        let all_are_ready = pods.iter().all(|pod| pod.is_ready);
        let outdated = pods.iter().filter(|pod| pod.is_outdated).count();
        let can_replace = pods.iter().any(|pod| pod.is_outdated && pod.is_down);
        let unready: Vec<&Pod> = pods.iter().filter(|pod| !pod.is_ready).collect();
        let is_only_obstacle = matches!(unready[..], [only] if only.is_outdated);
        let is_right = match scene.step() {
            Step::DeleteWhenSpare(one) if !pods[one].is_ready => is_only_obstacle,
            Step::DeleteAtOnce(one) => pods[one].is_down && pods[one].is_outdated,
            Step::DeleteWhenSpare(0) => all_are_ready && outdated == 1 && pods[0].is_outdated,
            Step::DeleteWhenSpare(one) => all_are_ready && pods[one].is_outdated,
            Step::Wait(_) => !all_are_ready && !can_replace && !is_only_obstacle,
            Step::Finish => all_are_ready && outdated == 0,
            _ => false,
        };
        assert!(is_right, "{:?} for {pods:?}", scene.step());
    }
}

#[test]
fn members_leave_before_their_pods_and_can_return() {
    let mut scene = Scene::of(5);
    scene.plan.replicas = 3;
    assert_eq!(scene.step(), Step::RemoveMember("db-4".to_owned()));
    scene.members()[3].unreachable = true;
    assert_eq!(scene.step(), Step::RemoveMember("db-3".to_owned()));

    scene.members().truncate(3);
    scene.view.pods[4].description = description(Content::Removed, Some(ID));
    assert_eq!(scene.step(), Step::Scale(3));
    scene.plan.replicas = 5;
    assert_eq!(scene.step(), Step::Tell(4, Order::Rejoin));
}

#[test]
fn pods_that_were_scaled_away_by_hand_come_back() {
    let mut scene = Scene::of(5);
    scene.plan.replicas = 3;
    scene.view.replicas = 3;
    scene.view.pods.truncate(3);
    assert_eq!(scene.step(), Step::Scale(5));

    let mut scene = Scene::after_loss(&[]);
    scene.plan.replicas = 1;
    assert!(scene.waits());
}

#[test]
fn a_recovery_happens_once_and_only_for_the_named_cluster() {
    let mut scene = Scene::after_loss(&[0, 2]);
    assert!(scene.waits());
    scene.plan.recover = Some("slip".to_owned());
    assert!(scene.refuses("correct or remove clusterId"));
    scene.plan.recover = Some(ID.to_owned());
    scene.hold_all();
    assert_eq!(scene.step(), Step::Recover(vec![1]));

    let silent = scene.view.pods[2].description.take();
    assert!(scene.waits());
    scene.view.pods[2].lacks_volume = true;
    assert_eq!(scene.step(), Step::Recover(vec![1]));
    scene.view.pods[2].description = silent;

    scene.view.pods[1].description = description(Content::Member, Some("new"));
    let Step::Record(record) = scene.step() else {
        panic!("{:?}", scene.step());
    };
    assert_eq!(record.cluster, "new");
    scene.view.record = Some(record);
    scene.view.pods[2].description = description(Content::Member, Some(ID));
    assert_eq!(scene.step(), Step::Tell(2, Order::Rejoin));
    scene.view.pods[2].description = description(Content::Nothing, None);
    assert_eq!(scene.step(), Step::Tell(0, Order::Resume));
}

#[test]
fn a_cluster_with_a_quorum_is_never_replaced() {
    let mut scene = Scene::of(3);
    scene.ask_for_restore(Some(ID));
    assert!(scene.refuses("has a quorum"));
    scene.view.cluster = None;
    assert!(scene.waits());

    let mut scene = Scene::after_loss(&[0, 1, 2]);
    scene.ask_for_restore(Some(ID));
    scene.hold_all();
    let origin = scene.plan.restore.as_ref().unwrap().origin();
    assert_eq!(scene.step(), Step::Begin(0, origin));
}

#[test]
fn a_restore_leaves_the_survivors_alone_and_yields_to_a_majority() {
    let mut scene = Scene::after_loss(&[1, 2]);
    scene.ask_for_restore(Some(ID));
    scene.hold_all();
    assert!(matches!(scene.step(), Step::Begin(1, _)));

    let mut scene = Scene::after_loss(&[2]);
    scene.ask_for_restore(Some(ID));
    scene.hold_all();
    assert!(scene.refuses("still hold a node"));
}

#[test]
fn the_databases_of_the_values_must_be_in_the_backups_of_a_new_installation() {
    let mut scene = Scene::of(3);
    scene.view.record = None;
    scene.plan.databases.entry("red".to_owned()).or_default();
    scene.ask_for_restore(None);
    assert!(matches!(scene.step(), Step::Record(record) if record.databases.contains("red")));
}
