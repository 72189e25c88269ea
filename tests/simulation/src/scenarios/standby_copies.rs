//! Faults of a stand-by's copy of the named database `shop`.

use std::slice;
use std::time::Duration;

use calamus_client::{Client, Options};
use calamus_disk::{Disk, Fault, Trouble};
use calamus_kernel::simulated;
use calamus_proto::v1::replicas_client::ReplicasClient;
use calamus_proto::v1::{CreateDatabaseRequest, ListReplicasRequest, NodeStatus};
use calamus_relay::role::ROLE_FILE;
use tokio::time::sleep;

use super::copy_faults::{
    ID, back_up, create, delete, disk_of, flip_after, garble, has_file, plan, recover_copy,
    until_closed, until_logged,
};
use super::sites::{add_standbys, start_members_with};
use super::{channel_to, kill, restart, until};
use crate::cluster::named::{folder_of, holders_of};
use crate::cluster::{Member, cluster};
use crate::databases::entry_of;
use crate::load::replicas::put;
use crate::sites::addresses;
use crate::sites::copies::wait_for_write;
use crate::sites::databases::connect;
use crate::sites::operator::{promote, switch};
use crate::sites::outages::power_off;

struct Site {
    admin: Client,
    holder: &'static Member,
    standby: &'static Member,
}

impl Site {
    /// The stand-by has one write of `shop`.
    async fn start() -> Site {
        Site::start_with(async |site| create(&site.admin, &[site.holder]).await).await
    }

    async fn start_with(create: impl AsyncFnOnce(&Site)) -> Site {
        let (members, free) = start_members_with(plan(), "").await;
        let admin = Client::connect(addresses(members), Options::default()).await;
        let site = Site {
            admin: admin.unwrap(),
            holder: &members[0],
            standby: &free[0],
        };
        create(&site).await;
        add_standbys(&free[..1], members, 1).await;
        site.assert_follows().await;
        site
    }

    async fn assert_follows(&self) {
        let write = until("a put commits", async || {
            let client = connect("shop", vec![self.holder.address()]).await.ok()?;
            put(&client).await.ok()
        })
        .await;
        wait_for_write(self.standby, ID, &write).await;
    }

    /// Whether the stand-by has moved a copy to the folder with this extension.
    fn has_moved_to(&self, extension: &str) -> bool {
        let meta = folder_of(ID).with_extension(extension).join("node.meta");
        disk_of(self.standby).exists(&meta).unwrap()
    }
}

#[simulated]
#[ignore = "long"]
async fn a_stand_by_replaces_a_copy_that_was_damaged_while_it_was_closed() {
    let site = Site::start().await;
    until_closed(site.holder).await;
    // The stand-by stops following within this time.
    sleep(Duration::from_secs(5)).await;
    garble(site.standby, "node.meta");
    site.assert_follows().await;
    until_logged(site.standby, "no longer a sound stand-by copy").await;
    until_logged(site.standby, "replaces its damaged stand-by copy").await;
    assert!(site.has_moved_to("damaged"));
}

#[simulated]
async fn a_stand_by_opens_a_copy_again_whose_disk_has_failed() {
    let site = Site::start().await;
    disk_of(site.standby).plan(Trouble::new(Fault::FailWrite).of(ID));
    site.assert_follows().await;
    let line = until_logged(site.standby, "a copy does not work").await;
    assert!(line.contains("job=Follow"), "{line}");
    assert!(!line.contains("does not follow"), "{line}");
    site.assert_follows().await;
    assert!(!site.has_moved_to("damaged"));
}

#[simulated]
async fn a_stand_by_keeps_a_copy_of_another_history_whole() {
    let site = Site::start().await;
    kill(site.standby);
    recover_copy(site.standby).await;
    restart(site.standby).await;
    site.assert_follows().await;
    let line = until_logged(site.standby, "so it is kept whole").await;
    assert!(line.contains(&format!("{ID}.kept")), "{line}");
    assert!(site.has_moved_to("kept"));
}

#[simulated]
async fn a_stand_by_keeps_the_copy_of_a_deleted_database_if_its_role_is_unreadable() {
    let site = Site::start().await;
    kill(site.standby);
    garble(site.standby, ROLE_FILE);
    delete(&site.admin).await;
    restart(site.standby).await;
    until_logged(site.standby, "its file `role` cannot be read").await;
    assert!(has_file(site.standby, "node.meta"));
}

#[simulated]
#[ignore = "long"]
async fn a_client_finds_a_site_that_is_promoted_before_a_switch_has_moved_its_database() {
    let site = Site::start().await;
    let old = &cluster().machines[..3];
    let new = slice::from_ref(site.standby);
    let has_voter_in_new_site = until("the stand-by votes", async || {
        let members = site.admin.cluster().status(true).await.ok()?.members;
        let votes = |member: &NodeStatus| member.name == site.standby.name && member.voter;
        members.iter().any(votes).then_some(())
    });
    tokio::select! {
        () = switch(new) => panic!("the switch has ended"),
        () = has_voter_in_new_site => {}
    }
    until("it is no longer listed as a stand-by", async || {
        let mut replicas = ReplicasClient::new(channel_to(site.holder));
        let listed = replicas.list(ListReplicasRequest::default()).await.ok()?;
        listed.into_inner().standbys.is_empty().then_some(())
    })
    .await;
    // The database learns of that with its next beat.
    site.assert_follows().await;
    sleep(Duration::from_secs(1)).await;
    let client = connect("shop", addresses(old)).await.unwrap();
    put(&client).await.unwrap();
    let holders = holders_of(&entry_of(ID));
    assert_eq!(holders.len(), 1, "the move has begun");
    assert_eq!(holders[0].name, site.holder.name);

    power_off(old);
    promote(new).await;
    until("the client follows", async || put(&client).await.ok()).await;
}

/// The restore gives `shop` a fork.
async fn restore_default_as_shop(site: &Site) {
    site.admin.tree("t").put("key", "").await.unwrap();
    back_up(site.holder, "default").await;
    let mut request = CreateDatabaseRequest::default();
    request.name = "shop".to_owned();
    request.id = ID.to_owned();
    request.nodes = vec![site.holder.name.clone()];
    let source = request.source.get_or_insert_default();
    source.target = "cold".to_owned();
    source.database = "default".to_owned();
    site.admin.create_database(request).await.unwrap();
}

#[simulated]
#[ignore = "long"]
async fn a_stand_by_gives_up_no_copy_while_the_holder_cannot_read_its_forks() {
    let site = Site::start_with(restore_default_as_shop).await;
    kill(site.standby);
    garble(site.standby, ROLE_FILE);
    until_closed(site.holder).await;
    site.holder.state().rotten_copies.insert(ID.to_owned());
    flip_after(site.holder, &folder_of(ID), "forked_from");
    restart(site.standby).await;
    until_logged(site.standby, "none of its holders has reached a leader").await;
    assert!(has_file(site.standby, "node.meta"));
    assert!(!site.has_moved_to("damaged"));
}
