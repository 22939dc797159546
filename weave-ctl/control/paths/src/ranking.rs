//! Chooses among the working paths to a peer (docs/reference/underlays.md). No I/O.
//!
//! `PathChoice` normally picks the most preferred transport, unless measurements show that another
//! route is clearly better. To keep noise from moving traffic, a challenger's typical figures are
//! compared with the current path's best. Each such switch doubles the pause before the next one.

use std::net::IpAddr;
use std::time::Duration;

use weave_types::Now;

use crate::prober::PathId;
use crate::prober::quality::{MIN_OUTCOMES, PathQuality};

/// Minimum gain in round-trip time that justifies a change of route.
pub(crate) const MARGIN: Duration = Duration::from_millis(5);
/// Minimum gain that justifies switching to a less preferred transport, which costs processor time
/// or involves a third host.
const DOWNGRADE_MARGIN: Duration = Duration::from_millis(30);
/// Cost of one per cent of packet loss, expressed as additional round-trip time.
pub(crate) const LOSS_WEIGHT: Duration = Duration::from_millis(20);
/// Initial pause after a change of path that was based on measurements.
const MIN_PAUSE: Duration = Duration::from_secs(10);
/// Limit up to which that pause doubles.
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// Path that may be chosen.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PathContender<'a> {
    pub(crate) id: PathId,
    /// Address of the peer; `None` through a relay.
    pub(crate) address: Option<IpAddr>,
    pub(crate) is_suspect: bool,
    pub(crate) quality: &'a PathQuality,
}

impl PathContender<'_> {
    fn shares_route_with(&self, other: &Self) -> bool {
        self.address.is_some() && self.address == other.address
    }

    fn is_preferred_to(&self, other: &Self) -> bool {
        self.id.transport() < other.id.transport()
    }

    /// Returns whether this path is better even by a pessimistic estimate.
    fn is_clearly_better_than(&self, other: &Self) -> bool {
        let (Some(mut ours), Some(mut theirs)) = (
            self.quality.median_during(other.quality),
            other.quality.shortest(),
        ) else {
            return false;
        };

        ours += LOSS_WEIGHT * (self.quality.loss_percent() + self.quality.loss_error());
        if self.quality.outcomes() >= MIN_OUTCOMES {
            theirs += LOSS_WEIGHT * other.quality.certain_loss();
        }

        let margin = if other.is_preferred_to(self) {
            DOWNGRADE_MARGIN
        } else {
            MARGIN
        };
        ours * 5 / 4 + margin < theirs
    }

    /// Returns whether fresh measurements show this path to be about as good.
    fn has_caught_up_with(&self, other: &Self) -> bool {
        self.quality.median_during(other.quality).is_some()
            && self.cost() < other.cost() + DOWNGRADE_MARGIN / 2
    }

    fn cost(&self) -> Duration {
        self.quality.shortest().unwrap_or_default() + LOSS_WEIGHT * self.quality.loss_percent()
    }
}

/// Path that has been chosen for one purpose.
#[derive(Debug, Default)]
pub(crate) struct PathChoice {
    current: Option<PathId>,
    /// Whether measurements have overruled the order of the transports.
    is_overruled: bool,
    paused_until: Now,
    pause: Duration,
}

impl PathChoice {
    /// Returns the path to use from now on.
    pub(crate) fn rank(&mut self, now: Now, contenders: &[PathContender<'_>]) -> Option<PathId> {
        let mut ordered = contenders.to_vec();
        ordered.sort_by_key(|path| (path.is_suspect, path.id.transport(), path.cost()));

        let Some(incumbent) = contenders.iter().find(|path| Some(path.id) == self.current) else {
            self.is_overruled = false;
            self.current = ordered.first().map(|best| best.id);
            return self.current;
        };

        for challenger in ordered
            .iter()
            .filter(|path| !path.is_suspect && path.id != incumbent.id)
        {
            let is_preferred = challenger.is_preferred_to(incumbent);
            let is_same_route = challenger.shares_route_with(incumbent);
            if is_preferred && (is_same_route || !self.is_overruled) {
                self.current = Some(challenger.id);
                break;
            }

            if is_same_route || now < self.paused_until {
                continue;
            }
            if challenger.is_clearly_better_than(incumbent)
                || (is_preferred && challenger.has_caught_up_with(incumbent))
            {
                self.is_overruled = contenders
                    .iter()
                    .any(|other| other.is_preferred_to(challenger));
                self.current = Some(challenger.id);
                self.start_pause(now);
                break;
            }
        }

        self.current
    }

    fn start_pause(&mut self, now: Now) {
        if now > self.paused_until + MAX_PAUSE {
            self.pause = Duration::ZERO;
        }
        self.pause = (2 * self.pause).clamp(MIN_PAUSE, MAX_PAUSE);
        self.paused_until = now + self.pause;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFERRED: PathId = PathId::Vxlan;
    const OTHER: PathId = PathId::Tcp;

    fn measured(from_second: u64, millis: u64) -> PathQuality {
        let mut quality = PathQuality::default();
        for second in from_second..from_second + 8 {
            quality.record_reply(Duration::from_secs(second), Duration::from_millis(millis));
        }
        quality
    }

    fn rank(
        choice: &mut PathChoice,
        second: u64,
        preferred: &PathQuality,
        other: &PathQuality,
    ) -> Option<PathId> {
        let contenders =
            [(PREFERRED, preferred), (OTHER, other)].map(|(id, quality)| PathContender {
                id,
                address: None,
                is_suspect: false,
                quality,
            });
        choice.rank(Duration::from_secs(second), &contenders);
        choice.rank(Duration::from_secs(second), &contenders)
    }

    #[test]
    fn a_full_queue_is_not_compared_with_old_measurements() {
        let chosen = rank(
            &mut PathChoice::default(),
            108,
            &measured(100, 1500),
            &measured(0, 1),
        );

        assert_eq!(chosen, Some(PREFERRED));
    }

    #[test]
    fn a_route_that_was_left_needs_fresh_measurements_and_a_pause() {
        let choice = &mut PathChoice::default();

        assert_eq!(
            rank(choice, 8, &measured(0, 200), &measured(0, 10)),
            Some(OTHER)
        );
        assert_eq!(
            rank(choice, 16, &measured(8, 10), &measured(8, 10)),
            Some(OTHER)
        );
        assert_eq!(
            rank(choice, 58, &measured(8, 10), &measured(50, 10)),
            Some(OTHER)
        );
        assert_eq!(
            rank(choice, 68, &measured(60, 10), &measured(60, 10)),
            Some(PREFERRED)
        );
    }
}
