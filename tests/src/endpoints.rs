//! Containers on the hosts of a lab, and checks of the network between them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::lab::{Container, Host, Lab};
use crate::process::{self, BackgroundProcess, LIMIT, Output};
use crate::traffic::{bulk_tcp, bulk_tcp_with_callback};

/// Attached container and its address.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub container: Container,
    pub ip: Ipv4Addr,
}

impl From<(Container, Ipv4Addr)> for Endpoint {
    fn from((container, ip): (Container, Ipv4Addr)) -> Self {
        Self { container, ip }
    }
}

/// Returns the IPv6 address that weave derives from an IPv4 address of the default range
/// (10.32.0.0/12): the default IPv6 prefix, followed by the 20 host bits.
pub fn implied_ipv6(address: Ipv4Addr) -> Ipv6Addr {
    let offset = u128::from(address.to_bits() & 0x000f_ffff);
    Ipv6Addr::from(0xfd77_6561_7665_0000_0000_0000_0000_0000 | offset)
}

/// Returns an address of the default range, and the IPv6 address that it implies.
pub fn both_families(address: Ipv4Addr) -> [IpAddr; 2] {
    [address.into(), implied_ipv6(address).into()]
}

/// Returns `address` if `model` is an IPv4 address, and otherwise the IPv6 address that `address`
/// implies.
pub fn in_family_of(model: IpAddr, address: Ipv4Addr) -> IpAddr {
    let [ipv4, ipv6] = both_families(address);
    if model.is_ipv4() { ipv4 } else { ipv6 }
}

/// Attaches a new container on each host, with an allocated address.
///
/// # Errors
/// If a container cannot be created or attached.
pub fn attach_all(lab: &Lab) -> Result<Vec<Endpoint>> {
    lab.hosts().iter().map(|host| host.endpoint("c")).collect()
}

/// Returns the first and the last container.
///
/// # Errors
/// If there are fewer than two.
pub fn first_and_last(ends: &[Endpoint]) -> Result<(&Endpoint, &Endpoint)> {
    match ends {
        [first, .., last] => Ok((first, last)),
        _ => anyhow::bail!("fewer than two containers"),
    }
}

/// Waits until each container has reached all others by ping.
///
/// # Errors
/// If a ping is not answered within the time limit.
pub fn wait_all_pings(ends: &[Endpoint]) -> Result<()> {
    for from in ends {
        for to in ends.iter().filter(|to| to.ip != from.ip) {
            from.container.wait_ping(to.ip)?;
        }
    }
    Ok(())
}

/// Sends `bytes` bytes over TCP in each direction, and checks them on arrival.
///
/// # Errors
/// As [`bulk_tcp`].
pub fn bulk_tcp_both_ways(first: &Endpoint, second: &Endpoint, bytes: usize) -> Result<()> {
    bulk_tcp(
        first.container.netns(),
        second.container.netns(),
        second.ip,
        bytes,
    )
    .context("the transfer to the second container failed")?;
    bulk_tcp(
        second.container.netns(),
        first.container.netns(),
        first.ip,
        bytes,
    )
    .context("the transfer to the first container failed")
}

/// Sends `bytes` bytes over TCP in one direction, and calls `halfway` when half of them have
/// arrived.
///
/// # Errors
/// As [`bulk_tcp_with_callback`].
pub fn bulk_tcp_between(
    from: &Endpoint,
    to: &Endpoint,
    bytes: usize,
    halfway: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    bulk_tcp_with_callback(
        from.container.netns(),
        to.container.netns(),
        to.ip,
        bytes,
        halfway,
    )
}

/// Sends three pings of `size` bytes, IP header included. `df` is the argument of ping's option
/// `-M`: `do` sets the DF flag (don't fragment), `dont` does not.
///
/// # Errors
/// If ping cannot be run. A missing response is not an error.
pub fn ping_size(from: &Container, to: impl Into<IpAddr>, size: u32, df: &str) -> Result<Output> {
    let to = to.into();
    let headers = if to.is_ipv4() { 28 } else { 48 };
    let (payload, to) = ((size - headers).to_string(), to.to_string());
    #[rustfmt::skip]
    let args = ["ping", "-n", "-c", "3", "-i", "0.2", "-W", "2", "-M", df, "-s", &payload, &to];
    from.exec(&args)
}

/// Waits until a ping of 10,000 bytes, which has to be fragmented, is answered.
///
/// # Errors
/// If there is no response within the time limit.
pub fn wait_large_ping(from: &Container, to: impl Into<IpAddr>) -> Result<()> {
    let to = to.into();
    process::wait_for(
        &format!("a ping response of 10,000 bytes from {to}"),
        LIMIT,
        || ping_size(from, to, 10_000, "dont")?.ok().map(Some),
    )
    .map(drop)
}

/// Deletes all entries of the container's neighbour table.
///
/// # Errors
/// If `ip` fails.
pub fn flush_neighbour_table(container: &Container) -> Result<()> {
    container
        .exec(&["ip", "neighbor", "flush", "dev", "ethwe"])?
        .ok()
        .map(drop)
}

/// Waits until all other containers answer a broadcast ping of the container with the index `from`.
///
/// # Errors
/// If a container does not answer within a minute.
pub fn wait_broadcast_answers(ends: &[Endpoint], from: usize) -> Result<()> {
    for Endpoint { container, .. } in ends {
        container
            .exec(&["sysctl", "-qw", "net.ipv4.icmp_echo_ignore_broadcasts=0"])?
            .ok()?;
    }

    let sender = ends.get(from).context("no container has this index")?;
    let what = format!(
        "all containers to answer the broadcast ping from {}",
        sender.ip
    );

    process::wait_for(&what, Duration::from_secs(60), || {
        let args = [
            "ping",
            "-n",
            "-b",
            "-c",
            "3",
            "-i",
            "0.2",
            "-W",
            "1",
            "10.47.255.255",
        ];
        let answers = sender.container.exec(&args)?;

        for Endpoint { ip, .. } in ends.iter().filter(|other| other.ip != sender.ip) {
            let answer = format!(" from {ip}: ");
            ensure!(
                answers.stdout.contains(&answer),
                "no response{answer}{answers}"
            );
        }
        Ok(Some(()))
    })
}

/// Returns the sequence numbers of the responses in ping's output, in their order, without
/// duplicates.
pub fn answered(ping: &str) -> Vec<u32> {
    ping.lines()
        .filter(|line| line.contains(" time=") && !line.contains("(DUP!)"))
        .filter_map(sequence_number)
        .collect()
}

/// Returns the sequence number in a line of ping's output.
fn sequence_number(line: &str) -> Option<u32> {
    line.split("icmp_seq=")
        .nth(1)?
        .split(' ')
        .next()?
        .parse()
        .ok()
}

/// Waits until `count` more pings are answered.
///
/// # Errors
/// If they are not answered within the time limit.
pub fn wait_answers(ping: &BackgroundProcess, count: usize) -> Result<()> {
    let before = answered(&ping.printed()?).len();
    process::wait_for(&format!("{count} more ping responses"), LIMIT, || {
        Ok((answered(&ping.printed()?).len() >= before + count).then_some(()))
    })
}

/// Starts endless large pings in both directions. Hosts probe an idle path rarely, and its MTU not
/// at all.
///
/// # Errors
/// If ping cannot be started.
pub fn keep_busy(first: &Endpoint, second: &Endpoint) -> Result<[BackgroundProcess; 2]> {
    let start = |from: &Endpoint, to: &Endpoint| {
        from.container
            .spawn(&["ping", "-nq", "-i", "0.1", "-s", "1388", &to.ip.to_string()])
    };
    Ok([start(first, second)?, start(second, first)?])
}

/// Ends the ping and checks that no response is missing before the last one.
///
/// # Errors
/// If a response is missing.
pub fn check_no_loss(mut ping: BackgroundProcess) -> Result<()> {
    // Only a later answer shows a gap, so an outage that lasts until now would otherwise pass.
    if ping.is_running()? {
        wait_answers(&ping, 2)?;
    }

    let output = ping.interrupt(LIMIT)?;
    let mut answers = answered(&output.stdout);
    // Packets may overtake each other when the overlay changes.
    answers.sort_unstable();

    let expected: Vec<u32> = (1..=answers.last().copied().unwrap_or(0)).collect();
    ensure!(
        !answers.is_empty() && answers == expected,
        "pings were lost: {output}"
    );
    Ok(())
}

/// Returns the maximum number of consecutive lost pings. Pings after the last response do not
/// count.
pub fn longest_ping_gap(ping: &str) -> u32 {
    let mut numbers = answered(ping);
    numbers.sort_unstable();
    let pairs = numbers.windows(2);
    pairs
        .filter_map(|pair| Some(pair.get(1)? - pair.first()? - 1))
        .max()
        .unwrap_or(0)
}

/// Returns the address column of the connection to `other`. The address contains a port that
/// changes when the connection is replaced.
///
/// # Errors
/// If there is no established connection.
pub fn connection_address(host: &Host, other: &Host) -> Result<String> {
    let line = host
        .connection_to(other)?
        .with_context(|| format!("no connection from {} to {}", host.name(), other.name()))?;
    ensure!(line.contains(" established "), "{line}");
    line.split(' ')
        .nth(1)
        .map(str::to_owned)
        .context("the line has an unexpected format")
}

/// Returns a port at an IPv4 address of the default range, and at the IPv6 address that it implies.
#[must_use]
pub fn port_at(address: Ipv4Addr, port: u16) -> [std::net::SocketAddr; 2] {
    both_families(address).map(|ip| (ip, port).into())
}

/// Routes the default ranges of weave from a machine through a host.
///
/// # Errors
/// If the hosts lack IPv4 or IPv6.
pub fn route_to_containers(machine: &Host, through: &Host) -> Result<()> {
    let [ipv4, ipv6] = through.both_families()?;
    let routes = format!(
        "ip route add 10.32.0.0/12 via {ipv4} && ip route add fd77:6561:7665::/64 via {ipv6}"
    );
    machine.sh(&routes).map(drop)
}

/// Gives a container default routes through an address of the bridge.
///
/// # Errors
/// If the container has no address in that subnet.
pub fn set_gateway(container: &Container, gateway: Ipv4Addr) -> Result<()> {
    both_families(gateway).iter().try_for_each(|ip| {
        container
            .exec(&["ip", "route", "replace", "default", "via", &ip.to_string()])?
            .ok()
            .map(drop)
    })
}

/// Returns the first address of a host's bridge.
///
/// # Errors
/// If it has none.
pub fn bridge_address(host: &Host) -> Result<Ipv4Addr> {
    let first = host
        .report()?
        .host_addresses
        .into_iter()
        .next()
        .context("the bridge has no address")?;
    Ok(first
        .address
        .split('/')
        .next()
        .unwrap_or_default()
        .parse()?)
}

#[cfg(test)]
mod tests {
    use super::{answered, longest_ping_gap};

    #[test]
    fn ping_output_is_parsed() {
        let printed = "PING 10.32.0.2 (10.32.0.2) 56(84) bytes of data.
64 bytes from 10.32.0.2: icmp_seq=1 ttl=64 time=0.05 ms
64 bytes from 10.32.0.2: icmp_seq=2 ttl=64 time=0.05 ms
64 bytes from 10.32.0.2: icmp_seq=2 ttl=64 time=0.09 ms (DUP!)
From 10.32.0.1 icmp_seq=3 Destination Host Unreachable
64 bytes from 10.32.0.2: icmp_seq=7 ttl=64 time=0.05 ms
64 bytes from 10.32.0.2: icmp_seq=6 ttl=64 time=40.2 ms
";
        assert_eq!(answered(printed), [1, 2, 7, 6]);
        assert_eq!(longest_ping_gap(printed), 3);
        assert_eq!(longest_ping_gap(""), 0);
    }
}
