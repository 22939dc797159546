//! Decides what the standby process does with each socket.
//!
//! A daemon is *expected* when the process starts, *connected* from its first message on, and
//! expected again or *stopped* when its connection ends. A daemon that is expected for too long
//! counts as stopped.
//!
//! Durations are sums of the standby process's own ticks, so time during which the whole host was
//! suspended doesn't count.

use std::time::Duration;

use weave_dns_server::server::{PORT, REDIRECTED_PORT};
use weave_sockets::{DnsPart, SocketKey};

/// Failover delay for Docker's calls. With one tick added, this stays below 5 s.
const DOCKER_DELAY: Duration = Duration::from_secs(4);
/// Failover delay for a container's DNS queries. Resolvers repeat a query after 5 s.
const DNS_DELAY: Duration = Duration::from_secs(3);
/// Age from which a heartbeat is overdue, so that a failover may follow.
pub(super) const LATE_HEARTBEAT: Duration = Duration::from_millis(1250);
/// Time that the watchdog needs to replace a hung daemon.
const RECOVERY_TIME: Duration = Duration::from_secs(25);
/// Delay before other clients are refused.
const CLIENT_DELAY: Duration = Duration::from_secs(10);
/// Timeout after which the host's ports are freed if no daemon has tried to start.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// State of the daemon, as the standby process sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DaemonPresence {
    Expected { absence: Duration },
    Connected,
    Stopped,
}

/// Action for a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketDuty {
    /// Leave its requests to the daemon, or to the next one.
    Wait,
    /// Answer its requests in the daemon's place.
    Answer,
    Close,
}

impl DaemonPresence {
    pub(super) const EXPECTED: Self = Self::Expected {
        absence: Duration::ZERO,
    };

    pub(super) fn advance(&mut self, elapsed: Duration) {
        match self {
            Self::Expected { absence } if *absence >= RESTART_TIMEOUT => *self = Self::Stopped,
            Self::Expected { absence } => *absence += elapsed,
            Self::Connected | Self::Stopped => {}
        }
    }

    pub(super) fn is_connected(self) -> bool {
        self == Self::Connected
    }

    /// Returns how long it's worth waiting for a daemon that has just stopped answering.
    pub(super) fn expected_within(self) -> Duration {
        if self == Self::Stopped {
            Duration::ZERO
        } else {
            RECOVERY_TIME
        }
    }

    /// Like [`DaemonPresence::duty`], for a DNS socket of the host that containers may depend on.
    /// The standby process cannot answer queries for cluster names, so it leaves them queued for as
    /// long as resolvers will wait.
    pub(super) fn host_dns_duty(self, unserved: Duration) -> SocketDuty {
        if self == Self::Stopped || unserved >= CLIENT_DELAY {
            SocketDuty::Answer
        } else {
            SocketDuty::Wait
        }
    }

    /// Returns the duty for a socket that no daemon has served for the time `unserved`.
    pub(super) fn duty(self, key: &SocketKey, unserved: Duration) -> SocketDuty {
        let is_stopped = self == Self::Stopped;
        let is_overdue = !self.is_connected() && unserved >= CLIENT_DELAY;
        match key {
            SocketKey::Container(_, DnsPart::Redirect) => SocketDuty::Wait,
            SocketKey::Container(..) if is_stopped || unserved >= DNS_DELAY => SocketDuty::Answer,
            SocketKey::Plugin { .. } if is_stopped || unserved >= DOCKER_DELAY => {
                SocketDuty::Answer
            }
            SocketKey::Tcp(_) | SocketKey::Udp(..) | SocketKey::Unix(_) if is_stopped => {
                SocketDuty::Close
            }
            SocketKey::Tcp(_) | SocketKey::Unix(_) if is_overdue => SocketDuty::Answer,
            // Close the DNS port, so that resolvers move on to their next server at once. This is
            // safe because only root can take over the port's queries.
            SocketKey::Udp(address, _)
                if is_overdue && matches!(address.port(), PORT | REDIRECTED_PORT) =>
            {
                SocketDuty::Close
            }
            _ => SocketDuty::Wait,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_is_answered_in_time_in_every_state() {
        let key = SocketKey::Plugin {
            path: "/p".into(),
            has_ipam: true,
        };
        for daemon in [
            DaemonPresence::EXPECTED,
            DaemonPresence::Connected,
            DaemonPresence::Stopped,
        ] {
            assert_eq!(
                daemon.duty(&key, Duration::from_millis(4500)),
                SocketDuty::Answer
            );
        }

        assert_eq!(
            DaemonPresence::EXPECTED.duty(&key, Duration::from_secs(3)),
            SocketDuty::Wait
        );
    }

    #[test]
    fn the_hosts_dns_waits_for_a_restart_but_not_for_a_stopped_daemon() {
        for daemon in [DaemonPresence::EXPECTED, DaemonPresence::Connected] {
            assert_eq!(daemon.host_dns_duty(DNS_DELAY), SocketDuty::Wait);
            assert_eq!(daemon.host_dns_duty(CLIENT_DELAY), SocketDuty::Answer);
        }

        assert_eq!(
            DaemonPresence::Stopped.host_dns_duty(Duration::ZERO),
            SocketDuty::Answer
        );
    }

    #[test]
    fn ports_are_freed_if_no_daemon_comes() {
        let key = SocketKey::Udp(([0, 0, 0, 0], 6783).into(), 0);
        let mut daemon = DaemonPresence::EXPECTED;
        daemon.advance(RESTART_TIMEOUT);
        assert_eq!(daemon.duty(&key, RESTART_TIMEOUT), SocketDuty::Wait);

        daemon.advance(Duration::from_secs(1));
        assert_eq!(daemon.duty(&key, RESTART_TIMEOUT), SocketDuty::Close);
    }
}
