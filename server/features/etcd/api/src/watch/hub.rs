//! Reads each new change once, and hands it to the watchers that have caught up.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use calamus_engine::ReadTxn;
use calamus_replication::layer::LayerError;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tonic::Status;

use crate::front::Etcd;
use crate::span::Span;
use crate::store::{Change, Position, State, View};

/// What the hub reads at once. A revision of four times that is not held in memory: its watchers
/// read it themselves.
const READ_BYTES: usize = 1 << 20;
/// A stream whose mailbox holds this much gets no more.
const MAILBOX_BYTES: usize = 4 << 20;
/// A mailbox with older mail gives up its changes. So all mailboxes together share only the newest
/// changes.
pub(super) const MAIL_LIFE: Duration = Duration::from_secs(1);
/// An empty mailbox keeps space for so many letters.
const KEPT_LETTERS: usize = 16;

/// Identifies a watcher within the node. Its `watch_id` may be used again.
pub(super) type Token = u64;

pub(super) enum Mail {
    /// The matching changes of one or more whole revisions.
    Changes(Vec<Arc<Change>>),
    /// The watcher has left the hub, and needs this revision next.
    Behind(i64),
}

struct Letter {
    token: Token,
    mail: Mail,
    bytes: usize,
    sent: Instant,
}

#[derive(Default)]
pub(super) struct Mailbox {
    /// With their size in bytes.
    letters: Mutex<(VecDeque<Letter>, usize)>,
    pub arrived: Notify,
    /// The events that the stream has taken from here or from the log, and has yet to send.
    pub unsent: AtomicUsize,
}

impl Mailbox {
    pub fn count(&self) -> usize {
        self.letters.lock().0.len()
    }

    fn pending_events(&self) -> usize {
        let mut events = self.unsent.load(Ordering::Relaxed);
        for letter in &self.letters.lock().0 {
            if let Mail::Changes(changes) = &letter.mail {
                events += changes.len();
            }
        }
        events
    }

    /// Takes the oldest mail. The rest stays here, where it can be given up if the client stalls.
    pub fn pop(&self) -> Option<(Token, Mail)> {
        let (letters, held) = &mut *self.letters.lock();
        let letter = letters.pop_front()?;
        *held -= letter.bytes;
        if letters.is_empty() {
            letters.shrink_to(KEPT_LETTERS);
        }
        Some((letter.token, letter.mail))
    }

    /// Returns `false`, and keeps nothing, if there is no space for `bytes`.
    fn put(&self, letter: Letter) -> bool {
        let (letters, held) = &mut *self.letters.lock();
        let has_space = letter.bytes == 0 || *held < MAILBOX_BYTES;
        if has_space {
            *held += letter.bytes;
            letters.push_back(letter);
            self.arrived.notify_one();
        }
        has_space
    }

    fn has_stale_changes(&self, now: Instant) -> bool {
        let (letters, held) = &*self.letters.lock();
        *held > 0
            && letters
                .front()
                .is_some_and(|oldest| now >= oldest.sent + MAIL_LIFE)
    }
}

struct Joined {
    span: Span,
    /// It needs no earlier revision.
    from: i64,
    mailbox: Arc<Mailbox>,
}

#[derive(Default)]
struct Watchers {
    /// The next change to read. It has a meaning only while there are watchers.
    next: Position,
    all: HashMap<Token, Joined>,
    by_key: HashMap<Bytes, BTreeSet<Token>>,
    by_range: BTreeMap<Token, Span>,
}

#[derive(Default)]
pub(crate) struct Hub {
    watchers: Mutex<Watchers>,
    /// The mailbox of each open stream, by its address.
    mailboxes: Mutex<HashMap<usize, Arc<Mailbox>>>,
    /// Signals that `next` has changed.
    moved: watch::Sender<()>,
    first_joined: Notify,
    tokens: AtomicU64,
    count: AtomicUsize,
}

/// The result of reading the log.
enum Read {
    /// Whole revisions, or a part of a large one, and the position after them.
    Changes {
        changes: Vec<Change>,
        next: Position,
        is_part: bool,
    },
    /// The log no longer has the position, or cannot be read.
    Gap,
}

impl Hub {
    pub(super) fn new_stream(&self, mailbox: &Arc<Mailbox>) {
        let address = Arc::as_ptr(mailbox).addr();
        self.mailboxes.lock().insert(address, mailbox.clone());
    }

    pub(super) fn end_stream(&self, mailbox: &Arc<Mailbox>) {
        self.mailboxes.lock().remove(&Arc::as_ptr(mailbox).addr());
    }

    /// Visits every stream, so that the streams need not share a counter.
    pub fn pending_events(&self) -> usize {
        let mailboxes: Vec<_> = self.mailboxes.lock().values().cloned().collect();
        mailboxes
            .iter()
            .map(|mailbox| mailbox.pending_events())
            .sum()
    }

    pub(super) fn new_watcher(&self) -> Token {
        self.count.fetch_add(1, Ordering::Relaxed);
        self.tokens.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn end_watcher(&self, token: Token) {
        self.count.fetch_sub(1, Ordering::Relaxed);
        self.watchers.lock().remove(token);
    }

    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// The watchers that have not joined.
    pub fn behind(&self) -> usize {
        self.count().saturating_sub(self.watchers.lock().all.len())
    }

    /// Takes over a watcher that needs the revision `from` next, unless the hub has begun that.
    /// `seen` is the revision of a snapshot, and is below `from`.
    pub(super) fn join(
        &self,
        token: Token,
        span: &Span,
        (seen, from): (i64, i64),
        mailbox: &Arc<Mailbox>,
    ) -> bool {
        let mut watchers = self.watchers.lock();
        if watchers.all.is_empty() {
            watchers.next = Position::start_of(seen + 1);
            self.first_joined.notify_one();
        }
        if watchers.next > Position::start_of(from) {
            return false;
        }
        if span.is_one_key() {
            watchers
                .by_key
                .entry(span.start.clone())
                .or_default()
                .insert(token);
        } else {
            watchers.by_range.insert(token, span.clone());
        }
        watchers.all.insert(
            token,
            Joined {
                span: span.clone(),
                from,
                mailbox: mailbox.clone(),
            },
        );
        true
    }

    /// Counts the mail of a mailbox. With that mail, its joined watchers have all changes up to the
    /// returned revision.
    pub(super) fn settle(&self, mailbox: &Mailbox) -> (usize, i64) {
        let watchers = self.watchers.lock();
        (mailbox.count(), watchers.next.revision - 1)
    }

    /// Gives up the changes in a mailbox whose client does not keep up.
    pub(super) fn set_aside_stale(&self, mailbox: &Mailbox) {
        if mailbox.has_stale_changes(Instant::now()) {
            self.watchers.lock().set_aside(mailbox);
        }
    }

    pub(super) fn moved(&self) -> watch::Receiver<()> {
        self.moved.subscribe()
    }

    pub async fn run(&self, etcd: &Etcd) -> ! {
        let mut applied = etcd.node().applied();
        loop {
            applied.mark_unchanged();
            let Some(next) = self.next_to_read() else {
                self.first_joined.notified().await;
                continue;
            };
            match read_new(etcd, next).await {
                Ok(Some(read)) => {
                    self.hand_out(next, read);
                    tokio::task::yield_now().await;
                }
                Ok(None) => tokio::select! {
                    () = self.first_joined.notified() => {}
                    Ok(()) = applied.changed() => {}
                },
                // Each watcher meets the error itself, and reports it.
                Err(_) => {
                    self.hand_out(next, Read::Gap);
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// `None` while there are no watchers.
    fn next_to_read(&self) -> Option<Position> {
        let watchers = self.watchers.lock();
        if watchers.all.is_empty() {
            return None;
        }
        Some(watchers.next)
    }

    fn hand_out(&self, from: Position, read: Read) {
        let watchers = &mut *self.watchers.lock();
        // All may have left meanwhile, and another may have joined.
        if watchers.next != from {
            return;
        }
        let Read::Changes {
            changes,
            next,
            is_part,
        } = read
        else {
            let all: Vec<Token> = watchers.all.keys().copied().collect();
            for token in all {
                watchers.dismiss(token, from.revision);
            }
            return;
        };

        let matches = watchers.matches(changes);
        let sent = Instant::now();
        for (token, changes) in matches {
            if let Some(joined) = watchers.all.get(&token)
                && joined.mailbox.has_stale_changes(sent)
            {
                let mailbox = joined.mailbox.clone();
                watchers.set_aside(&mailbox);
            }
            let Some(joined) = watchers.all.get(&token) else {
                continue;
            };
            if is_part {
                watchers.dismiss(token, from.revision);
                continue;
            }
            let bytes = changes.iter().map(|change| change.bytes() + 64).sum();
            let letter = Letter {
                token,
                mail: Mail::Changes(changes),
                bytes,
                sent,
            };
            let is_delivered = joined.mailbox.put(letter);
            if !is_delivered {
                watchers.dismiss(token, from.revision);
            }
        }
        watchers.next = next;
        self.moved.send_replace(());
    }
}

impl Watchers {
    /// The changes that each watcher needs.
    fn matches(&self, changes: Vec<Change>) -> HashMap<Token, Vec<Arc<Change>>> {
        let mut matches: HashMap<Token, Vec<Arc<Change>>> = HashMap::new();
        for change in changes.into_iter().map(Arc::new) {
            let of_key = self.by_key.get(&change.key).into_iter().flatten();
            let of_ranges = self
                .by_range
                .iter()
                .filter(|(_, span)| span.contains(&change.key))
                .map(|(token, _)| token);
            for token in of_key.chain(of_ranges) {
                if self.all[token].from <= change.at.revision {
                    matches.entry(*token).or_default().push(change.clone());
                }
            }
        }
        matches
    }

    fn remove(&mut self, token: Token) -> Option<Joined> {
        let joined = self.all.remove(&token)?;
        if !joined.span.is_one_key() {
            self.by_range.remove(&token);
        } else if let Some(tokens) = self.by_key.get_mut(&joined.span.start) {
            if tokens.len() > 1 {
                tokens.remove(&token);
            } else {
                self.by_key.remove(&joined.span.start);
            }
        }
        Some(joined)
    }

    fn dismiss(&mut self, token: Token, revision: i64) {
        if let Some(joined) = self.remove(token) {
            let mail = Mail::Behind(revision.max(joined.from));
            joined.mailbox.put(Letter {
                token,
                mail,
                bytes: 0,
                sent: Instant::now(),
            });
        }
    }

    /// Sets each watcher behind that has mail. Its first letter then says where it continues, and
    /// the others are dropped.
    fn set_aside(&mut self, mailbox: &Mailbox) {
        let (letters, held) = &mut *mailbox.letters.lock();
        let mut behind = HashSet::new();
        letters.retain_mut(|letter| {
            let is_first = behind.insert(letter.token);
            if !is_first {
                return false;
            }
            if let Mail::Changes(changes) = &letter.mail {
                letter.mail = Mail::Behind(changes[0].at.revision);
                letter.bytes = 0;
                self.remove(letter.token);
            }
            true
        });
        letters.shrink_to_fit();
        *held = 0;
    }
}

async fn read_new(etcd: &Etcd, from: Position) -> Result<Option<Read>, Status> {
    let snapshot = etcd.load_applied().await?;
    if snapshot.state.revision < from.revision || snapshot.is_being_replaced() {
        return Ok(None);
    }
    etcd.read(snapshot, move |view, state| read(view, state, from))
        .await
        .map(Some)
}

fn read(view: &View<'_, ReadTxn>, state: &State, from: Position) -> Result<Read, LayerError> {
    // A watcher that has kept up is not compacted, as long as the sweep has left its changes.
    if !view.has_changes_from(state, from)? {
        return Ok(Read::Gap);
    }
    let mut changes = Vec::<Change>::new();
    let mut bytes = 0;
    let mut next = Position::start_of(state.revision + 1);
    view.changes(
        from,
        |_| true,
        |change| {
            let is_full = if change.at.sub == 0 {
                bytes >= READ_BYTES || from.sub > 0
            } else {
                bytes >= 4 * READ_BYTES
            };
            if is_full || change.at.revision > state.revision {
                next = next.min(change.at);
                return Ok(ControlFlow::Break(()));
            }
            bytes += change.bytes() + 64;
            changes.push(change);
            Ok(ControlFlow::Continue(()))
        },
    )?;
    if next.sub > 0 && next.revision > from.revision {
        next.sub = 0;
        changes.retain(|change| change.at < next);
    }
    Ok(Read::Changes {
        changes,
        next,
        is_part: from.sub > 0 || next.sub > 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watcher_that_ends_leaves_the_others_of_its_key_and_no_trace() {
        let hub = Hub::default();
        let mailbox = Arc::<Mailbox>::default();
        let key = Span::key(&"k".into());
        let range = Span::new(&"k".into(), &"l".into());
        let mut tokens: Vec<Token> = [&key, &range, &key, &range]
            .map(|span| join(&hub, span, &mailbox))
            .into();
        for revision in 2..6 {
            let at = Position::start_of(revision);
            let changes = vec![Change {
                at,
                key: "k".into(),
                new: None,
                previous: None,
            }];
            hub.hand_out(
                at,
                Read::Changes {
                    changes,
                    next: Position::start_of(revision + 1),
                    is_part: false,
                },
            );
            let mut served: Vec<Token> = std::iter::from_fn(|| mailbox.pop())
                .map(|(token, _)| token)
                .collect();
            served.sort_unstable();
            assert_eq!(served, tokens);
            hub.end_watcher(tokens.remove(0));
        }
        let left = hub.watchers.lock();
        assert_eq!(
            [
                hub.count(),
                left.all.len(),
                left.by_key.len(),
                left.by_range.len()
            ],
            [0; 4]
        );
    }

    #[test]
    fn a_watcher_whose_mail_is_set_aside_continues_at_its_first_undelivered_revision() {
        let hub = Hub::default();
        let mailbox = Arc::<Mailbox>::default();
        let busy = join(&hub, &Span::key(&"k".into()), &mailbox);
        let idle = join(&hub, &Span::key(&"other".into()), &mailbox);
        for revision in 2..6 {
            let at = Position::start_of(revision);
            let changes = vec![Change {
                at,
                key: "k".into(),
                new: None,
                previous: None,
            }];
            hub.hand_out(
                at,
                Read::Changes {
                    changes,
                    next: Position::start_of(revision + 1),
                    is_part: false,
                },
            );
        }
        assert!(matches!(mailbox.pop(), Some((_, Mail::Changes(_)))));
        assert!(mailbox.has_stale_changes(Instant::now() + MAIL_LIFE));
        hub.watchers.lock().set_aside(&mailbox);
        assert!(matches!(mailbox.pop(), Some((token, Mail::Behind(3))) if token == busy));
        assert!(mailbox.pop().is_none());
        assert!(hub.watchers.lock().all.keys().eq([&idle]));
    }

    fn join(hub: &Hub, span: &Span, mailbox: &Arc<Mailbox>) -> Token {
        let token = hub.new_watcher();
        assert!(hub.join(token, span, (1, 2), mailbox));
        token
    }
}
