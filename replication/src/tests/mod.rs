//! Integration tests of this crate, on real files. Their threads, clocks and sockets are simulated,
//! except in the large seedings, which mostly compute.

mod append_stream;
mod cluster;
mod damage;
mod disk;
mod elections;
mod forwarding;
mod full_disk;
mod groups;
mod heartbeats;
mod layers;
mod lost_writes;
mod membership;
mod pulses;
mod questions;
mod refusals;
mod replica;
mod replication;
mod restarts;
mod restoring;
mod rounds;
mod scripted;
mod search;
mod seeding;
mod sessions;
mod sources;
mod stuck_leader;
mod suite;
pub(crate) mod support;
mod votes;
