//! The kinds of network fault.

use std::num::NonZeroU64;
use std::time::Duration;

/// How a proxy treats the bytes of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Flow {
    /// Forwards them at once.
    #[default]
    Pass,
    /// Holds them back, without an error for the sender.
    Hold,
    /// Forwards them in order after `delay` ± `jitter`.
    Delay {
        /// The mean delay.
        delay: Duration,
        /// The maximum deviation. It is drawn for each read from the socket.
        jitter: Duration,
    },
    /// Limits the total bandwidth of all connections.
    Throttle {
        /// The limit.
        bytes_per_second: NonZeroU64,
    },
}

/// How a proxy treats connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Connections {
    /// Accepts and relays them.
    #[default]
    Accept,
    /// Resets existing connections, and new ones right after accepting them.
    Reset,
    /// Resets existing connections and stops listening.
    Refuse,
}

/// What happens to held connections when the hold ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AtHeal {
    /// The held bytes are delivered, as after a stalled link.
    #[default]
    Deliver,
    /// The connections are reset, and the held bytes are lost.
    Reset,
}

/// One direction or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Directions {
    /// Both directions.
    Both,
    /// From client to target.
    ToTarget,
    /// From target to client.
    ToClient,
}

/// The state of a network between clients and a target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fault {
    /// From client to target.
    pub to_target: Flow,
    /// From target to client.
    pub to_client: Flow,
    /// How connections are treated.
    pub connections: Connections,
    /// What happens when a hold ends.
    pub at_heal: AtHeal,
    /// If set, the oldest connection is reset at this interval.
    pub flap: Option<Duration>,
}

impl Fault {
    /// No fault.
    pub fn pass() -> Fault {
        Fault::default()
    }

    /// Resets existing connections, and resets or refuses new ones.
    pub fn cut(connections: Connections) -> Fault {
        Fault {
            connections,
            ..Fault::pass()
        }
    }

    /// Holds all bytes in `directions`, without an error on either side.
    pub fn blackhole(directions: Directions, at_heal: AtHeal) -> Fault {
        Fault {
            at_heal,
            ..Fault::flowing(directions, Flow::Hold)
        }
    }

    /// Delays both directions.
    pub fn delay(delay: Duration, jitter: Duration) -> Fault {
        Fault::flowing(Directions::Both, Flow::Delay { delay, jitter })
    }

    /// Limits the bandwidth of each direction.
    pub fn throttle(bytes_per_second: NonZeroU64) -> Fault {
        Fault::flowing(Directions::Both, Flow::Throttle { bytes_per_second })
    }

    /// Resets the oldest connection at a fixed interval.
    ///
    /// # Panics
    /// If the interval is zero.
    pub fn flap(every: Duration) -> Fault {
        assert!(!every.is_zero(), "the flap interval must not be zero");
        Fault {
            flap: Some(every),
            ..Fault::pass()
        }
    }

    /// Applies `flow` to `directions`.
    pub fn flowing(directions: Directions, flow: Flow) -> Fault {
        let mut fault = Fault::pass();
        if directions != Directions::ToClient {
            fault.to_target = flow;
        }
        if directions != Directions::ToTarget {
            fault.to_client = flow;
        }
        fault
    }

    /// Whether switching to `next` ends a hold whose connections must be reset.
    pub(super) fn resets_before(&self, next: &Fault) -> bool {
        let released = |now: Flow, then: Flow| now == Flow::Hold && then != Flow::Hold;
        let ends_a_hold =
            released(self.to_target, next.to_target) || released(self.to_client, next.to_client);
        self.at_heal == AtHeal::Reset && ends_a_hold
    }
}
