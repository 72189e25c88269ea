//! The checks that change nothing on their node, and so share one.

use crate::common::{BackupBed, free_address};
use crate::failover::connections;
use crate::operate::etcd_probes::{self, Member};
use crate::operate::metrics;
use crate::{etcd, single_node, watch};

#[tokio::test]
async fn to_a_node_without_the_api_of_etcd() {
    let bed = BackupBed::new("");
    let probes = free_address();
    let node = bed.bootstrap("n1", &["--metrics-listen", &probes]);
    etcd::it_is_off_unless_asked_for(&node).await;
    etcd_probes::a_node_without_the_api_of_etcd_has_none_of_its_pages(&node, &probes);
    metrics::the_own_address_serves_neither_the_console_nor_calls(&node, &probes);
    metrics::top_redraws_a_terminal_until_q_and_gives_it_back(&bed, &node);
    single_node::health_follows_readiness_and_reflection_lists_the_services(&node).await;
    watch::foreign_timelines_and_invalid_requests_are_rejected_with_a_reason(&node).await;
}

#[tokio::test]
async fn to_a_node_with_the_api_of_etcd() {
    let bed = BackupBed::new("");
    let member = Member::start(&[], |flags| bed.bootstrap("n1", flags));
    connections::each_call_may_have_any_authority(&member.node).await;
    etcd::a_watcher_with_too_long_a_range_is_refused(&member.node).await;
    etcd_probes::every_port_has_all_pages_with_their_parameters(&member);
}
