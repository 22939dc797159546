//! Plan of a chaos test. It depends only on the seed, so that failures can be repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::random::Random;

/// Action on the cluster. Hosts are given by their index, counted from 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChaosAction {
    /// Kills the daemon with SIGKILL.
    Kill(usize),
    /// Runs `stop`.
    Stop {
        /// Index of the host.
        host: usize,
        /// Whether to use `--keep-traffic`.
        keep: bool,
    },
    /// Runs `launch` after the daemon was killed or stopped.
    Launch {
        /// Index of the host.
        host: usize,
        /// Whether to use `--resume` instead of addresses of peers.
        resume: bool,
    },
    /// Runs `reset`. The host leaves the cluster with its containers.
    Reset(usize),
    /// Kills the daemon and runs `reset --force`. The other peers are not informed that the host
    /// has left.
    Lose(usize),
    /// Runs `rmpeer` for a lost host.
    Remove {
        /// Index of the host on which the command runs.
        by: usize,
        /// Index of the lost host.
        gone: usize,
    },
    /// Runs `launch` on a host that has left the cluster, and attaches a container there.
    Join(usize),
    /// Switches the host's link off.
    Disconnect(usize),
    /// Switches the host's link on.
    Reconnect(usize),
    /// Partitions the network into two groups. The list contains the group of each host.
    Partition(Vec<bool>),
    /// Ends the partition.
    Heal,
    /// Blocks the fast path between two hosts.
    Block {
        /// Index of the first host.
        a: usize,
        /// Index of the second host.
        b: usize,
        /// Whether to block only packets from `a` to `b`.
        one_way: bool,
    },
    /// Ends [`Self::Block`].
    Unblock {
        /// Index of the first host.
        a: usize,
        /// Index of the second host.
        b: usize,
    },
    /// Stops the daemon with SIGSTOP.
    Pause(usize),
    /// Continues the daemon with SIGCONT.
    Continue(usize),
    /// Deletes the interfaces of weave.
    DeleteInterfaces(usize),
    /// Waits until the daemon has restored the interfaces that [`Self::DeleteInterfaces`] deleted.
    WaitForInterfaces(usize),
    /// Changes the underlay address of the host.
    Move(usize),
    /// Restores the underlay address after [`Self::Move`].
    Return(usize),
    /// Attaches one more container.
    Attach(usize),
    /// Detaches the last container, but never the host's first one.
    Detach(usize),
    /// Allocates addresses through the HTTP API.
    Allocate {
        /// Index of the host.
        host: usize,
        /// Number of addresses.
        count: usize,
    },
    /// Releases all addresses of [`Self::Allocate`].
    Free(usize),
}

impl fmt::Display for ChaosAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let h = |host: &usize| format!("h{}", host + 1);

        match self {
            Self::Kill(host) => write!(f, "kill -9 on {}", h(host)),
            Self::Stop { host, keep: false } => write!(f, "stop on {}", h(host)),
            Self::Stop { host, keep: true } => write!(f, "stop --keep-traffic on {}", h(host)),
            Self::Launch {
                host,
                resume: false,
            } => write!(f, "launch on {}", h(host)),
            Self::Launch { host, resume: true } => write!(f, "launch --resume on {}", h(host)),
            Self::Reset(host) => write!(f, "reset on {}", h(host)),
            Self::Lose(host) => write!(f, "kill -9 and reset --force on {}", h(host)),
            Self::Remove { by, gone } => write!(f, "rmpeer {} on {}", h(gone), h(by)),
            Self::Join(host) => write!(f, "{} joins again", h(host)),
            Self::Disconnect(host) => write!(f, "link of {} down", h(host)),
            Self::Reconnect(host) => write!(f, "link of {} up", h(host)),
            Self::Partition(sides) => {
                let side: Vec<String> = (0..sides.len())
                    .filter(|i| sides.get(*i) == Some(&true))
                    .map(|i| h(&i))
                    .collect();
                write!(f, "partition: {} | all others", side.join(" "))
            }
            Self::Heal => f.write_str("partition healed"),
            Self::Block { a, b, one_way } => {
                write!(
                    f,
                    "fast path blocked {} {} {}",
                    h(a),
                    if *one_way { "->" } else { "<->" },
                    h(b)
                )
            }
            Self::Unblock { a, b } => write!(
                f,
                "fast path between {} and {} no longer blocked",
                h(a),
                h(b)
            ),
            Self::Pause(host) => write!(f, "daemon of {} stopped by SIGSTOP", h(host)),
            Self::Continue(host) => write!(f, "daemon of {} continued", h(host)),
            Self::DeleteInterfaces(host) => write!(f, "interfaces deleted on {}", h(host)),
            Self::WaitForInterfaces(host) => write!(f, "interfaces restored on {}", h(host)),
            Self::Move(host) => write!(f, "{} has a new address", h(host)),
            Self::Return(host) => write!(f, "{} has its original address", h(host)),
            Self::Attach(host) => write!(f, "attach on {}", h(host)),
            Self::Detach(host) => write!(f, "detach on {}", h(host)),
            Self::Allocate { host, count } => write!(f, "{count} allocations on {}", h(host)),
            Self::Free(host) => write!(f, "addresses released on {}", h(host)),
        }
    }
}

/// Index of the admin. It can suffer every fault except those that would destroy its key.
const ADMIN: usize = 0;

/// Actions of each step.
pub type Steps = Vec<Vec<ChaosAction>>;

/// State for generating a plan.
struct Planner {
    random: Random,
    hosts: usize,
    step: usize,
    last: usize,
    /// Actions that end earlier ones, by step.
    ends: BTreeMap<usize, Vec<ChaosAction>>,
    /// Hosts that earlier actions affect, with the step in which these actions end.
    busy: BTreeMap<usize, usize>,
    blocked: BTreeSet<(usize, usize)>,
    /// Step until which some hosts cannot reach each other.
    partitioned_until: usize,
    /// Step until which a host is leaving or joining the cluster.
    membership_change_until: usize,
}

/// Returns the actions for `hosts` hosts. All faults have ended after the last step.
///
/// Some actions exclude each other, as they do for a careful administrator. For example, when a
/// host leaves or is removed, all others must be able to notice this before it joins again.
pub fn plan(seed: u64, hosts: usize, steps: usize) -> Steps {
    let mut planner = Planner {
        random: Random::new(seed),
        hosts,
        step: 0,
        last: steps.saturating_sub(1),
        ends: BTreeMap::new(),
        busy: BTreeMap::new(),
        blocked: BTreeSet::new(),
        partitioned_until: 0,
        membership_change_until: 0,
    };

    (0..steps).map(|step| planner.step(step)).collect()
}

impl Planner {
    fn step(&mut self, step: usize) -> Vec<ChaosAction> {
        self.step = step;
        let mut actions = self.ends.remove(&step).unwrap_or_default();
        for action in &actions {
            if let ChaosAction::Unblock { a, b } = action {
                self.blocked.remove(&(*a, *b));
            }
        }

        let new_actions = if self.random.chance(30) { 2 } else { 1 };
        for _ in 0..new_actions {
            // A randomly chosen action may be impossible at this moment, so there are several
            // attempts.
            actions.extend((0..4).find_map(|_| self.next_action()));
        }

        actions
    }

    fn host(&mut self) -> usize {
        self.random.below(self.hosts as u64) as usize
    }

    fn is_free(&self, host: usize) -> bool {
        self.busy.get(&host).is_none_or(|until| *until < self.step)
    }

    fn all_free(&self) -> bool {
        (0..self.hosts).all(|host| self.is_free(host))
    }

    /// Schedules the action `end` within the next `most` steps, and returns its step.
    fn schedule(&mut self, most: u64, end: ChaosAction) -> usize {
        let at = (self.step + 1 + self.random.below(most) as usize).min(self.last);
        self.ends.entry(at).or_default().push(end);
        at
    }

    fn next_action(&mut self) -> Option<ChaosAction> {
        let host = self.host();
        // No fault starts in the last step.
        if self.step >= self.last {
            return None;
        }

        let kind = self.random.below(100);
        let faulty_hosts = (0..self.hosts).filter(|host| !self.is_free(*host)).count();
        let can_start_fault = self.is_free(host)
            && self.membership_change_until < self.step
            && faulty_hosts * 2 < self.hosts;

        match kind {
            0..15 if can_start_fault => {
                let resume = self.random.chance(50);
                let end = ChaosAction::Launch { host, resume };
                let until = self.schedule(5, end);
                self.busy.insert(host, until);
                Some(ChaosAction::Kill(host))
            }
            15..25 if can_start_fault => {
                let resume = self.random.chance(50);
                let keep = self.random.chance(50);
                let end = ChaosAction::Launch { host, resume };
                let until = self.schedule(5, end);
                self.busy.insert(host, until);
                Some(ChaosAction::Stop { host, keep })
            }
            25..28 if can_start_fault => {
                let until = self.schedule(2, ChaosAction::WaitForInterfaces(host));
                self.busy.insert(host, until);
                Some(ChaosAction::DeleteInterfaces(host))
            }
            28..30 if can_start_fault && self.partitioned_until < self.step => {
                let until = self.schedule(8, ChaosAction::Return(host));
                self.busy.insert(host, until);
                self.partitioned_until = until;
                Some(ChaosAction::Move(host))
            }
            30..33 if can_start_fault => {
                let until = self.schedule(4, ChaosAction::Continue(host));
                self.busy.insert(host, until);
                Some(ChaosAction::Pause(host))
            }
            33..41 if can_start_fault && self.partitioned_until < self.step => {
                let until = self.schedule(8, ChaosAction::Reconnect(host));
                self.busy.insert(host, until);
                self.partitioned_until = until;
                Some(ChaosAction::Disconnect(host))
            }
            41..48 if can_start_fault && self.partitioned_until < self.step => {
                let mut sides: Vec<bool> =
                    (0..self.hosts).map(|_| self.random.chance(50)).collect();
                // Each group must have at least one host.
                if let [first, .., last] = sides.as_mut_slice() {
                    *first = true;
                    *last = false;
                }
                self.partitioned_until = self.schedule(10, ChaosAction::Heal);
                Some(ChaosAction::Partition(sides))
            }
            48..60 => {
                let other = self.host();
                let pair = (host.min(other), host.max(other));
                if host == other || !self.blocked.insert(pair) {
                    return None;
                }

                let (a, b) = pair;
                self.schedule(8, ChaosAction::Unblock { a, b });
                let one_way = self.random.chance(40);
                Some(ChaosAction::Block { a, b, one_way })
            }
            60..68
                if host != ADMIN
                    && self.membership_change_until < self.step
                    && self.partitioned_until < self.step
                    && self.all_free()
                    && self.step + 8 < self.last =>
            {
                let leaves = self.random.chance(50);
                let back = self.step + 6;
                if !leaves {
                    let remove = ChaosAction::Remove {
                        by: ADMIN,
                        gone: host,
                    };
                    self.ends.entry(self.step + 3).or_default().push(remove);
                }

                self.ends
                    .entry(back)
                    .or_default()
                    .push(ChaosAction::Join(host));
                self.busy.insert(host, back);
                // No other host may leave or be disconnected at the same time.
                self.membership_change_until = back + 2;
                self.partitioned_until = back + 2;

                Some(if leaves {
                    ChaosAction::Reset(host)
                } else {
                    ChaosAction::Lose(host)
                })
            }
            68..78 if self.is_free(host) => Some(ChaosAction::Attach(host)),
            78..85 if self.is_free(host) => Some(ChaosAction::Detach(host)),
            85..94 if self.is_free(host) => {
                let count = 1 + self.random.below(8) as usize;
                Some(ChaosAction::Allocate { host, count })
            }
            94.. if self.is_free(host) => Some(ChaosAction::Free(host)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_depend_on_the_seed() {
        assert_eq!(plan(7, 6, 100), plan(7, 6, 100));
        assert_ne!(plan(7, 6, 100), plan(8, 6, 100));
    }

    #[test]
    fn all_actions_occur_and_all_faults_end() {
        let mut seen = BTreeSet::new();
        for seed in 0..40 {
            let (mut down, mut paused, mut cut, mut blocked) = (0, 0, 0, 0);
            let (mut parted, mut gone) = (0, 0);
            for action in plan(seed, 6, 120).into_iter().flatten() {
                let word = format!("{action:?}");
                seen.insert(word.split(['(', ' ']).next().unwrap_or_default().to_owned());
                match action {
                    ChaosAction::Kill(_) | ChaosAction::Stop { .. } => down += 1,
                    ChaosAction::Launch { .. } => down -= 1,
                    ChaosAction::Pause(_) => paused += 1,
                    ChaosAction::Continue(_) => paused -= 1,
                    ChaosAction::Disconnect(_) => cut += 1,
                    ChaosAction::Reconnect(_) => cut -= 1,
                    ChaosAction::Block { .. } => blocked += 1,
                    ChaosAction::Unblock { .. } => blocked -= 1,
                    ChaosAction::Partition(_) => parted += 1,
                    ChaosAction::Heal => parted -= 1,
                    ChaosAction::Reset(_) | ChaosAction::Lose(_) => {
                        assert_eq!(
                            (down, paused, cut, parted, gone),
                            (0, 0, 0, 0, 0),
                            "seed {seed}"
                        );
                        gone += 1;
                    }
                    ChaosAction::Join(_) => gone -= 1,
                    _ => {}
                }
                assert!(parted + cut <= 1 && gone <= 1, "seed {seed}");
                assert!(
                    down + paused <= 3,
                    "seed {seed}: {down} down and {paused} paused of 6"
                );
            }
            let left = (down, paused, cut, parted, blocked, gone);
            assert_eq!(left, (0, 0, 0, 0, 0, 0), "seed {seed}");
        }
        assert_eq!(seen.len(), 23, "{seen:?}");
    }
}
