//! The mail that the hub and the replay have for the watchers of one stream.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use calamus_engine::limits::tuned;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;

use super::batch::{Batch, RESPONSE_BYTES};
use super::event::SharedChange;
use super::subscription::Token;

/// A mailbox that holds this much takes no more changes from the hub.
const MAILBOX_BYTES: usize = 4 << 20;
/// A mailbox with older mail gives up its changes. So all mailboxes together share only the changes
/// that were read last.
pub(super) const MAIL_LIFE: Duration = Duration::from_secs(1);
/// An empty mailbox keeps space for so many letters.
const KEPT_LETTERS: usize = 16;

/// The changes of one span in one or more whole revisions. It is not empty. The watchers of that
/// span share it.
pub(super) type Run = Arc<[Arc<SharedChange>]>;

pub(super) enum Mail {
    /// New changes from the hub.
    Changes(Token, Vec<Run>),
    /// The result of a pass over the log, which began at the revision `from` for this watcher.
    Replayed {
        token: Token,
        from: i64,
        batch: Box<Batch>,
        has_joined: bool,
    },
    /// The watcher is neither in the hub nor in an order, and needs this revision next.
    Behind(Token, i64),
    /// The watcher needs a revision before this oldest one.
    Compacted(Token, i64),
    /// Each watcher of the stream's order has had its mail, unless the log could not be read.
    OrderEnded(Result<(), Status>),
}

impl Mail {
    /// Its watcher, and the revision at which that continues without this mail, if it holds changes.
    fn first_needed(&self) -> Option<(Token, i64)> {
        match self {
            Mail::Changes(token, runs) => Some((*token, runs[0][0].revision())),
            Mail::Replayed { token, from, .. } => Some((*token, *from)),
            Mail::Behind(..) | Mail::Compacted(..) | Mail::OrderEnded(_) => None,
        }
    }

    fn events(&self) -> usize {
        match self {
            Mail::Changes(_, runs) => runs.iter().map(|run| run.len()).sum(),
            Mail::Replayed { batch, .. } => batch.events(),
            Mail::Behind(..) | Mail::Compacted(..) | Mail::OrderEnded(_) => 0,
        }
    }
}

struct Letter {
    /// The numbers of a mailbox rise.
    number: u64,
    mail: Mail,
    bytes: usize,
    sent: Instant,
}

#[derive(Default)]
struct Letters {
    queue: VecDeque<Letter>,
    next_number: u64,
    /// The numbers of the letters to which the hub may add the next changes of their watchers. So a
    /// stream that lags sends fewer and longer responses.
    unsealed: HashMap<Token, u64>,
    bytes: usize,
}

/// The letters that a mailbox has had up to some moment.
#[derive(Clone, Copy)]
pub(super) struct Round {
    end_number: u64,
    /// How many of them were still there at that moment.
    pub letters: usize,
}

#[derive(Default)]
pub(super) struct Mailbox {
    letters: Mutex<Letters>,
    pub arrived: Notify,
    /// The events that the stream has taken from here, and has yet to send.
    pub unsent: AtomicUsize,
}

impl Letters {
    fn push(&mut self, mail: Mail, bytes: usize, sent: Instant) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.bytes += bytes;
        self.queue.push_back(Letter {
            number,
            mail,
            bytes,
            sent,
        });
        number
    }

    fn unsealed_letter(&mut self, token: Token) -> Option<&mut Letter> {
        let number = self.unsealed.get(&token)?;
        let found = self
            .queue
            .binary_search_by_key(number, |letter| letter.number);
        Some(&mut self.queue[found.expect("it has not been taken")])
    }

    fn round(&self) -> Round {
        Round {
            end_number: self.next_number,
            letters: self.queue.len(),
        }
    }
}

impl Mailbox {
    /// The letters that are here now. They may still grow.
    pub fn round(&self) -> Round {
        self.letters.lock().round()
    }

    /// The letters that are here now. Later changes go into other letters.
    pub fn sealed_round(&self) -> Round {
        let mut letters = self.letters.lock();
        letters.unsealed.clear();
        letters.round()
    }

    pub fn pending_events(&self) -> usize {
        let mut events = self.unsent.load(Ordering::Relaxed);
        for letter in &self.letters.lock().queue {
            events += letter.mail.events();
        }
        events
    }

    /// Takes the oldest mail of a round. The rest stays here, where it can be given up if the client
    /// stalls.
    pub fn pop(&self, round: Round) -> Option<Mail> {
        let letters = &mut *self.letters.lock();
        let is_in_round = |letter: &mut Letter| letter.number < round.end_number;
        let letter = letters.queue.pop_front_if(is_in_round)?;
        letters.bytes -= letter.bytes;
        if let Mail::Changes(token, _) = &letter.mail
            && letters.unsealed.get(token) == Some(&letter.number)
        {
            letters.unsealed.remove(token);
        }
        if letters.queue.is_empty() {
            assert!(
                letters.bytes == 0 && letters.unsealed.is_empty(),
                "an empty mailbox counts no letter"
            );
            letters.queue.shrink_to(KEPT_LETTERS);
            letters.unsealed.shrink_to(KEPT_LETTERS);
        }
        Some(letter.mail)
    }

    /// Adds any mail but [`Mail::Changes`]. Its sender limits the memory.
    pub fn put(&self, mail: Mail) {
        let letters = &mut *self.letters.lock();
        // Such a letter can be stale, but takes no space from the hub's changes.
        let bytes = usize::from(mail.first_needed().is_some());
        letters.push(mail, bytes, Instant::now());
        self.arrived.notify_one();
    }

    /// Adds new changes of a watcher. Returns `false`, and keeps nothing, if the mailbox is full.
    pub fn put_changes(&self, token: Token, run: Run, bytes: usize, now: Instant) -> bool {
        let letters = &mut *self.letters.lock();
        if letters.bytes >= tuned("etcd.mailbox_bytes", MAILBOX_BYTES) {
            return false;
        }
        if let Some(letter) = letters.unsealed_letter(token)
            && letter.bytes + bytes <= RESPONSE_BYTES
            && let Mail::Changes(_, runs) = &mut letter.mail
        {
            runs.push(run);
            letter.bytes += bytes;
            letters.bytes += bytes;
            return true;
        }
        let number = letters.push(Mail::Changes(token, vec![run]), bytes, now);
        letters.unsealed.insert(token, number);
        self.arrived.notify_one();
        true
    }

    pub fn has_stale_changes(&self, now: Instant) -> bool {
        let letters = self.letters.lock();
        let is_stale = |oldest: &Letter| now >= oldest.sent + MAIL_LIFE;
        letters.bytes > 0 && letters.queue.front().is_some_and(is_stale)
    }

    /// Gives up all changes, and returns their watchers, which must leave the hub. The first letter of
    /// each then says where it continues, and its others are dropped.
    ///
    /// The letters that stay count as sent `now`. Otherwise the next change would be stale at once, and
    /// each further watcher of the stream would cost another look at all letters.
    pub fn set_aside(&self, now: Instant) -> HashSet<Token> {
        let letters = &mut *self.letters.lock();
        let mut behind = HashSet::new();
        letters.queue.retain_mut(|letter| {
            letter.sent = now;
            if let Mail::Behind(token, _) = &letter.mail {
                return !behind.contains(token);
            }
            let Some((token, next)) = letter.mail.first_needed() else {
                return true;
            };
            letter.mail = Mail::Behind(token, next);
            letter.bytes = 0;
            behind.insert(token)
        });
        letters.queue.shrink_to_fit();
        letters.unsealed = HashMap::new();
        letters.bytes = 0;
        behind
    }
}
