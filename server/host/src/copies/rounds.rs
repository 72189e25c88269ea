//! The node's rounds: it follows the catalog, and runs the tasks that all copies share. While the
//! catalog is empty, it only looks at one key each second.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use calamus_proto::is_database_id;
use tokio::task::{AbortHandle, JoinSet};

use tracing::warn;

use super::jobs::blocking;
use super::state::Job;
use super::{BRIEFLY, Copies, TICK};
use crate::catalog::{Catalog, Entry, EntryRules, on_disk};
use crate::process::huge_pages;

impl Copies {
    /// The background task.
    pub(crate) async fn run(self: Arc<Self>) -> ! {
        // A restore may have emptied the catalog, and its folders must still be reported.
        let folders = self.folder_names().await;
        for name in &folders {
            if is_database_id(name) {
                self.start_due_job(&self.copy_with_id(name));
            }
        }
        while folders.is_empty() && self.store.applied().is_empty() {
            self.next_catalog(2 * TICK).await;
        }
        huge_pages::avoid();
        tokio::join!(
            self.follow_catalog(),
            self.keep_visiting(),
            self.keep_scrubbing(),
            self.keep_leaders_even(),
            self.keep_sharing(),
            self.announce_address(),
            self.review_folders(),
        )
        .0
    }

    /// Waits for a change of the catalog, but at most until the next multiple of `period`.
    async fn next_catalog(&self, period: Duration) {
        let mut catalogs = self.store.subscribe();
        tokio::select! {
            _ = catalogs.changed() => {}
            // The engine reports damage, and has it repaired. The last catalog holds until then.
            () = self.default.node.next_tick(period) => drop(self.store.load().await),
        }
    }

    async fn follow_catalog(self: &Arc<Self>) -> ! {
        let mut tasks = JoinSet::new();
        let mut exchanges: BTreeMap<u64, AbortHandle> = BTreeMap::new();
        let mut seen = Arc::new(Catalog::default());
        loop {
            let catalog = self.store.applied();
            if !Arc::ptr_eq(&catalog, &seen) {
                self.take_up(&catalog, &seen);
                seen = catalog.clone();
            }

            while tasks.try_join_next().is_some() {}
            exchanges.retain(|_, task| !task.is_finished());
            let members = self.default.node.members();
            self.neighbours.keep_only(&members);
            for member in members {
                if member.name != self.this.name && !catalog.is_empty() {
                    let begin = || tasks.spawn(self.clone().keep_exchanging(member.raft_id));
                    exchanges.entry(member.raft_id).or_insert_with(begin);
                }
            }
            if Arc::ptr_eq(&self.store.applied(), &seen) {
                self.next_catalog(TICK).await;
            }
        }
    }

    /// Looks at the entries that have changed since `seen`.
    fn take_up(self: &Arc<Self>, catalog: &Catalog, seen: &Catalog) {
        self.has_entries
            .store(!catalog.is_empty(), Ordering::Relaxed);
        self.news.send_replace(());
        for entry in catalog.changed_since(seen) {
            self.dismiss_clients(entry, seen.get(&entry.id).map(Arc::as_ref));
            let is_known = self.by_id.lock().contains_key(&entry.id);
            if !is_known && !self.has_use_for(entry) {
                continue;
            }
            let copy = self.copy_of(entry);
            // The new entry may name other holders to follow.
            copy.state().end_pause_of(Job::Follow);
            // An operator waits for the release, which takes a leader.
            if entry.reserved.is_some() && self.is_holder(entry) {
                self.keep_open(&copy, BRIEFLY);
            }
            self.start_due_job(&copy);
            self.awake.add(&copy);
        }
        for copy in self.all() {
            if catalog.get(&copy.id).is_none() {
                self.start_due_job(&copy);
            }
        }
        // A copy that anything still holds must stay, or its id could get a second task.
        self.by_id.lock().retain(|id, copy| {
            if Arc::strong_count(copy) > 1
                || catalog.get(id).is_some_and(|entry| self.has_use_for(entry))
            {
                return true;
            }
            !copy.state().is_of_no_files()
        });
    }

    /// Records this node's address in each entry that has another. The group's leader takes it
    /// from there.
    async fn announce_address(&self) {
        let is_outdated = |entry: &Entry| {
            let own = entry.wanted().find(|holder| holder.node == self.this.name);
            self.runs(entry) && own.is_some_and(|own| own.address != self.this.advertise)
        };
        let announce = |entry: &mut Entry| {
            if is_outdated(entry)
                && let Some(own) = entry.holder_mut(&self.this.name)
            {
                own.address.clone_from(&self.this.advertise);
                entry.is_settled = false;
            }
        };
        let mut catalogs = self.store.subscribe();
        loop {
            let catalog = self.store.applied();
            let Some(entry) = catalog.entries().find(|entry| is_outdated(entry)) else {
                let _ = catalogs.changed().await;
                continue;
            };
            if self.store.amend(&entry.id, announce).await.is_err() {
                tokio::time::sleep(TICK).await;
            }
        }
    }

    /// A recovered folder is a stranger until it is adopted.
    async fn review_folders(&self) {
        if self.is_standby() {
            return;
        }
        self.adopt_recovered().await;
        self.report_strangers().await;
    }

    async fn folder_names(&self) -> Vec<String> {
        let disk = self.disk.clone();
        let parent = self.default.config.dir.join(on_disk::PARENT);
        let names = blocking(move || disk.list_dir(&parent)).await;
        names.unwrap_or_default()
    }

    /// A catalog that was restored may lack a database, so its files are only reported.
    async fn report_strangers(&self) {
        let names = self.folder_names().await;
        while self.catch_up().await.is_none() {
            tokio::time::sleep(TICK).await;
        }
        let catalog = self.store.applied();
        for folder in names {
            let copy = self.by_id.lock().get(&folder).cloned();
            if let (Some(copy), Some(entry)) = (copy, catalog.get(&folder))
                && copy.state().role(entry, &self.this.name).is_non_member()
            {
                continue;
            }
            if catalog
                .get(folder.trim_end_matches(".dropped"))
                .is_none_or(|entry| entry.holder(&self.this.name).is_none())
            {
                warn!(
                    folder,
                    "a folder in `databases` is not in use; remove it if its data is not needed"
                );
            }
        }
    }
}
