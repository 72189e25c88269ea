//! A replica's task. It reports each event to the overlay, and carries out the overlay's actions.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use calamus_engine::StorageError;
use calamus_engine::replica::{Engine, RaftId, Term};
use calamus_proto::relay::v1::refusal::Reason;
use calamus_proto::relay::v1::{GossipRequest, Wish as FeedRequest};
use calamus_replication::version::Version;
use calamus_replication::{LeaderInfo, Leadership};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use super::catch_up::CatchUp;
use super::intake::{Intake, Trouble};
use super::stream::{self, Answer, ParentStream};
use super::{Command, Follower};
use crate::history;
use crate::links::{Client, Links, in_time};
use crate::tree::{Action, Address, BEAT, Gossip, Overlay, Parents, SlotLimits, addresses, texts};

/// The pause after a trouble that another parent does not mend.
const TROUBLE_PAUSE: Duration = Duration::from_secs(1);
/// How often a replica without a parent logs that.
const WARN_EVERY: Duration = Duration::from_secs(30);
/// A beacon sets the pace of the child's own beat, which saves a wake-up. The timer waits this much
/// longer than the beat.
const BEAT_SLACK: Duration = Duration::from_millis(150);
/// Further gossip is dropped while this many messages are on their way.
const MOST_SENDS: usize = 64;

type Pending<T> = FuturesUnordered<BoxFuture<'static, (Address, Result<T, Status>)>>;

pub(super) struct Driver {
    pub follower: Arc<Follower>,
    pub links: Links,
    pub overlay: Overlay,
    pub intake: Intake,
    pub parent: Option<ParentStream>,
    pub catch_up: CatchUp,
    began: Instant,
    next_beat: Instant,
    files_checked: Instant,
    /// When it last had a parent, or logged that it has none.
    quiet_since: Instant,
    /// Whether a node has refused it for a lasting reason, which its state then keeps showing.
    pub is_refused: bool,
    asks: Pending<Answer>,
    sends: Pending<Client>,
    /// The open connections to neighbours.
    neighbours: BTreeMap<Address, Client>,
}

/// Runs until the disk fails.
pub(super) async fn run(follower: Arc<Follower>, inbox: mpsc::Receiver<Command>) {
    let driving = AssertUnwindSafe(Driver::new(follower.clone()).drive(inbox));
    let why = match driving.catch_unwind().await {
        Ok(error) => error.to_string(),
        Err(_) => "its task has panicked, which is a bug".to_owned(),
    };
    follower.show(format!("stopped: {why}"));
    follower
        .feeder
        .outlook
        .send_modify(|outlook| outlook.standing.is_rooted = false);
    follower
        .leadership
        .send_replace(Leadership::Stopped { why });
}

impl Driver {
    pub fn new(follower: Arc<Follower>) -> Driver {
        let memory = follower.memory.borrow().clone();
        let dialer = follower.settings.dialer.clone();
        let links = if memory.is_standby {
            Links::to_nodes(dialer)
        } else {
            Links::to_all(dialer, &follower.engine)
        };
        let is_leaf = follower.settings.feeds == 0 || follower.is_delayed();
        let parents = if follower.settings.has_fixed_parent {
            Parents::Fixed
        } else if is_leaf || memory.is_standby {
            Parents::ByReferral
        } else {
            Parents::ByGossip
        };
        let own = follower.engine.identity().advertise.into();
        let mut overlay = Overlay::new(own, parents, addresses(&memory.sources), rand::random());
        overlay.set_roots(addresses(&memory.roots));
        let began = Instant::now();
        Driver {
            intake: Intake::new(follower.clone()),
            follower,
            links,
            overlay,
            parent: None,
            catch_up: CatchUp::default(),
            began,
            next_beat: began,
            files_checked: began,
            quiet_since: began,
            is_refused: false,
            asks: Pending::new(),
            sends: Pending::new(),
            neighbours: BTreeMap::new(),
        }
    }

    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    async fn drive(mut self, mut inbox: mpsc::Receiver<Command>) -> StorageError {
        let questions = self.follower.questions.clone();
        let mut timer = Box::pin(sleep_until(self.began));
        let mut handled = self.begin().await;
        loop {
            if let Err(error) = self.conclude(handled).await {
                return error;
            }
            let due = self
                .next_beat
                .min(self.began + self.overlay.next_tick(self.now() + BEAT));
            if due != timer.deadline() {
                timer.as_mut().reset(due);
            }
            handled = tokio::select! {
                message = stream::next(&mut self.parent) => self.hear_parent(message).await,
                () = &mut timer => self.tick().await,
                () = questions.wanted.notified() => Ok(()),
                Some(command) = inbox.recv() => Box::pin(self.obey(command)).await,
                Some((address, answer)) = self.asks.next() => Box::pin(self.hear_candidate(address, answer)).await,
                Some((address, sent)) = self.sends.next() => {
                    self.note_sent(address, sent);
                    Ok(())
                }
            };
        }
    }

    /// Deals with the trouble of an event, and with all that follows from it.
    async fn conclude(&mut self, mut handled: Result<(), Trouble>) -> Result<(), StorageError> {
        loop {
            if let Err(trouble) = handled {
                Box::pin(self.handle(trouble)).await?;
            }
            handled = self.act().await;
            if handled.is_ok() {
                return Ok(());
            }
        }
    }

    async fn handle(&mut self, trouble: Trouble) -> Result<(), StorageError> {
        let parent = self.overlay.parent().cloned();
        self.leave_parent();
        match trouble {
            Trouble::Disk(error) => return Err(error),
            Trouble::Parent(why) => tracing::info!(
                parent = parent.as_deref(),
                why,
                "the stream from the parent has ended"
            ),
            Trouble::Waiting(why) => {
                self.complain(format!("cannot follow: {why}"));
                sleep(TROUBLE_PAUSE).await;
            }
            Trouble::Damage(why) => {
                self.complain(format!("damaged: {why}"));
                if !self.replace_damaged(parent).await {
                    sleep(TROUBLE_PAUSE).await;
                }
            }
        }
        Ok(())
    }

    /// Shows a state that needs attention, and logs it now and then.
    pub fn complain(&mut self, state: String) {
        if !self.is_refused || self.quiet_since.elapsed() > WARN_EVERY {
            self.quiet_since = Instant::now();
            tracing::warn!(state, "this replica does not follow its cluster");
        }
        self.is_refused = true;
        self.follower.show(state);
    }

    pub fn leave_parent(&mut self) {
        self.overlay.leave_parent(self.now());
        self.close_stream();
    }

    fn close_stream(&mut self) {
        if self.parent.take().is_some() {
            self.quiet_since = Instant::now();
            self.follower.show("looking for a parent");
        }
        self.publish();
    }

    async fn act(&mut self) -> Result<(), Trouble> {
        for action in self.overlay.take_actions() {
            match action {
                Action::Ask {
                    address,
                    insists,
                    needs_root,
                } => self.ask(address, insists, needs_root),
                Action::Send { to, gossip } => self.send(to, &gossip),
                Action::LeaveParent => self.close_stream(),
                Action::Seed { from } => Box::pin(self.seed(&from)).await?,
            }
        }
        self.send_question()
    }

    async fn tick(&mut self) -> Result<(), Trouble> {
        if self.next_beat <= Instant::now() {
            return self.beat().await;
        }
        self.overlay.tick(self.now());
        Ok(())
    }

    /// What a replica does twice a second.
    pub async fn beat(&mut self) -> Result<(), Trouble> {
        self.next_beat = Instant::now() + BEAT + BEAT_SLACK;
        self.overlay.tick(self.now());
        self.neighbours
            .retain(|address, _| self.overlay.is_neighbour(address));
        self.follower.progress.lock().neighbours = self.overlay.count_neighbours();
        self.publish();
        self.intake.flush();
        self.check_disk()?;
        self.send_report()?;
        if self.parent.is_none() && self.quiet_since.elapsed() > WARN_EVERY {
            self.quiet_since = Instant::now();
            tracing::warn!(
                state = self.follower.progress().state,
                "this replica has no parent"
            );
        }
        self.intake.apply_due().await
    }

    fn check_disk(&mut self) -> Result<(), Trouble> {
        let engine = &self.follower.engine;
        if self.files_checked.elapsed() >= Engine::FILE_CHECK_INTERVAL {
            self.files_checked = Instant::now();
            engine.check_files();
        }
        if let Some(error) = engine.failure() {
            return Err(Trouble::Disk(error));
        }
        // A delayed replica keeps its past for as long as it can apply frames.
        if engine.damage_counts().open > 0
            && !self.follower.is_delayed()
            && let Some(damage) = engine.damaged().first()
        {
            return Err(Trouble::Damage(format!("{}: {}", damage.part, damage.what)));
        }
        Ok(())
    }

    /// Shows this replica's standing to its children and its clients.
    fn publish(&self) {
        let follower = &self.follower;
        let standing = self.overlay.standing(0);
        let roots = follower.feeder.outlook.borrow().roots.clone();
        let term = Term(roots.term).max(follower.engine.log_state().last.unwrap_or_default().term);
        let mut leader = None;
        if standing.is_rooted
            && let Some(member) = roots
                .members
                .iter()
                .find(|member| member.raft_id == roots.leader)
        {
            leader = Some(LeaderInfo {
                raft_id: RaftId(member.raft_id),
                name: member.name.clone(),
                address: member.address.clone(),
                term,
            });
        }
        let leadership = Leadership::Following { term, leader };
        if *follower.leadership.borrow() != leadership {
            follower.leadership.send_replace(leadership);
        }
        let slot_limits = SlotLimits::Replica {
            branches: follower.feeds(),
        };
        follower.feeder.outlook.send_modify(|outlook| {
            outlook.standing = standing;
            outlook.slot_limits = slot_limits;
        });
    }

    async fn obey(&mut self, command: Command) -> Result<(), Trouble> {
        match command {
            Command::Gossip(standing, gossip) => {
                self.overlay.hear_gossip(standing, gossip, self.now())
            }
            Command::Hold(action, reply) => {
                let checked = self.intake.check_hold(action);
                if checked.is_ok() && !reply.is_closed() {
                    self.intake.hold(action).await?;
                }
                let _ = reply.send(checked);
            }
            Command::Fence(fork, sources, reply) => {
                self.hear_of_promotion(fork, sources).await?;
                let _ = reply.send(());
            }
            Command::Outdone(members) => {
                // Their refusal then appears in this replica's state.
                self.add_roots(members);
            }
        }
        Ok(())
    }

    fn ask(&mut self, address: Address, insists: bool, needs_root: bool) {
        let identity = self.follower.engine.identity();
        let era = self.follower.memory.borrow().fork.last_era;
        let request = FeedRequest {
            history: Some(history::of(&self.follower.engine)),
            name: identity.name,
            address: identity.advertise,
            feeds: self.follower.feeds() > 0,
            is_standby: self.follower.is_standby(),
            insists,
            needs_root,
            era,
            supported_version: Version::supported().0,
            raft_id: identity.raft_id.0,
        };
        let links = self.links.clone();
        self.asks.push(Box::pin(async move {
            let answer = in_time(stream::ask(&links, &address, request)).await;
            (address, answer)
        }));
    }

    /// Drops the questions to candidates, whose answers would be about an earlier log.
    pub fn forget_candidates(&mut self) {
        self.asks.clear();
        self.leave_parent();
    }

    async fn hear_candidate(
        &mut self,
        address: Address,
        answer: Result<Answer, Status>,
    ) -> Result<(), Trouble> {
        let now = self.now();
        let refusal = match answer {
            Ok(Answer::Welcome(welcome, stream)) => {
                let standing = welcome.standing.unwrap_or_default().into();
                if !self.overlay.welcomed(
                    address.clone(),
                    standing,
                    addresses(&welcome.referrals),
                    now,
                ) {
                    return Ok(());
                }
                tracing::info!(parent = &*address, "following");
                self.asks.clear();
                return self.adopt(*stream);
            }
            Ok(Answer::Refusal(refusal)) => refusal,
            Err(status) => {
                self.overlay.send_failed(&address);
                let is_lasting = matches!(
                    status.code(),
                    tonic::Code::PermissionDenied | tonic::Code::Unauthenticated
                );
                let reason = if is_lasting {
                    Reason::Foreign
                } else {
                    Reason::NotNow
                };
                history::refusal(reason, status.message())
            }
        };
        let reason = refusal.reason();
        if let (Reason::Superseded, Some(fork)) = (reason, refusal.fork)
            && self.give_up_lost(fork.into(), &address).await?
        {
            return Ok(());
        }
        if self.parent.is_none() && reason == Reason::Foreign {
            self.follower.progress.lock().keeps_database |= history::has_parted(&refusal);
            self.complain(format!("refused by {address}: {}", refusal.why));
        } else if self.parent.is_none() && !self.is_refused {
            self.follower
                .show(format!("looking for a parent; {address}: {}", refusal.why));
        }
        let needs_seed = matches!(reason, Reason::Purged | Reason::Superseded);
        self.overlay
            .refused(&address, addresses(&refusal.referrals), needs_seed, now);
        Ok(())
    }

    fn send(&mut self, to: Address, gossip: &Gossip) {
        if self.sends.len() >= MOST_SENDS {
            return;
        }
        let entries = history::entries(*self.follower.applied.borrow());
        let request = GossipRequest {
            cluster_id: self.follower.engine.identity().cluster_id.to_string(),
            standing: Some((&self.overlay.standing(entries)).into()),
            kind: gossip.kind.into(),
            addresses: texts(&gossip.addresses),
            hops_left: gossip.hops_left,
        };
        let links = self.links.clone();
        let open = self.neighbours.get(&to).cloned();
        self.sends.push(Box::pin(async move {
            let sent = in_time(async {
                let mut client = match open {
                    Some(client) => client,
                    None => links.connect(&to).await?,
                };
                client.gossip(request).await?;
                Ok(client)
            })
            .await;
            (to, sent)
        }));
    }

    fn note_sent(&mut self, address: Address, sent: Result<Client, Status>) {
        match sent {
            Ok(client) => {
                self.neighbours.insert(address, client);
            }
            Err(_) => self.overlay.send_failed(&address),
        }
    }
}
