//! Denied packets in the log, in `weave policy watch`, and in the report (control.md 6.8).
//!
//! The BPF programs count denied packets and sample some of them. This module turns the samples
//! into readable lines, keeps the latest ones in `RecentDenials`, and limits how many are logged.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use weave_api_types::policy::{DeniedPackets, PolicyUsage};
use weave_api_types::v1::policy::{DenialList, DeniedConnection, DeniedEnd};
use weave_common::ip_addr;
use weave_common::policy::{Denial, Verdict};
use weave_overlay::policy::Enforcer;
use weave_policy::Direction;
use weave_policy::workload::{Port, has_ports, protocol_name};
use weave_types::calendar;

use super::{EnforcementState, KernelPolicy};

/// Number of lines that are kept for `weave policy watch`.
const MAX_LINES: usize = 1000;
/// Maximum number of denials that are logged per [`LOG_PERIOD`]. One container gets at most half of
/// the lines that other containers have not used.
const MAX_LOGGED: usize = 60;
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// Latest denials.
#[derive(Default)]
pub(super) struct RecentDenials {
    lines: VecDeque<DeniedConnection>,
    /// Number of lines since the start.
    count: u64,
    /// Time and port of the denials that were logged in the last [`LOG_PERIOD`].
    logged: VecDeque<(Instant, u32)>,
}

impl RecentDenials {
    /// Takes room in the log for a denial at the port with this interface index. Returns `false` if
    /// the port has had its share.
    fn reserve_log_line(&mut self, now: Instant, ifindex: u32) -> bool {
        self.logged.retain(|(at, _)| now < *at + LOG_PERIOD);

        let own = self
            .logged
            .iter()
            .filter(|(_, port)| *port == ifindex)
            .count();

        let has_room = own < MAX_LOGGED - self.logged.len();
        if has_room {
            self.logged.push_back((now, ifindex));
        }
        has_room
    }
}

impl KernelPolicy {
    /// Answers `weave policy watch` with the lines added since `cursor`, which comes from the
    /// previous reply. Without a cursor, the reply contains only the current cursor.
    pub async fn denials_since(&self, cursor: Option<u64>) -> DenialList {
        let mut state = self.state.lock().await;
        state.read_samples();

        let RecentDenials { lines, count, .. } = &state.recent;
        let new = count.saturating_sub(cursor.unwrap_or(*count)) as usize;
        let added = lines.range(lines.len().saturating_sub(new)..);
        DenialList {
            denials: added.cloned().collect(),
            cursor: *count,
        }
    }

    /// Reads the counters.
    pub(crate) async fn usage(&self) -> PolicyUsage {
        // The state may be locked for a long time while `nft` runs. In that case, report the
        // previous counters.
        if let Ok(usage) = tokio::time::timeout(Duration::from_secs(1), self.read_usage()).await {
            self.usage.send_replace(usage);
        }
        self.usage.borrow().clone()
    }

    async fn read_usage(&self) -> PolicyUsage {
        let state = self.state.lock().await;
        let Some(Enforcer {
            counters, flows, ..
        }) = &state.enforcer
        else {
            return PolicyUsage::default();
        };

        let mut denied = Vec::new();
        for (rule, packets) in counters.denied() {
            if packets > 0 || state.tables.rules.contains_key(&rule) {
                denied.push(state.rule(rule, packets));
            }
        }

        let blocked = counters
            .blocked()
            .into_iter()
            .filter(|(_, count)| *count > 0)
            .map(|(index, count)| {
                let port = Port::from_index(index);
                (protocol_name(port.protocol), port.number, count)
            });

        PolicyUsage {
            restricted: state.restricted().count(),
            rule_entries: state.tables.verdicts.len(),
            flows: flows.fullest(),
            flow_capacity: state.max_flows,
            denied,
            blocked: blocked.collect(),
        }
    }
}

impl EnforcementState {
    /// Returns the names of a rule and its document, with a number of packets.
    fn rule(&self, number: u32, packets: u64) -> DeniedPackets {
        let name = self.tables.rules.get(&number);
        let rule = match name {
            Some(name) => &name.rule,
            None if number == Verdict::CLOSED.rule => "container with unknown labels",
            None if number == Verdict::SPOOFED.rule => "address that is not the container's",
            None if number == Verdict::TOO_LARGE.rule => "container with too many rules",
            None => "other rules",
        };

        DeniedPackets {
            document: name
                .map(|name| name.document.to_string())
                .unwrap_or_default(),
            rule: rule.to_owned(),
            audit: name.is_some_and(|name| name.is_audit),
            packets,
        }
    }

    pub(super) fn read_samples(&mut self) {
        while let Some(enforcer) = &mut self.enforcer
            && let Some(denial) = enforcer.counters.next_sample()
        {
            self.report(&denial);
        }
    }

    fn report(&mut self, denial: &Denial) {
        let Denial { flow, verdict, .. } = denial;
        let end = |address, port| SocketAddr::new(ip_addr(address), u16::from_be(port));
        let mut ends = [
            end(flow.local, flow.local_port),
            end(flow.remote, flow.remote_port),
        ];
        if denial.direction == Direction::Ingress as u64 {
            ends.reverse();
        }

        let protocol = flow.protocol as u8;
        let [from, to] = ends.map(|end| DeniedEnd {
            address: if has_ports(protocol) {
                end.to_string()
            } else {
                end.ip().to_string()
            },
            container: self.world.workload(end.ip()).map(ToString::to_string),
        });

        let protocol = protocol_name(protocol).to_uppercase();
        let DeniedPackets { document, rule, .. } = self.rule(verdict.rule, 0);
        let is_denied = verdict.action == Verdict::DENY;
        let line = DeniedConnection {
            time: calendar::log_time(SystemTime::now()),
            is_audit: !is_denied,
            protocol,
            from,
            to,
            document,
            rule,
        };

        let recent = &mut self.recent;
        if recent.reserve_log_line(Instant::now(), flow.ifindex) {
            if is_denied {
                // Keep the wording of Weave Net's network policy controller (NPC).
                tracing::warn!(
                    "{} connection from {} to {} blocked by Weave NPC.",
                    line.protocol,
                    line.from.address,
                    line.to.address
                );
            }
            tracing::info!("network policy: {line}");
        }

        if recent.lines.len() == MAX_LINES {
            recent.lines.pop_front();
        }
        recent.lines.push_back(line);
        recent.count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_container_cannot_keep_the_denials_of_another_out_of_the_log() {
        let mut recent = RecentDenials::default();
        let now = Instant::now();

        while recent.reserve_log_line(now, 7) {}
        assert!(recent.reserve_log_line(now, 8));
        assert!(!recent.reserve_log_line(now, 7));
        assert!(recent.reserve_log_line(now + LOG_PERIOD, 7));
    }
}
