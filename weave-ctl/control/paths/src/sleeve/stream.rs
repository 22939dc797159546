//! Frames over TCP, for a neighbour that UDP does not reach (wire.md 14.1). The *stream* is a second TCP connection, dialled
//! by the end that has dialled the first. Pure state machine.
//!
//! # States
//! The stream is *not needed*, *needed* (attempts begin after `DELAY` and repeat every `RETRY`), or *open*.
//!
//! # Invariants
//! - Only the outbound end dials, and only the inbound end offers tickets.
//! - No ticket is offered while the stream is open, or within half of `RETRY` after the previous one.

use std::time::Duration;

use weave_types::Now;

/// Time for which UDP must have failed before a stream is opened.
const DELAY: Duration = Duration::from_secs(1);
/// Interval between attempts to open one.
const RETRY: Duration = Duration::from_secs(3);

/// Step towards a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Ask the neighbour for a ticket. This also shows that the daemon is alive.
    Ask,
    /// Send the neighbour a new ticket, and accept one stream with it.
    Offer,
    /// Dial the neighbour, and present this ticket.
    Dial(u64),
}

/// Stream to one neighbour.
#[derive(Debug, Default)]
pub(crate) struct Stream {
    is_outbound: bool,
    pub(crate) is_open: bool,
    is_needed: bool,
    due: Option<Now>,
    offered_at: Option<Now>,
    /// Time of the neighbour's latest message about the stream.
    pub(crate) heard_at: Option<Now>,
}

impl Stream {
    pub(crate) fn new(is_outbound: bool) -> Self {
        Self {
            is_outbound,
            ..Self::default()
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Now> {
        self.due
    }

    /// Sets whether frames need the stream, and returns the step that is due.
    pub(crate) fn update(&mut self, now: Now, is_needed: bool) -> Option<Step> {
        let is_new = !std::mem::replace(&mut self.is_needed, is_needed) && is_needed;
        if !is_needed || self.is_open {
            self.due = None;
            return is_new.then_some(Step::Ask);
        }
        let due = *self.due.get_or_insert(now + DELAY);
        if now < due {
            return None;
        }
        self.due = Some(now + RETRY);
        if self.is_outbound {
            Some(Step::Ask)
        } else {
            self.offer(now)
        }
    }

    /// Handles the neighbour's message: a ticket, or nothing.
    pub(crate) fn on_message(&mut self, now: Now, data: &[u8]) -> Option<Step> {
        self.heard_at = Some(now);
        if self.is_outbound {
            Some(Step::Dial(u64::from_be_bytes(*data.first_chunk()?)))
        } else {
            self.offer(now)
        }
    }

    /// Both ends may want the stream at the same moment, and a second ticket would replace the one that is being presented.
    fn offer(&mut self, now: Now) -> Option<Step> {
        let is_due = !self.is_open && self.offered_at.is_none_or(|at| at + RETRY / 2 <= now);
        if !is_due {
            return None;
        }
        self.offered_at = Some(now);
        Some(Step::Offer)
    }
}
