//! Tests that run the `calamus` binary. They are modules of one test program, because linking each
//! program is slow.

mod backup;
mod backups_alone;
mod bad_input;
mod bucket;
mod cluster;
mod common;
mod dev;
mod drill;
mod dump;
mod etcd;
mod etcd_serve;
mod failover;
mod lock;
mod lock_children;
mod machine;
mod manual;
mod membership;
mod memory;
mod notices;
mod numbers;
mod offline;
mod operate;
mod private_files;
mod replicas;
mod s3;
mod schedule;
mod security;
mod seed_from;
mod seed_stream;
mod single_node;
mod starts;
mod time;
mod values;
mod watch;
