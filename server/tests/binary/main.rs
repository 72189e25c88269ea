//! Tests that run the `calamus` binary. They are modules of one test program, because linking each program is slow.

mod backup;
mod bad_input;
mod bucket;
mod cluster;
mod common;
mod dev;
mod drill;
mod dump;
mod etcd;
mod failover;
mod lock;
mod machine;
mod manual;
mod membership;
mod notices;
mod offline;
mod operate;
mod s3;
mod schedule;
mod security;
mod seed_from;
mod seed_stream;
mod single_node;
mod starts;
mod values;
mod watch;
