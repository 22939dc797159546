//! Test in which two virtual machines are two hosts with a password: each has its own kernel, and a network card
//! instead of a veth pair.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::vm::{Guest, Machine, quote};

/// Name of the test on the command line.
pub const NAME: &str = "two_machines";

/// Checks that containers exchange packets of both families as ESP only, over IPv4 and over IPv6.
pub fn run(guest: &Guest, programs: &Path) -> Result<()> {
    let mut machines = Machine::boot_pair(guest)?;
    let programs = quote(&programs.to_string_lossy());
    // Runs a script on each machine; `$own` and `$other` are their numbers.
    let mut on_both = |script: &str| -> Result<Vec<String>> {
        let run = |(own, machine): (u8, &mut Machine)| {
            machine.output(&format!(
                "set -e; PATH={programs}:$PATH own={own} other={}\n{script}",
                3 - own
            ))
        };
        (1..).zip(&mut machines).map(run).collect()
    };
    for network in ["172.30.0.", "2001:db8::"] {
        println!("  hosts at {network}1 and {network}2");
        on_both(&format!(
            "tcpdump -Z root -U --immediate-mode -s 128 -i eth0 -w /run/capture 2>/run/tcpdump & echo $! >/run/tcpdump.pid
             until grep -qs listening /run/tcpdump; do sleep 1; done
             weave-ctl launch --name ::$own --password wfvAwt7sj --ipalloc-init seed=::1,::2 {network}$other
             ip netns add c; weave-ctl attach 10.99.0.$own/24 fd99::$own/64 netns:c"
        ))?;
        on_both(
            "until weave-ctl status connections | grep 'established *encrypted *fastdp'; do sleep 1; done
             iptables -A INPUT -p udp --dport 6783 -j DROP; ip6tables -A INPUT -p udp --dport 6783 -j DROP",
        )?;
        on_both(
            "for to in 10.99.0. fd99::; do ip netns exec c ping -c 10 -i 0.2 -w 120 -s 3000 $to$other; done",
        )?;
        let captures = on_both(
            "weave-ctl reset --force; ip netns delete c; nft flush ruleset; kill $(cat /run/tcpdump.pid)
             tcpdump -n -r /run/capture 'esp or udp port 6784'",
        )?;
        for capture in captures {
            let esp = capture.matches("ESP(").count();
            ensure!(
                esp >= 100 && !capture.contains(".6784:"),
                "not only ESP:\n{capture}"
            );
        }
    }
    Ok(())
}
