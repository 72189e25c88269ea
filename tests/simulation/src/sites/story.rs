//! What happens to the sites. The seed draws the story, and each of its times and outages.

use calamus_client::{Client, Options};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::operator::{promote, switch};
use super::outages::{Partition, power_off, power_on};
use super::settle::wait_for_one_history;
use super::{Layout, Nodes, addresses, changes};
use crate::cluster::{Member, cluster, fences, wait_until};
use crate::load::replicas;
use crate::plan::{one_of, time_between};
use crate::trace;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Story {
    OnlyFaults,
    Switch,
    SwitchAndBack,
    Promotion,
    /// The second site is in reach of the first until that is lost too.
    SuccessivePromotions,
    /// The second site hears nothing of the first one's promotion.
    RivalPromotions,
    /// The old site returns after a promotion, and the operator switches back to it.
    PromotionAndBack,
    /// `default` may keep its quorum, while a named database does not.
    LossDuringSwitch,
}

impl Story {
    const IN_TURN: [Story; 9] = [
        Story::OnlyFaults,
        Story::Promotion,
        Story::RivalPromotions,
        Story::Switch,
        Story::Promotion,
        Story::SuccessivePromotions,
        Story::SwitchAndBack,
        Story::Promotion,
        Story::RivalPromotions,
    ];

    pub fn draw(seed: u64) -> Story {
        // The loss of a site on top of a node's files would be more than any copy can make up for.
        if cluster().plan.damages_files() {
            return Story::OnlyFaults;
        }
        if cluster().plan.has_databases && rand::random_bool(0.4) {
            return one_of(&[Story::PromotionAndBack, Story::LossDuringSwitch]);
        }
        Story::IN_TURN[seed as usize % Story::IN_TURN.len()]
    }

    pub fn promotions(self) -> usize {
        match self {
            Story::OnlyFaults | Story::Switch | Story::SwitchAndBack => 0,
            Story::Promotion | Story::PromotionAndBack | Story::LossDuringSwitch => 1,
            Story::SuccessivePromotions | Story::RivalPromotions => 2,
        }
    }

    pub(super) async fn tell(self, layout: Layout) {
        sleep(time_between(300.0, 3000.0)).await;
        if self == Story::LossDuringSwitch {
            let _ = timeout(time_between(500.0, 6000.0), switch(layout.first)).await;
        }
        if self.promotions() > 0 {
            self.lose_sites(layout).await;
            return self.switch_after_loss(layout).await;
        }
        let switches = async {
            if self != Story::OnlyFaults {
                switch(layout.first).await;
            }
            if self == Story::SwitchAndBack {
                switch(layout.old).await;
            }
        };
        let outage = async {
            if rand::random_bool(0.3) {
                let site = one_of(&[layout.old, layout.first]);
                sleep(time_between(100.0, 3000.0)).await;
                power_off(site);
                power_on(site).await;
            }
        };
        tokio::join!(switches, outage);
    }

    async fn switch_after_loss(self, layout: Layout) {
        let site = match self {
            Story::PromotionAndBack => layout.old,
            Story::LossDuringSwitch => layout.first,
            _ => return,
        };
        // Until they are fenced, the old members would report that no switch is needed.
        wait_for_one_history().await;
        switch(site).await;
    }

    /// A site that is cut off loses its power, or keeps taking writes.
    async fn lose_sites(self, layout: Layout) {
        let Layout {
            old, first, second, ..
        } = layout;
        // A switch may have taken some of them out of the membership.
        if self != Story::LossDuringSwitch {
            fences::expect(old);
        }
        let mut partitions = Vec::new();
        if self == Story::RivalPromotions {
            partitions.push(Partition::between(first, second));
        }
        for site in one_of(&[[first, second], [second, first]]) {
            partitions.push(Partition::between(old, site));
            sleep(time_between(1.0, 1500.0)).await;
        }
        if rand::random_bool(0.3) {
            let _ = timeout(time_between(2000.0, 4000.0), write_much(old)).await;
        }
        if rand::random_bool(0.6) {
            power_off(old);
        }

        let mut writers = JoinSet::new();
        writers.spawn(write_once_promoted(first));
        if second.is_empty() {
            promote(first).await;
            if self != Story::LossDuringSwitch {
                Box::pin(changes::make(layout)).await;
            }
        } else {
            writers.spawn(write_once_promoted(second));
            promote_until_lost(first).await;
            partitions.push(Partition::between(first, second));
            if rand::random_bool(0.7) {
                power_off(first);
            } else {
                partitions.push(Partition::from_clients(first));
            }
            promote(second).await;
        }

        let reconnect = async {
            sleep(time_between(10.0, 2000.0)).await;
            drop(partitions);
        };
        tokio::join!(reconnect, power_on(old), power_on(first));
    }
}

/// Writes more than a small journal retains. The larger values exceed one read of the relay.
async fn write_much(site: Nodes) {
    let Ok(client) = Client::connect(addresses(site), Options::default()).await else {
        return;
    };
    trace::count("bulk loads on a site that is cut off", 1);
    let value_bytes = one_of(&[50_000, 100_000, 300_000]);
    for _ in 0..600_000 / value_bytes {
        let mut value = vec![0_u8; value_bytes];
        rand::fill(value.as_mut_slice());
        let _ = client.tree("churn").put("bulk", value).await;
        sleep(time_between(20.0, 100.0)).await;
    }
}

async fn wait_until_promoted(site: Nodes) {
    let is_member = |node: &Member| node.role().is_some_and(|role| !role.is_replica);
    let limit = 2 * super::STEP_LIMIT;
    wait_until("a node is promoted", limit, || site.iter().any(is_member)).await;
}

/// Each site has a client of its own, because the others stay with a site that still answers.
async fn write_once_promoted(site: Nodes) {
    wait_until_promoted(site).await;
    replicas::write_to(addresses(site)).await;
}

/// Returns at the moment of the site's loss, which may interrupt its promotion.
async fn promote_until_lost(site: Nodes) {
    let after_the_command = async {
        promote(site).await;
        sleep(time_between(100.0, 2000.0)).await;
    };
    let after_the_fork = async {
        wait_until_promoted(site).await;
        sleep(time_between(10.0, 2000.0)).await;
    };
    tokio::select! {
        () = after_the_command => {}
        () = after_the_fork, if rand::random_bool(0.2) => {}
    }
}

/// Repeats the promotion that has won, since it may have been interrupted.
pub(super) async fn complete_the_winner(layout: Layout) {
    let leader = wait_for_one_history().await;
    for site in [layout.first, layout.second] {
        if site.iter().any(|node| node.name == leader.name) {
            promote(site).await;
        }
    }
}
