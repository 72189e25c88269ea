//! Replicas whose task the test takes the place of.

use std::sync::atomic::Ordering;

use boot_time::Instant;
use calamus_proto::relay::v1::{Up, Welcome, Wish as FeedRequest, down};
use tonic::Streaming;

use super::Follower;
use super::driver::Driver;
use super::stream::{self, Answer};
use crate::rig_test::{ScriptedParent, Site, settings};
use crate::role::Memory;

impl Follower {
    /// As if a parent had just proven that.
    pub(crate) fn pose_as_current(&self) {
        self.progress.lock().fresh_at = Some(Instant::now());
        self.memory.send_modify(|memory| memory.was_current = true);
    }
}

pub fn driver(site: &Site, memory: Memory) -> Driver {
    let follower = site.follow(memory, settings());
    follower.abort();
    Driver::new(follower)
}

/// The memory of a replica that has been current.
pub fn with_delay(delay_seconds: u64) -> Memory {
    Memory {
        delay_seconds,
        was_current: true,
        ..Memory::default()
    }
}

/// Gives the replica a new parent that sends nothing by itself. Returns what that receives.
pub async fn adopt_parent(driver: &mut Driver) -> Streaming<Up> {
    let (parent, address) = ScriptedParent::start().await;
    parent.keeps_feeding.store(true, Ordering::Relaxed);
    let welcome = down::Kind::Welcome(Welcome::default());
    parent.feeds.lock().push_back(vec![welcome]);
    let answer = stream::ask(&driver.links, &address, FeedRequest::default()).await;
    let Ok(Answer::Welcome(_, stream)) = answer else {
        panic!("the stream begins with a welcome");
    };
    driver.adopt(*stream).unwrap();
    parent.from_children.lock().remove(0)
}
