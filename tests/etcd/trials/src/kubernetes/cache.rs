//! A copy of all objects at one revision, and the checks of the pages and events that it is built
//! from.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::api::{Event, EventType, KeyValue, RangeResponse};
use crate::show::{brief, difference};

pub type Objects = BTreeMap<Bytes, KeyValue>;

/// What the first list or watcher saw at each revision. All others must see the same.
#[derive(Default)]
pub struct Digests(Mutex<HashMap<i64, u64>>);

#[derive(Default)]
pub struct Cache {
    pub objects: Objects,
    pub revision: i64,
    /// Independent of the order of changes.
    digest: u64,
}

fn digest(object: &KeyValue) -> u64 {
    let mut hasher = DefaultHasher::new();
    // A value begins with a random number, which stands for the rest.
    let value = (object.value.len(), object.value.first_chunk::<8>());
    (
        &object.key,
        object.create_revision,
        object.mod_revision,
        object.version,
        object.lease,
        value,
    )
        .hash(&mut hasher);
    hasher.finish()
}

impl Cache {
    fn set(&mut self, key: &Bytes, object: Option<&KeyValue>) -> Option<KeyValue> {
        let old = match object {
            Some(object) => self.objects.insert(key.clone(), object.clone()),
            None => self.objects.remove(key),
        };
        self.digest ^= old
            .iter()
            .chain(object)
            .fold(0, |all, one| all ^ digest(one));
        old
    }

    /// Adds a page of a list at `self.revision`. `total` is the count of the first page.
    pub fn add_page(&mut self, page: &RangeResponse, total: i64, limit: i64) -> anyhow::Result<()> {
        let left = total - self.objects.len() as i64;
        ensure!(
            page.count == left,
            "a page counts {} objects, but {left} are left",
            page.count
        );
        ensure!(
            page.kvs.len() as i64 == left.min(limit),
            "a page holds {} of {left} objects",
            page.kvs.len()
        );
        ensure!(
            page.more == (left > limit),
            "a page of {limit} of {left} objects says more = {}",
            page.more
        );
        for object in &page.kvs {
            let in_order = self
                .objects
                .last_key_value()
                .is_none_or(|(last, _)| *last < object.key);
            ensure!(
                in_order && object.mod_revision <= self.revision,
                "out of place in a list: {}",
                brief(object)
            );
            self.set(&object.key, Some(object));
        }
        Ok(())
    }

    /// Declares the cache complete at `revision`.
    pub fn reach(&mut self, digests: &Digests, revision: i64) -> anyhow::Result<()> {
        ensure!(
            revision >= self.revision,
            "the revision went back from {} to {revision}",
            self.revision
        );
        self.revision = revision;
        let first = *digests.0.lock().entry(revision).or_insert(self.digest);
        ensure!(
            first == self.digest,
            "two readers saw different objects at revision {revision}"
        );
        Ok(())
    }

    /// Applies the events of one response. Returns false if one lacks its previous object, so that
    /// a new list is needed. Only a compaction may cause that, and none beyond `compactable` was
    /// asked for.
    pub fn apply(
        &mut self,
        digests: &Digests,
        events: &[Event],
        compactable: i64,
    ) -> anyhow::Result<bool> {
        let revision_of = |event: &Event| event.kv.as_ref().map_or(0, |object| object.mod_revision);
        for events in events.chunk_by(|one, other| revision_of(one) == revision_of(other)) {
            let revision = revision_of(&events[0]);
            ensure!(
                revision > self.revision,
                "an event of revision {revision} came after {}",
                self.revision
            );
            for event in events {
                let object = event.kv.as_ref().context("an event has no key")?;
                let stays = event.r#type() == EventType::Put;
                let old = self.set(&object.key, stays.then_some(object));
                let follows = old
                    .as_ref()
                    .map_or((1, revision), |old| (old.version + 1, old.create_revision));
                let fits = if stays {
                    (object.version, object.create_revision) == follows
                } else {
                    old.is_some()
                };
                ensure!(fits, "{} cannot follow {}", brief(event), brief(&old));
                if event.prev_kv.is_none() && old.is_some() && revision <= compactable {
                    return Ok(false);
                }
                ensure!(
                    event.prev_kv == old,
                    "a wrong previous object\n{}",
                    difference(&old, &event.prev_kv)
                );
            }
            self.reach(digests, revision)?;
        }
        Ok(true)
    }

    pub fn check_holds(&self, objects: &Objects) -> anyhow::Result<()> {
        match objects
            .keys()
            .chain(self.objects.keys())
            .find(|key| objects.get(*key) != self.objects.get(*key))
        {
            Some(key) => bail!(
                "{key:?}\n{}",
                difference(&objects.get(key), &self.objects.get(key))
            ),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Answer, RangeRequest, Request, Span, put};
    use crate::model::Store;

    /// Revisions 2 to 5 put `a`, `b`, `a` and `c`.
    fn store() -> Store {
        let mut store = Store::default();
        ["k/a", "k/b", "k/a", "k/c"]
            .into_iter()
            .for_each(|key| drop(store.apply(&Request::Put(put(key, "v")))));
        store
    }

    fn watched(digests: &Digests, places: &[usize]) -> anyhow::Result<Cache> {
        let (all, mut cache): (Vec<_>, _) =
            (store().events(0, 5).cloned().collect(), Cache::default());
        places
            .iter()
            .try_for_each(|place| cache.apply(digests, &all[*place..=*place], 0).map(drop))?;
        Ok(cache)
    }

    #[test]
    fn wrong_events_are_found() {
        let digests = Digests::default();
        let whole = watched(&digests, &[0, 1, 2, 3]).unwrap();
        assert!(
            watched(&digests, &[0, 2, 3]).is_err(),
            "another reader saw the missed creation"
        );
        assert!(
            watched(&Digests::default(), &[1, 2]).is_err(),
            "an update without its creation"
        );
        assert!(watched(&Digests::default(), &[0, 1, 1]).is_err(), "doubled");
        assert!(
            watched(&Digests::default(), &[1, 0]).is_err(),
            "out of order"
        );
        let mut behind = watched(&digests, &[0, 1, 2]).unwrap();
        assert!(
            behind.check_holds(&whole.objects).is_err()
                && whole.check_holds(&behind.objects).is_err()
        );
        assert!(behind.reach(&digests, 5).is_err(), "early progress");
    }

    #[test]
    fn only_compaction_excuses_a_missing_previous_object() {
        let update = [Event {
            prev_kv: None,
            ..store().events(4, 4).next().unwrap().clone()
        }];
        let digests = Digests::default();
        let with = |compactable| {
            watched(&digests, &[0, 1])
                .unwrap()
                .apply(&digests, &update, compactable)
                .ok()
        };
        assert_eq!((with(3), with(4)), (None, Some(false)));
    }

    #[test]
    fn wrong_pages_are_found() {
        let request = Request::Range(RangeRequest {
            limit: 2,
            ..Span::prefix(b"k/").range()
        });
        let Answer::Range(page) = store().apply(&request).answer else {
            panic!("not a range")
        };
        let passes = |change: fn(&mut RangeResponse)| {
            let mut page = page.clone();
            change(&mut page);
            Cache {
                revision: 5,
                ..Cache::default()
            }
            .add_page(&page, 3, 2)
            .is_ok()
        };
        assert!(passes(|_| {}));
        assert!(!passes(|page| page.count = 2));
        assert!(!passes(|page| page.more = false));
        assert!(!passes(|page| page.kvs.reverse()));
        assert!(!passes(|page| page.kvs.truncate(1)));
        assert!(!passes(|page| page.kvs[0].mod_revision = 6));
    }
}
