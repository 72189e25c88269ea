//! A watch channel for few receivers, which openraft uses in place of tokio's.
//!
//! tokio's is built for many: it spreads them over eight lists, and each change visits all of those.
//! For one write, openraft changes its channels about 20 times and polls them about 80 times, with
//! at most one waiting task for each follower. This channel has a single list.
//!
//! # Why no change is missed
//!
//! - A receiver compares the version and leaves its waker under one lock. A sender raises the
//!   version and takes the wakers under the same lock.
//! - The version rises only while the value is locked for writing. So a receiver that marks a value
//!   as seen reads the version of that very value.
//! - The value is always locked before the state. Wakers are called and dropped under no lock.

use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use openraft::rt::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::task::coop::poll_proceed;

/// Names this channel for openraft.
pub struct PlainWatch;

impl Watch for PlainWatch {
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;

    fn channel<T: OptionalSend + OptionalSync>(first: T) -> (Sender<T>, Receiver<T>) {
        let channel = Arc::new(Channel {
            value: RwLock::new(first),
            state: Mutex::default(),
        });
        (Sender::of(&channel), Receiver::of(&channel))
    }
}

struct Channel<T> {
    value: RwLock<T>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Counts the changes.
    version: u64,
    senders: usize,
    receivers: usize,
    last_receiver_id: u64,
    /// The receivers that wait for a change, by their ids.
    waiting: Vec<(u64, Waker)>,
}

impl State {
    fn take_waker(&mut self, receiver_id: u64) -> Option<Waker> {
        let place = self.waiting.iter().position(|(id, _)| *id == receiver_id)?;
        Some(self.waiting.swap_remove(place).1)
    }
}

fn wake_all(waiting: Vec<(u64, Waker)>) {
    for (_, waker) in waiting {
        waker.wake();
    }
}

/// Changes the value. The channel closes with its last sender.
pub struct Sender<T>(Arc<Channel<T>>);

impl<T> Sender<T> {
    fn of(channel: &Arc<Channel<T>>) -> Self {
        channel.state.lock().senders += 1;
        Self(Arc::clone(channel))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self::of(&self.0)
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.senders -= 1;
        if state.senders == 0 {
            let waiting = mem::take(&mut state.waiting);
            drop(state);
            wake_all(waiting);
        }
    }
}

impl<T: Send + Sync> WatchSender<PlainWatch, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.state.lock().receivers == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|current| {
            // The old value is dropped after the lock.
            mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        let mut state = self.0.state.lock();
        state.version += 1;
        let waiting = mem::take(&mut state.waiting);
        drop(state);
        drop(value);
        wake_all(waiting);
        true
    }

    fn borrow_watched(&self) -> <PlainWatch as Watch>::Ref<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::of(&self.0)
    }
}

/// Reads the value, and waits for its changes.
pub struct Receiver<T> {
    channel: Arc<Channel<T>>,
    id: u64,
    seen_version: u64,
}

impl<T> Receiver<T> {
    /// A receiver that has seen the current value.
    fn of(channel: &Arc<Channel<T>>) -> Self {
        let mut state = channel.state.lock();
        state.receivers += 1;
        state.last_receiver_id += 1;
        Self {
            channel: Arc::clone(channel),
            id: state.last_receiver_id,
            seen_version: state.version,
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        let mut clone = Self::of(&self.channel);
        clone.seen_version = self.seen_version;
        clone
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.channel.state.lock().receivers -= 1;
    }
}

impl<T: Send + Sync> WatchReceiver<PlainWatch, T> for Receiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        Change {
            state: &self.channel.state,
            receiver_id: self.id,
            seen_version: &mut self.seen_version,
            has_left_waker: false,
        }
    }

    fn borrow_watched(&self) -> <PlainWatch as Watch>::Ref<'_, T> {
        self.channel.value.read()
    }

    fn borrow_and_update(&mut self) -> <PlainWatch as Watch>::Ref<'_, T> {
        let value = self.channel.value.read();
        self.seen_version = self.channel.state.lock().version;
        value
    }
}

/// A receiver's wait for a version that it has not seen.
struct Change<'r> {
    state: &'r Mutex<State>,
    receiver_id: u64,
    seen_version: &'r mut u64,
    has_left_waker: bool,
}

impl Future for Change<'_> {
    type Output = Result<(), RecvError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut state = this.state.lock();
        let version = state.version;
        if version != *this.seen_version || state.senders == 0 {
            drop(state);
            // As with tokio's channel, a task that always finds a change still yields to others.
            ready!(poll_proceed(context)).made_progress();
            if version == *this.seen_version {
                return Poll::Ready(Err(RecvError(())));
            }
            *this.seen_version = version;
            // The sender has taken it.
            this.has_left_waker = false;
            return Poll::Ready(Ok(()));
        }

        let is_current = |(id, waker): &(u64, Waker)| {
            *id == this.receiver_id && waker.will_wake(context.waker())
        };
        if !state.waiting.iter().any(is_current) {
            let outdated = state.take_waker(this.receiver_id);
            let waker = context.waker().clone();
            state.waiting.push((this.receiver_id, waker));
            drop(state);
            drop(outdated);
        }
        this.has_left_waker = true;
        Poll::Pending
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        if self.has_left_waker {
            let waker = self.state.lock().take_waker(self.receiver_id);
            drop(waker);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use futures::FutureExt;

    use super::*;
    use crate::test_requests::within;

    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    impl Task {
        fn waiting_for(change: Pin<&mut impl Future>) -> Arc<Task> {
            let task = Arc::new(Task::default());
            let waker = Waker::from(Arc::clone(&task));
            assert!(change.poll(&mut Context::from_waker(&waker)).is_pending());
            task
        }

        fn wakes(&self) -> usize {
            self.0.load(Ordering::SeqCst)
        }
    }

    #[test]
    fn a_change_wakes_only_the_tasks_that_still_wait() {
        let (sender, mut receiver) = PlainWatch::channel(0);
        let mut other = receiver.clone();
        let mut change = pin!(receiver.changed());
        let replaced = Task::waiting_for(change.as_mut());
        let waiting = Task::waiting_for(change.as_mut());
        let cancelled = Task::waiting_for(pin!(other.changed()));

        sender.send(1).unwrap();
        let wakes = [replaced, waiting, cancelled].map(|task| task.wakes());
        assert_eq!(wakes, [0, 1, 0]);
        let unseen = other.clone().changed().now_or_never();
        assert!(matches!(unseen, Some(Ok(()))));
    }

    #[test]
    fn the_channel_closes_with_its_last_sender() {
        let (sender, mut receiver) = PlainWatch::channel(0);
        let mut change = pin!(receiver.changed());
        let task = Task::waiting_for(change.as_mut());
        drop(sender.clone());
        assert_eq!(task.wakes(), 0);
        drop(sender);
        assert_eq!(task.wakes(), 1);
        assert!(matches!(change.now_or_never(), Some(Err(_))));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn two_threads_that_take_turns_miss_no_change() {
        let (ping, mut pings) = PlainWatch::channel(0);
        let (pong, mut pongs) = PlainWatch::channel(0);
        tokio::spawn(async move {
            while pings.changed().await.is_ok() {
                pong.send(*pings.borrow_and_update()).unwrap();
            }
        });
        for turn in 1..=5_000 {
            ping.send(turn).unwrap();
            within(pongs.changed()).await.unwrap();
            assert_eq!(*pongs.borrow_watched(), turn);
        }
    }
}
