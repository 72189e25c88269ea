//! Small databases on simulated disks, and a parent that follows a script.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use calamus_disk::{CrashChoice, OpenMode, SimDisk};
use calamus_engine::replica::{
    ClusterId, DatabaseId, Engine, Frame, FrameKind, JournalMode, LogId, LogIndex, Payload, Term,
    Vote,
};
use calamus_engine::{Batch, EngineOptions};
use calamus_proto::raft::v1 as raft;
use calamus_proto::relay::v1::relay_server::{self, RelayServer};
use calamus_proto::relay::v1::{
    Down, FenceRequest, FenceResponse, GossipRequest, GossipResponse, History, IdentifyRequest,
    SeedRequest, Up, Wish as FeedRequest, down, up,
};
use calamus_proto::v1::Standby;
use calamus_replication::cluster::seeding::pace::Pace;
use calamus_replication::cluster::seeding::source::stream_and_hold;
use calamus_replication::cluster::seeding::wire::from_wire;
use calamus_replication::layer::PublicTrees;
use calamus_replication::types::{Membership, NodeInfo, codec};
use calamus_tls::Dialer;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use prost::Message;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use crate::follow::{Follower, Settings};
use crate::links::{Ids, SAVED_FOR_METADATA};
use crate::role::{Change, Directory, Memory, Role};
use crate::{history, registry};

pub const IDS: Ids = Ids {
    cluster: ClusterId(1),
    database: DatabaseId(2),
    in_catalog: None,
};

pub type Chunks = Vec<Result<raft::SeedChunk, Status>>;

/// An engine without threads.
pub fn options() -> EngineOptions {
    let mut options = EngineOptions::default();
    options.background = false;
    options.journal.mode = JournalMode::Inline;
    options.journal.segment_bytes = 128 << 10;
    options.space.reserve_bytes = 0;
    options
}

pub fn settings() -> Settings {
    Settings {
        dialer: Dialer::default(),
        feeds: 1,
        has_fixed_parent: true,
        backups: None,
        public_trees: PublicTrees::default(),
    }
}

pub fn directory_on(disk: &SimDisk) -> Directory {
    Directory {
        disk: Arc::new(disk.clone()),
        path: "/node".into(),
    }
}

/// The lines of all files of lost transactions.
pub fn lost_lines(directory: &Directory) -> Vec<Value> {
    let mut lines = Vec::new();
    for path in directory.lost_files().unwrap() {
        let file = directory.disk.open(&path, OpenMode::Read).unwrap();
        let mut text = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut text, 0).unwrap();
        let parsed = serde_json::Deserializer::from_slice(&text).into_iter::<Value>();
        lines.extend(parsed.map(Result::unwrap));
    }
    lines
}

/// The keys that [`Site::write`] has put in these entries.
pub fn keys(entries: std::ops::Range<u64>) -> Vec<String> {
    entries.map(|index| format!("key {index}")).collect()
}

/// A replica's directory, and its open database.
pub struct Site {
    pub disk: SimDisk,
    pub directory: Directory,
    pub engine: Engine,
}

impl Site {
    /// A site whose checkpoint has so many entries.
    pub fn new(entries: u64) -> Site {
        let disk = SimDisk::new(1);
        let directory = directory_on(&disk);
        let names = ["a", "127.0.0.1:1", "127.0.0.1:1"];
        let created = directory.create_replica(IDS, names, Memory::default(), options());
        let site = Site {
            disk,
            directory,
            engine: created.unwrap(),
        };
        for _ in 0..entries {
            site.write("t");
        }
        site.engine.checkpoint().unwrap();
        site
    }

    /// A site that has applied the first entries of `source`.
    pub fn behind(source: &Site, entries: u64) -> Site {
        let site = Site::new(0);
        for index in 0..entries {
            site.apply(source.frame(index));
        }
        site
    }

    /// A site that has applied the first entries of `source`, and has stored the others.
    pub fn applying(source: &Site, entries: u64) -> Site {
        let site = Site::behind(source, entries);
        for index in entries..source.stored_entries() {
            site.store(source.frame(index));
        }
        site.engine.sync_journal().unwrap();
        site
    }

    /// A site with one entry for each of `terms`.
    pub fn of_terms(terms: &[u64]) -> Site {
        let site = Site::new(0);
        for term in terms {
            site.write_in(*term, "t");
        }
        site
    }

    /// A site with the entries of [`Self::new`], whose journal has none of them.
    pub async fn seeded(entries: u64) -> Site {
        Site::new(entries).copy().await
    }

    /// A site with the same database, whose journal has none of the entries.
    pub async fn copy(&self) -> Site {
        self.engine.checkpoint().unwrap();
        let site = Site::new(0);
        let mut receiver = site.engine.seed_receiver().unwrap();
        for chunk in self.chunks().await {
            receiver.feed(from_wire(chunk.unwrap()).unwrap()).unwrap();
        }
        receiver.finish().unwrap();
        site
    }

    /// A site that was promoted by force after so many entries.
    pub fn promoted(entries: u64) -> Site {
        Site::new(entries).promote(1)
    }

    /// Promotes it by force, which adds two entries.
    pub fn promote(self, ordered_at_micros: u64) -> Site {
        self.change(Change::Promote {
            ordered_at_micros,
            promotion: None,
        });
        self.engine.checkpoint().unwrap();
        self
    }

    pub fn change(&self, change: Change) {
        self.directory.set_next_role(&change).unwrap();
        let public = PublicTrees::default();
        let completed = self.directory.complete(change, &self.engine, &public);
        completed.unwrap();
    }

    /// Makes it a member that has voted in `term`.
    pub fn vote(self, term: u64) -> Site {
        let vote = Vote {
            term: Term(term),
            node: None,
            committed: false,
        };
        self.engine.save_vote(vote, Box::new(drop)).unwrap();
        self.directory.set_role(&Role::Member).unwrap();
        self
    }

    /// The site that a start finds on `disk`.
    pub fn open(disk: SimDisk) -> Site {
        let directory = directory_on(&disk);
        let opened = Engine::open(directory.disk.clone(), &directory.path, options());
        Site {
            disk,
            directory,
            engine: opened.unwrap().0,
        }
    }

    /// The site that a power cut would leave now.
    pub fn after_power_cut(&self) -> Site {
        Site::open(self.disk.crash(CrashChoice::LoseAll))
    }

    /// Commits a new key of `tree`, in an entry of its own.
    pub fn write(&self, tree: &str) {
        self.write_in(self.last_term(), tree);
    }

    pub fn write_in(&self, term: u64, tree: &str) {
        let key = format!("key {}", self.stored_entries());
        self.commit(term, 1, |batch| {
            batch.create_tree(tree).unwrap();
            batch.put(tree, key.as_bytes(), b"v").unwrap();
        });
    }

    pub fn put(&self, tree: &str, key: &str, value: &[u8]) {
        self.commit(self.last_term(), 1, |batch| {
            batch.create_tree(tree).unwrap();
            batch.put(tree, key.as_bytes(), value).unwrap();
        });
    }

    /// Records `standby` under its name.
    pub fn list(&self, standby: &Standby) {
        let key = registry::standby_key(&standby.name);
        self.put(registry::TREE, &key, &standby.encode_to_vec());
    }

    /// Commits one transaction, in an entry of its own.
    pub fn commit(&self, term: u64, wall_micros: u64, write: impl FnOnce(&mut Batch)) {
        let mut batch = self.engine.begin_batch().unwrap();
        batch.begin_txn();
        write(&mut batch);
        batch.commit_txn();
        let record = batch.seal(wall_micros).unwrap().unwrap().payload;
        self.add_entry(term, FrameKind::Record, record);
    }

    /// Commits a membership of `nodes`, given by raft id, name and address. The first two vote.
    pub fn set_members(&self, nodes: &[(u64, &str, &str)]) {
        let mut infos = BTreeMap::new();
        for &(raft_id, name, address) in nodes {
            let info = NodeInfo {
                name: name.to_owned(),
                address: address.to_owned(),
                ..NodeInfo::default()
            };
            infos.insert(raft_id, info);
        }
        let voters: BTreeSet<u64> = nodes.iter().take(2).map(|node| node.0).collect();
        let membership = Membership::new(vec![voters], infos).unwrap();
        let payload = Payload::new(codec::encode(&membership));
        self.add_entry(self.last_term(), FrameKind::Membership, payload);
    }

    fn add_entry(&self, term: u64, kind: FrameKind, payload: Payload) {
        let id = LogId::new(term, self.stored_entries());
        let chain = self.engine.last_chain();
        self.apply(Frame::encode(kind, id, None, chain, payload));
    }

    fn last_term(&self) -> u64 {
        self.engine.log_state().last.map_or(1, |last| last.term.0)
    }

    fn store(&self, frame: Frame) {
        self.engine.append(vec![frame], Box::new(drop)).unwrap();
    }

    fn apply(&self, frame: Frame) {
        self.store(frame.clone());
        self.engine.apply(&frame).unwrap();
    }

    /// Applies the further entries of `source` as a replica does, before they are durable.
    pub fn follow_lazily(&self, source: &Site) {
        for index in self.stored_entries()..source.stored_entries() {
            let frame = source.frame(index);
            self.engine.append_lazily(vec![frame.clone()]).unwrap();
            self.engine.apply(&frame).unwrap();
        }
        let durable_entries = history::entries(self.engine.log_state().durable);
        assert!(durable_entries < source.stored_entries());
    }

    /// What the file `role` says, which must be that of a replica.
    pub fn memory(&self) -> Memory {
        match self.directory.role().unwrap() {
            Some(Role::Replica(memory)) => memory,
            other => panic!("{other:?}"),
        }
    }

    /// The keys in its files of lost transactions.
    pub fn lost_keys(&self) -> Vec<String> {
        let lines = lost_lines(&self.directory);
        let keys = lines.iter().filter_map(|line| line["key"].as_str());
        keys.map(str::to_owned).collect()
    }

    pub fn frame(&self, index: u64) -> Frame {
        let index = LogIndex(index);
        let frames = self.engine.read_frames(index, index.next(), 1);
        frames.unwrap().remove(0)
    }

    pub fn stored_entries(&self) -> u64 {
        history::entries(self.engine.log_state().last)
    }

    pub fn applied_entries(&self) -> u64 {
        history::entries(self.engine.applied().log_id)
    }

    /// A whole copy of the database.
    pub async fn chunks(&self) -> Chunks {
        let pace = Arc::new(Pace::new(0));
        let request = raft::SeedRequest::default();
        let chunks = stream_and_hold(self.engine.clone(), pace, u64::MAX, request, |_| {}, drop);
        chunks.collect().await
    }

    /// On a runtime with one thread, its task begins when the caller next waits.
    pub fn follow(&self, memory: Memory, settings: Settings) -> Arc<Follower> {
        let directory = self.directory.clone();
        Follower::start(self.engine.clone(), directory, memory, settings)
    }
}

/// The address of a free port, and its connections.
pub async fn listen() -> (String, TcpListenerStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (address, TcpListenerStream::new(listener))
}

/// Answers each call with the next of its streams, and after the last with an empty one.
#[derive(Default)]
pub struct ScriptedParent {
    pub feeds: Mutex<VecDeque<Vec<down::Kind>>>,
    pub seeds: Mutex<VecDeque<Chunks>>,
    /// For each request for a copy, whether it has asked to resume one.
    pub resumptions: Mutex<Vec<bool>>,
    /// Each request for a copy, and the timeline for which the replica has saved its losses.
    pub seed_requests: Mutex<Vec<(SeedRequest, u64)>>,
    pub last_wish: watch::Sender<Option<FeedRequest>>,
    /// Whether its feeds stay open after their last message.
    pub keeps_feeding: AtomicBool,
    /// For each feed that stays open, the child's messages after the first.
    pub from_children: Mutex<Vec<Streaming<Up>>>,
    pub fence_answer: Mutex<FenceResponse>,
    pub fence_requests: Mutex<Vec<FenceRequest>>,
}

impl ScriptedParent {
    /// Returns its address too. It ends with the runtime.
    pub async fn start() -> (Arc<ScriptedParent>, String) {
        let parent = Arc::<ScriptedParent>::default();
        let (address, connections) = listen().await;
        let service = RelayServer::from_arc(parent.clone());
        tokio::spawn(Server::builder().serve_with_incoming(service, connections));
        (parent, address)
    }
}

type Reply<T> = Result<Response<T>, Status>;

#[calamus_proto::service]
impl relay_server::Relay for ScriptedParent {
    type FollowStream = BoxStream<'static, Result<Down, Status>>;
    type SeedStream = BoxStream<'static, Result<raft::SeedChunk, Status>>;

    async fn identify(&self, _request: Request<IdentifyRequest>) -> Reply<History> {
        Ok(Response::new(History {
            cluster_id: IDS.cluster.to_string(),
            database_id: IDS.database.to_string(),
            ..History::default()
        }))
    }

    async fn follow(&self, request: Request<Streaming<Up>>) -> Reply<Self::FollowStream> {
        let mut from_child = request.into_inner();
        let first = from_child.message().await?.and_then(|first| first.kind);
        if let Some(up::Kind::Wish(wish)) = first {
            self.last_wish.send_replace(Some(wish));
        }
        let kinds = self.feeds.lock().pop_front().unwrap_or_default();
        let messages = kinds.into_iter().map(|kind| Ok(Down { kind: Some(kind) }));
        let messages = futures::stream::iter(messages);
        if !self.keeps_feeding.load(Ordering::Relaxed) {
            return Ok(Response::new(messages.boxed()));
        }
        self.from_children.lock().push(from_child);
        let endless = messages.chain(futures::stream::pending());
        Ok(Response::new(endless.boxed()))
    }

    async fn seed(&self, request: Request<SeedRequest>) -> Reply<Self::SeedStream> {
        let resumes = request.get_ref().resume.is_some();
        self.resumptions.lock().push(resumes);
        let saved_for = request.metadata().get(SAVED_FOR_METADATA).unwrap();
        let saved_for = saved_for.to_str().unwrap().parse().unwrap();
        let request = request.into_inner();
        self.seed_requests.lock().push((request, saved_for));
        let chunks = self.seeds.lock().pop_front().unwrap_or_default();
        Ok(Response::new(futures::stream::iter(chunks).boxed()))
    }

    async fn gossip(&self, _request: Request<GossipRequest>) -> Reply<GossipResponse> {
        Err(Status::unimplemented("it has no neighbours"))
    }

    async fn fence(&self, request: Request<FenceRequest>) -> Reply<FenceResponse> {
        self.fence_requests.lock().push(request.into_inner());
        Ok(Response::new(self.fence_answer.lock().clone()))
    }
}
