//! A bounded channel, which openraft uses in place of tokio's.
//!
//! One write sends about a dozen large messages, and looks into an empty channel twice as often.
//! This channel moves each message in a box, and an empty one costs a single lock.
//!
//! # Why no message is missed
//!
//! - The receiver finds the queue empty and leaves its waker under one lock. A sender adds its
//!   message, or leaves as the last one, and takes that waker under the same lock.
//! - The receiver closes `slots` before it drops the queue, and a sender checks `slots` under the
//!   lock. So no message stays in a closed channel, where it would keep its caller waiting.
//! - Messages and wakers are dropped, and wakers are called, under no lock.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use openraft::OptionalSend;
use openraft::rt::mpsc::{Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::task::coop::poll_proceed;

/// Names this channel for openraft.
pub struct PlainMpsc;

impl Mpsc for PlainMpsc {
    type Receiver<T: OptionalSend> = Receiver<T>;
    type Sender<T: OptionalSend> = Sender<T>;
    type WeakSender<T: OptionalSend> = WeakSender<T>;

    fn channel<T: OptionalSend>(capacity: usize) -> (Sender<T>, Receiver<T>) {
        let state = State {
            queue: VecDeque::new(),
            senders: 1,
            receiver: None,
        };
        let channel = Arc::new(Channel {
            slots: Semaphore::new(capacity),
            state: Mutex::new(state),
        });
        (Sender(Arc::clone(&channel)), Receiver(channel))
    }

    fn buffer_size_range() -> RangeInclusive<usize> {
        1..=Semaphore::MAX_PERMITS
    }
}

struct Channel<T> {
    /// One permit for each free slot. It closes with the receiver.
    slots: Semaphore,
    state: Mutex<State<T>>,
}

struct State<T> {
    queue: VecDeque<Box<T>>,
    senders: usize,
    receiver: Option<Waker>,
}

fn wake_receiver<T>(mut state: MutexGuard<'_, State<T>>) {
    let receiver = state.receiver.take();
    drop(state);
    if let Some(receiver) = receiver {
        receiver.wake();
    }
}

/// Adds messages. The channel ends with its last sender.
pub struct Sender<T>(Arc<Channel<T>>);

impl<T> Sender<T> {
    async fn send_boxed(&self, message: Box<T>) -> Result<(), SendError<T>> {
        let slots = &self.0.slots;
        let mut permit = slots.try_acquire().ok();
        if permit.is_none() {
            // Boxed, so that the future of a message that finds a free slot stays small.
            permit = Box::pin(slots.acquire()).await.ok();
        }
        let mut state = self.0.state.lock();
        match permit {
            Some(permit) if !slots.is_closed() => permit.forget(),
            _ => return Err(SendError(*message)),
        }
        state.queue.push_back(message);
        wake_receiver(state);
        Ok(())
    }
}

impl<T: Send> MpscSender<PlainMpsc, T> for Sender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + Send {
        self.send_boxed(Box::new(message))
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(Arc::clone(&self.0))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.state.lock().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.senders -= 1;
        if state.senders == 0 {
            wake_receiver(state);
        }
    }
}

/// A sender that does not keep the channel from ending.
pub struct WeakSender<T>(Arc<Channel<T>>);

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: Send> MpscWeakSender<PlainMpsc, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = self.0.state.lock();
        if state.senders == 0 {
            return None;
        }
        state.senders += 1;
        Some(Sender(Arc::clone(&self.0)))
    }
}

/// Takes the messages in their order.
pub struct Receiver<T>(Arc<Channel<T>>);

impl<T> Receiver<T> {
    fn take(&self) -> Result<Box<T>, TryRecvError> {
        let mut state = self.0.state.lock();
        let message = match state.queue.pop_front() {
            Some(message) => message,
            None if state.senders == 0 => return Err(TryRecvError::Disconnected),
            None => return Err(TryRecvError::Empty),
        };
        drop(state);
        self.0.slots.add_permits(1);
        Ok(message)
    }

    /// Waits for a message, or for the end of the channel.
    fn poll_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.0.state.lock();
        if state.queue.is_empty() && state.senders > 0 {
            let is_current = |waker: &Waker| waker.will_wake(context.waker());
            if !state.receiver.as_ref().is_some_and(is_current) {
                let outdated = state.receiver.replace(context.waker().clone());
                drop(state);
                drop(outdated);
            }
            return Poll::Pending;
        }
        drop(state);
        // As with tokio's channel, a task that always finds a message still yields to others.
        ready!(poll_proceed(context)).made_progress();
        Poll::Ready(())
    }
}

impl<T: Send> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + Send {
        poll_fn(move |context| {
            ready!(self.poll_ready(context));
            match self.take() {
                Ok(message) => Poll::Ready(Some(*message)),
                Err(_) => Poll::Ready(None),
            }
        })
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        Ok(*self.take()?)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.0.slots.close();
        let mut state = self.0.state.lock();
        let left = (std::mem::take(&mut state.queue), state.receiver.take());
        drop(state);
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;
    use crate::test_requests::within;

    #[tokio::test]
    async fn a_closed_channel_keeps_no_message_and_no_sender() {
        let (sender, receiver) = PlainMpsc::channel(1);
        let message = Arc::new(());
        assert!(sender.send(Arc::clone(&message)).await.is_ok());
        let mut waiting = pin!(sender.send(Arc::clone(&message)));
        assert!(poll!(&mut waiting).is_pending());
        drop(receiver);
        assert!(within(waiting).await.is_err());
        assert_eq!(Arc::strong_count(&message), 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn another_thread_gets_each_message_and_the_end() {
        let (sender, mut receiver) = PlainMpsc::channel(2);
        tokio::spawn(async move {
            for number in 0..2_000 {
                assert!(sender.send(number).await.is_ok());
            }
        });
        for number in 0..2_000 {
            assert_eq!(within(receiver.recv()).await, Some(number));
        }
        assert_eq!(within(receiver.recv()).await, None);
    }

    #[test]
    fn the_future_of_a_large_message_is_small() {
        let (sender, _receiver) = PlainMpsc::channel(1);
        assert!(size_of_val(&sender.send([0_u8; 1000])) <= 128);
    }
}
