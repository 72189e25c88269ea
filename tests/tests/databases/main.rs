//! Several databases on the nodes of one real cluster.

mod backups;
mod choosing;
mod etcd;
mod faults;
mod lifecycle;
mod moving;
mod replicas;
mod rig;
