//! Every public path of the release c825240 still resolves, except those of generated code and of
//! fail points.
//!
//! If this file stops compiling, restore the path.

#![allow(deprecated, unused_imports)]

use calamus_client::range::{all as _, between as _, prefix as _};
use calamus_client::{
    Backoff as _, Client as _, Cluster as _, Committed as _, Compare as _, ConnectError as _,
    Consistency as _, Entry as _, Failure as _, KnownNode as _, Options as _, Outcome as _,
    Pending as _, Position as _, PositionError as _, Range as _, ReadAs as _, ReadError as _,
    ReadFrom as _, ReadPoint as _, ResumeError as _, ScanOptions as _, ScanStream as _,
    SeenTxn as _, Session as _, SessionState as _, Topology as _, TopologyError as _,
    TreeInfo as _, Txn as _, TxnError as _, Watch as _, WatchError as _, WatchEvent as _,
    WatchFrom as _, WatchOptions as _, WatchedTxn as _,
};
use calamus_drill::checker::{
    Anomaly as _, Bounds as _, CycleEdge as _, CycleKind as _, Dependency as _, KeyViolation as _,
    Stuck as _, TransactionViolation as _, Undecided as _, Verdict as _, linearizable as _,
    transactions as _,
};
use calamus_drill::documents::{
    Document as _, Documents as _, LEAST_BYTES as _, MOST_BYTES as _, document as _, id as _,
    size as _,
};
use calamus_drill::history::file::{AnyHistory as _, ReadHistoryError as _, read as _, write as _};
use calamus_drill::history::{
    Call as _, ClientId as _, Clock as _, Element as _, History as _, Key as _, KeyAction as _,
    KeyCall as _, KeyHistory as _, KeyResult as _, MalformedOperation as _, Moment as _,
    Operation as _, Outcome as _, Pending as _, Recorder as _, Step as _, TransactionCall as _,
    TransactionHistory as _, TransactionResult as _, TxnId as _, Value as _,
};
use calamus_drill::load::{
    LISTS as _, Load as _, LoadOptions as _, Noted as _, REGISTERS as _, Told as _,
};
use calamus_drill::ports::free_address as _;
use calamus_drill::process::{Process as _, anonymous_bytes as _, tail as _};
use calamus_drill::proxy::{
    AtHeal as _, Connections as _, Counters as _, Directions as _, Fault as _, FaultProxy as _,
    Flow as _, ProxyMesh as _,
};
use calamus_drill::report::{About as _, page as _};
use calamus_drill::rival::kill_leaders as _;
use calamus_drill::scenario::{
    RunningCluster as _, Scenario as _, Settings as _, Stage as _, all as _, find as _, run as _,
    run_running as _, standard as _,
};
use calamus_drill::scratch::compare::{data_file as _, difference as _};
use calamus_drill::scratch::{DiskTrouble as _, Node as _, Plan as _, Scratch as _};
use calamus_drill::timeline::{
    Answer as _, Call as _, Ending as _, Gap as _, Mark as _, MarkKind as _, Recorded as _,
    RoleChange as _, Seen as _, SoFar as _, Timeline as _, gaps as _,
};
use calamus_drill::trouble::Trouble as _;
use calamus_drill::verdict::{Judgement as _, Run as _, Verdict as _};
use calamus_engine::alloc::{
    Allocator as _, BitmapPages as _, MAX_RUN_PAGES as _, PAGES_PER_GROUP as _,
    bitmap_page_of as _, is_bitmap_page as _, is_set as _,
};
use calamus_engine::backup::{
    Backup as _, BackupError as _, BackupId as _, BackupKind as _, BackupOptions as _,
    BackupProblem as _, BackupProgress as _, BackupReport as _, BackupStore as _, Backups as _,
    Catalog as _, Chain as _, ChainError as _, DirectoryStore as _, ExpireReport as _,
    FORMAT_VERSION as _, Followed as _, Follower as _, ForkPoint as _, Keep as _, Leftover as _,
    Manifest as _, Membership as _, NewNode as _, ObjectInfo as _, ObjectWriter as _, OnPiece as _,
    OnProgress as _, Parent as _, PartInfo as _, Position as _, RealSurroundings as _,
    RecoverReport as _, RestoreError as _, RestoreOptions as _, RestorePoint as _,
    RestoreReport as _, Stage as _, StoreError as _, Surroundings as _, SurvivorReport as _,
    VerifyReport as _, WhyFull as _, examine as _, recover as _,
};
use calamus_engine::btree::multi::{
    Keys as _, ValuesCursor as _, add as _, check_value as _, contains as _, count_values as _,
    first_leaf_of_values as _, remove_value as _, remove_values as _,
};
use calamus_engine::btree::{
    Appended as _, AsPageSource as _, Chunks as _, Cursor as _, Edge as _, Entry as _,
    KeyError as _, MAX_HEIGHT as _, MAX_KEY_BYTES as _, MAX_VALUE_BYTES as _, PageRef as _,
    PageSource as _, PageStore as _, Put as _, Range as _, ReadError as _, SettleLimits as _,
    SettlePlace as _, Settled as _, SplitPolicy as _, Step as _, TreeKind as _, TreeState as _,
    Value as _, ValueChunk as _, ValueLocation as _, append as _, check_entry as _,
    count_range as _, destroy as _, get as _, insert as _, insert_minding as _,
    key_behind_leaf as _, locate as _, locate_at as _, prefix_end as _, remove as _,
    remove_range as _, reserve as _, settle_leaf as _,
};
use calamus_engine::checkpoint::NodeMeta as _;
use calamus_engine::checkpoint::meta::{
    MAX_MEMBERSHIP_BYTES as _, NodeIdentity as _, NodeMeta as _, SLOT_BYTES as _,
    decode_state as _, encode_state as _,
};
use calamus_engine::damage::{Damage as _, DamageCounts as _, DamagedPart as _, FoundBy as _};
use calamus_engine::database::{
    Committed as _, Database as _, Durability as _, WriteError as _, WriteTxn as _,
};
use calamus_engine::engine::{
    CheckpointReport as _, Engine as _, EngineOptions as _, EngineStatus as _, JournalTail as _,
    LogState as _, OpenError as _, Pin as _, PinError as _, PinInfo as _, RecoveryReport as _,
    TailCloser as _, TailError as _, TailNext as _, Vote as _,
};
use calamus_engine::env::sim::{
    Call as _, CrashChoice as _, Fault as _, LARGE_SECTOR_BYTES as _, PendingOperation as _,
    SECTOR_BYTES as _, SimDisk as _, Stall as _, Trouble as _,
};
use calamus_engine::env::{
    BLOCK_BYTES as _, Count as _, CountingDisk as _, CrashChoice as _, Disk as _, DiskCounts as _,
    DiskFile as _, DiskInFront as _, FOLIO_BYTES as _, Fault as _, FileClass as _,
    FileInFront as _, FileMap as _, LosingDisk as _, OpenMode as _, RealDisk as _, SimDisk as _,
    Trouble as _, create_dir_durable as _, join as _,
};
use calamus_engine::error::StorageError as _;
use calamus_engine::feed::{
    Change as _, ChangeKind as _, ChangedValue as _, FeedError as _, FeedPlace as _,
    FrameChanges as _, KeyBounds as _,
};
use calamus_engine::ids::{
    ClusterId as _, DatabaseId as _, Digest as _, Generation as _, JournalPosition as _,
    LogId as _, LogIndex as _, PageNumber as _, RaftId as _, Term as _, Timeline as _, TxnId as _,
};
use calamus_engine::journal::format::{
    FIRST_SEGMENT as _, LogStart as _, MAX_SEGMENT_BYTES as _, MIN_SEGMENT_BYTES as _,
    SECOND_ATTEST_OFFSET as _, SEGMENT_HEADER_BYTES as _, UNIT_BYTES as _,
};
use calamus_engine::journal::frame::{
    CHAIN_START as _, FRAME_ALIGNMENT_BYTES as _, FRAME_HEADER_BYTES as _, Frame as _,
    FrameError as _, FrameHeader as _, FrameKind as _, MAX_PAYLOAD_BYTES as _, Payload as _,
    frame_bytes as _,
};
use calamus_engine::journal::group::{
    GROUP_BLOCK_BYTES as _, GroupBlock as _, GroupKind as _, chain_low as _,
};
use calamus_engine::journal::segment::SegmentHeader as _;
use calamus_engine::journal::{
    CHAIN_START as _, Damage as _, Done as _, FrameInfo as _, InOrder as _, Journal as _,
    JournalMode as _, JournalOptions as _, JournalStats as _, LogStart as _, Scan as _,
    SegmentInfo as _, SpareInfo as _, Survey as _, frame_hash as _, frames as _, inspect as _,
    survey as _,
};
use calamus_engine::offline::{
    DirectoryReport as _, Finding as _, FindingKind as _, LeafEntry as _, Lost as _,
    OfflineState as _, PageContent as _, PageReport as _, SalvageError as _, SalvageReport as _,
    Salvaged as _, check_directory as _, inspect_page as _, salvage as _,
};
use calamus_engine::page::checksum::{compute as _, seal as _, verify as _};
use calamus_engine::page::superblock::{MIN_PAGE_COUNT as _, Superblock as _};
use calamus_engine::page::{PAGE_BYTES as _, PAGE_HEADER_BYTES as _, Page as _, PageKind as _};
use calamus_engine::recovery::decide::{
    Damage as _, Decision as _, Entries as _, Observed as _, decide as _,
};
use calamus_engine::recovery::{Damage as _, Decision as _, Observed as _, decide as _};
use calamus_engine::scrub::{RepairError as _, ScrubReport as _, ScrubStatus as _};
use calamus_engine::seed::{
    SeedChunk as _, SeedError as _, SeedManifest as _, SeedProgress as _, SeedReceiver as _,
    SeedResume as _, SeedSource as _, VerifiedSeed as _,
};
use calamus_engine::slots::{
    Look as _, SlotDamage as _, SlotFile as _, SlotsSurvey as _, UnsoundPart as _, room_bytes as _,
};
use calamus_engine::space::{
    DiskFull as _, Footprint as _, Reserve as _, Space as _, SpaceLevel as _, SpaceOptions as _,
};
use calamus_engine::store::{
    Applied as _, AppliedState as _, ApplyError as _, BatchId as _, Counters as _, Head as _,
    Published as _, StagedBatch as _, StagedState as _, Store as _, StoreLimits as _, View as _,
};
use calamus_engine::txn::ops::{OperationKind as _, OperationView as _, ValueAt as _};
use calamus_engine::txn::record::{
    DIFF_HEADER_BYTES as _, PageDiff as _, RANGE_HEADER_BYTES as _, RECORD_HEADER_BYTES as _,
    Record as _, RecordError as _, RecordHeader as _, RecordWriter as _,
};
use calamus_engine::txn::{
    Batch as _, BatchError as _, BatchPages as _, DropProgress as _, MAX_NAME_BYTES as _,
    MAX_NAMES as _, PAGES_PER_RECORD as _, ReadTxn as _, Reserved as _, Savepoint as _,
    Staged as _, TreeInfo as _, TreeView as _, WriteCursor as _,
};
use calamus_engine::verify::{
    CheckReport as _, MAX_LISTED_PROBLEMS as _, Problem as _, ProblemKind as _, Progress as _,
    check_pages as _, check_pages_alone as _,
};
use calamus_engine::versions::{
    Image as _, PageBits as _, PageHasher as _, ReaderInfo as _, Readers as _, Registration as _,
    VersionTable as _,
};
use calamus_engine::{
    Applied as _, AppliedState as _, ApplyError as _, BLOCK_BYTES as _, Batch as _,
    BatchError as _, BatchId as _, BatchPages as _, CHAIN_START as _, CheckReport as _,
    CheckpointReport as _, Chunks as _, ClusterId as _, Committed as _, Cursor as _, Damage as _,
    DamageCounts as _, DamagedPart as _, Database as _, DatabaseId as _, Digest as _,
    DirectoryDamage as _, DirectoryReport as _, Disk as _, DiskFile as _, DiskFull as _, Done as _,
    DropProgress as _, Durability as _, Engine as _, EngineOptions as _, EngineStatus as _,
    Entry as _, FileMap as _, Finding as _, FindingKind as _, Footprint as _, FoundBy as _,
    Frame as _, FrameError as _, FrameHeader as _, FrameKind as _, Generation as _,
    JournalMode as _, JournalOptions as _, JournalPosition as _, JournalTail as _, Keys as _,
    LogId as _, LogIndex as _, LogState as _, Lost as _, MAX_KEY_BYTES as _, MAX_NAME_BYTES as _,
    MAX_PAYLOAD_BYTES as _, MAX_VALUE_BYTES as _, NodeIdentity as _, OpenError as _, OpenMode as _,
    OperationKind as _, OperationView as _, PageDiff as _, PageNumber as _, Payload as _, Pin as _,
    PinError as _, PinInfo as _, Problem as _, ProblemKind as _, Progress as _, Published as _,
    RaftId as _, Range as _, ReadError as _, ReadTxn as _, ReaderInfo as _, RealDisk as _,
    Record as _, RecordError as _, RecordHeader as _, RecoveryReport as _, RepairError as _,
    Reserved as _, SalvageError as _, SalvageReport as _, Salvaged as _, Savepoint as _,
    ScrubReport as _, ScrubStatus as _, SlotDamage as _, Space as _, SpaceLevel as _,
    SpaceOptions as _, Staged as _, StagedState as _, StorageError as _, TailCloser as _,
    TailError as _, TailNext as _, Term as _, Timeline as _, TreeInfo as _, TreeKind as _,
    TreeView as _, TxnId as _, Value as _, ValueAt as _, ValueChunk as _, ValuesCursor as _,
    Vote as _, WriteCursor as _, WriteError as _, WriteTxn as _, check_directory as _,
    salvage as _,
};
use calamus_replication::error::reason::{
    BAD_GUARD as _, BAD_OPERATION as _, BAD_RANGE as _, BAD_SEQUENCE as _, BAD_TREE_NAME as _,
    BEHIND as _, DISK_FULL as _, FROZEN as _, KEY_EMPTY as _, KEY_TOO_LONG as _, LEADER_LOST as _,
    NO_LEADER as _, NO_SUCH_SESSION as _, NO_SUCH_TREE as _, NO_SUCH_TXN as _, NOT_AN_INTEGER as _,
    NOT_LEADER as _, OTHER as _, OTHER_TIMELINE as _, OVERFLOW as _, OVERLOADED as _,
    READER_EXPIRED as _, RECOVERING as _, REFUSED as _, RESOLVED as _, RESULT_TOO_LARGE as _,
    SEQUENCE_ANSWERED as _, SEQUENCE_REUSED as _, SESSION_FULL as _, STOPPING as _, STORAGE as _,
    SYSTEM_TREE as _, TIMEOUT as _, TOO_MANY_SESSIONS as _, TREE_EXISTS as _, TREE_KIND as _,
    TXN_TOO_LARGE as _, UNREACHABLE as _, VALUE_TOO_LARGE as _, VOID as _, known as _,
};
use calamus_replication::error::{Outcome as _, TxnError as _};
use calamus_replication::execute::range::{KeyRange as _, RangeFault as _};
use calamus_replication::execute::text::{key_text as _, kind_name as _};
use calamus_replication::execute::validate::{
    Limits as _, MAX_SCAN_ENTRIES as _, MAX_TREE_NAME_BYTES as _, NUMBER_BYTES as _,
    check_key as _, check_tree as _, validate as _,
};
use calamus_replication::execute::{
    Executed as _, Limits as _, RunError as _, is_short as _, run as _, validate as _,
};
use calamus_replication::failover::Lost as _;
use calamus_replication::forward::{Forwarding as _, serve as _};
use calamus_replication::membership::codec::{
    MAX_TEXT_BYTES as _, MembershipError as _, decode as _, encode as _,
};
use calamus_replication::membership::{members as _, of_node_alone as _, of_one as _};
use calamus_replication::merger::{
    Merger as _, MergerOptions as _, MergerStats as _, WallClock as _,
};
use calamus_replication::network::client::{Network as _, Peer as _};
use calamus_replication::network::convert::{
    check_envelope as _, envelope as _, frame_from_wire as _, frame_to_wire as _,
    log_id_from_wire as _, log_id_to_wire as _, plain_log_id_from_wire as _,
    plain_log_id_to_wire as _, removed_as_of as _, removed_status as _, to_log_id as _,
    to_raft_log_id as _, to_raft_vote as _, to_vote as _, vote_from_wire as _, vote_to_wire as _,
};
use calamus_replication::network::frames::ChainCheck as _;
use calamus_replication::network::peers::{Lane as _, PeerError as _, Peers as _, client_at as _};
use calamus_replication::network::reach::Reach as _;
use calamus_replication::network::service::{Forwarder as _, RaftService as _};
use calamus_replication::node::Node as _;
use calamus_replication::node_error::NodeError as _;
use calamus_replication::options::{NodeConfig as _, openraft_config as _};
use calamus_replication::reads::Reads as _;
use calamus_replication::replica::Replica as _;
use calamus_replication::seam::{
    Consensus as _, LeaderInfo as _, Leadership as _, Proposed as _, ReadIndexError as _,
};
use calamus_replication::seeding::archive::SeedArchive as _;
use calamus_replication::seeding::pace::Pace as _;
use calamus_replication::seeding::{SeedFrom as _, Seeded as _, SeedingError as _};
use calamus_replication::sessions::layout::{
    COUNTER_KEY as _, FIRST_SESSION_KEY as _, Final as _, SessionId as _, SessionRecord as _,
    StoredOutcome as _, TREE as _, fingerprint as _,
};
use calamus_replication::sessions::{MAX_AHEAD as _, SessionLimits as _};
use calamus_replication::space::QuorumSpace as _;
use calamus_replication::types::{
    Aim as _, CommittedLeaderId as _, Entry as _, EntryBody as _, LeaderId as _, Membership as _,
    NodeInfo as _, Outcome as _, Proposal as _, RaftLogId as _, RaftVote as _, Responder as _,
    SnapshotMeta as _, StoredMembership as _, TypeConfig as _, WriteResult as _,
};
use calamus_replication::{
    LeaderInfo as _, Leadership as _, Node as _, NodeConfig as _, NodeError as _,
};
use calamus_server::backup::describe::{
    backup as _, catalog as _, done as _, log_id as _, newest as _, progress as _, stage as _,
};
use calamus_server::backup::error::RunError as _;
use calamus_server::backup::object::{
    BucketStore as _, PIECE_BYTES as _, PIECES_UNDER_WAY as _, Patience as _,
};
use calamus_server::backup::place::PlaceUrl as _;
use calamus_server::backup::runs::{Run as _, Runs as _};
use calamus_server::backup::schedule::record::{Known as _, Record as _, Running as _, all as _};
use calamus_server::backup::schedule::{
    GIVE_UP as _, LEADER_PATIENCE as _, LEASE as _, RENEW as _, RETRY as _, keep as _,
};
use calamus_server::backup::targets::Targets as _;
use calamus_server::backup::work::{RETRY as _, work as _};
use calamus_server::cli::data::{DataArgs as _, DataCommand as _, run as _};
use calamus_server::cli::table::{bytes as _, new as _, position as _, role_word as _};
use calamus_server::cli::{
    Cli as _, ClientArgs as _, DEFAULT_ENDPOINTS as _, Endpoint as _, Exit as _, Failure as _,
    block_on as _, main as _,
};
use calamus_server::config::{
    DEFAULT_LOG as _, JoinAs as _, MAX_NODE_NAME_BYTES as _, NodeConfig as _, node_name as _,
};
use calamus_server::dev::{DEFAULT_FIRST_PORT as _, DevOptions as _, run as _};
use calamus_server::disk::{Door as _, from_environment as _};
use calamus_server::endpoint::Endpoint as _;
use calamus_server::failure::{Exit as _, Failure as _};
use calamus_server::moved::keep_known as _;
use calamus_server::parent::{VARIABLE as _, tie as _};
use calamus_server::peer::{
    FORWARDED_METADATA as _, add as _, channel as _, connect as _, freeze as _, innermost as _,
    mark_forwarded as _, may_pass as _, seed_from as _, status as _,
};
use calamus_server::planted::{kv_is_shut as _, raft_id_is_kept as _, split_percent as _};
use calamus_server::seeding::{SeedWish as _, Wishes as _};
use calamus_server::serve::{PID_FILE as _, run as _};
use calamus_server::services::{Health as _, routes as _};
use calamus_server::settings::{
    BackupSettings as _, ScheduleSettings as _, Settings as _, TargetSettings as _,
};
use calamus_server::small_file::{read as _, remove as _, write as _};
use calamus_server::startup::first_start::{FILE as _, FirstStart as _, How as _};
use calamus_server::startup::home::{FILE as _, Home as _, check as _, remember as _};
use calamus_server::startup::join::{Joined as _, ask as _, become_member as _, check_name as _};
use calamus_server::startup::listen::{Listening as _, bind as _};
use calamus_server::startup::place::{Place as _, clear_unfinished as _, look as _};
use calamus_server::startup::{Opened as _, open as _};
use calamus_server::status::{
    of_node_error as _, of_run_error as _, of_txn_error as _, with_detail as _,
};
use calamus_server::watch::{WatchStream as _, Watches as _};
