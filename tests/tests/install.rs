//! Installation from the files of a release: the .deb on a host with systemd, `install.sh`, and the
//! program alone.

use std::fs;
use std::net::TcpListener;

use anyhow::{Result, ensure};
use weave_tests::engine::need;
use weave_tests::lab::{Host, Lab, Plan, UNDERLAY_SUBNETS, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::release::Release;
use weave_tests::systemd::Systemd;
use weave_tests::traffic::NumberedTcpStream;

/// Script that prints everything on a host that weave could have changed.
const INVENTORY: &str = r"
ip -o link | cut -d: -f2; ip route; ip rule; ip xfrm policy
nft --stateless list ruleset
find /etc/systemd /etc/default /usr/bin /usr/lib/systemd /usr/lib/udev /usr/share/doc /usr/share/man /var/lib /run /sys/fs/bpf \
    /opt/cni /etc/cni /etc/weave -iname '*weave*' 2>/dev/null | sort
systemctl list-units --all --no-legend 'weave*'
cat /proc/[0-9]*/comm 2>/dev/null | grep weave || true";

/// Returns the process ID of the daemon, and checks that it runs the installed program.
fn daemon(host: &Systemd<'_>) -> Result<String> {
    let pid = host.property("weave", "MainPID")?;
    host.sh(&format!("cmp /proc/{pid}/exe /usr/bin/weave-ctl"))?;
    Ok(pid)
}

/// Creates a cluster whose hosts use the fast path, and returns a token.
fn init_and_invite(admin: &Host) -> Result<String> {
    let trusted = format!("--trusted-subnets={UNDERLAY_SUBNETS}");
    admin
        .weave(&[
            "init",
            "--no-restart",
            "--name",
            &admin.peer_name(),
            &trusted,
        ])?
        .ok()?;

    Ok(admin
        .weave(&["invite", "--token-only"])?
        .ok()?
        .trim()
        .to_owned())
}

#[test]
#[ignore = "needs root, dpkg"]
fn the_package_is_installed_upgraded_without_loss_downgraded_and_purged() {
    Plan::mesh(2).test("deb", |lab: &Lab| {
        let (host, other) = (Systemd::boot_without_weave(lab.host(1)?)?, lab.host(2)?);
        for revision in [1, 2] {
            let release = Release::make(other, "deb", revision)?;
            fs::copy(
                release.file(".deb")?,
                host.file(&format!("/var/lib/{revision}.deb"))?,
            )?;
        }
        let before = host.sh(INVENTORY)?;

        // Installing opens no port, now or at the next boot.
        host.sh("dpkg -i /var/lib/1.deb")?;
        let listening = host.sh("ss -Hltun")?;
        ensure!(listening.is_empty(), "{listening}");
        for unit in ["weave.service", "weave-plugin.socket"] {
            ensure!(host.property(unit, "UnitFileState")? == "disabled", "{unit}");
        }

        let token = init_and_invite(other)?;
        host.sh(&format!(
            "weave join --nickname=packaged {token}; weave cni install; weave expose"
        ))?;
        host.sh("ip netns add near; weave attach netns:near")?;

        let (_far, far_address) = other.attached("far")?;
        other.wait_connections(1, "established unencrypted fastdp")?;
        let ping = |options: &str| format!("nsenter --net=/run/netns/near ping -n {options} {far_address}");
        wait_for("a first answer", LIMIT, || host.sh(&ping("-c 1 -W 1")).map(Some))?;

        host.sh("systemctl disable weave")?;

        // Each package restarts the daemon with its own program, while every ping is answered.
        host.sh(&format!(
            "systemd-run --unit=ping -p StandardOutput=file:/tmp/pings -p DefaultDependencies=no {}",
            ping("-i 0.02")
        ))?;
        let answers = || host.sh("cat /tmp/pings");
        for revision in [2, 1] {
            let (old, count) = (daemon(&host)?, answers()?.lines().count());
            host.sh(&format!("dpkg -i /var/lib/{revision}.deb"))?;
            ensure!(
                daemon(&host)? != old,
                "the daemon of revision {revision} was not started"
            );
            wait_for("the standby process to be upgraded", LIMIT, || {
                let pid = host.property("weave-standby", "MainPID")?;
                host.sh(&format!("test /proc/{pid}/exe -ef /usr/bin/weave-ctl"))
                    .map(Some)
            })?;
            // After an immediate second restart, the connection must return to the fast path.
            host.sh("weave restart")?;
            other.wait_connections(1, "established unencrypted fastdp")?;
            wait_for("further answers", LIMIT, || {
                Ok((answers()?.lines().count() > count + 100).then_some(()))
            })?;
        }

        let log = answers()?;
        let mut numbers: Vec<usize> = log
            .lines()
            .filter_map(|line| line.split("icmp_seq=").nth(1)?.split(" ttl").next()?.parse().ok())
            .collect();
        numbers.sort_unstable();
        ensure!(
            numbers.len() > 200 && numbers.iter().copied().eq(1..=numbers.len()),
            "pings were lost:\n{log}"
        );

        host.sh("weave options | grep '^nickname  *packaged'; weave options check; getent group weave")?;
        ensure!(host.property("weave", "UnitFileState")? == "disabled");
        host.sh("systemctl stop ping")?;

        // A restart that fails is repeated, and the service keeps its options.
        let taken = netns::inside(lab.host(1)?.netns(), || Ok(TcpListener::bind("127.0.0.1:7782")?))?;
        host.sh("sed -i '/^#status-addr/{s/#//;s/6782/7782/}' /etc/weave/config.toml; ! weave restart")?;
        drop(taken);
        wait_for("the daemon", LIMIT, || {
            host.sh("weave status | grep '(packaged)'").map(Some)
        })?;

        // A removal keeps the data, and a purge leaves nothing. apt purges in these two steps.
        host.sh("dpkg --remove weave; test -e /var/lib/weave/weave.redb; dpkg --purge weave")?;
        let after = host.sh(INVENTORY)?;
        ensure!(after == before, "before:\n{before}\nafter:\n{after}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn the_script_installs_a_download_and_refuses_a_changed_one() {
    Plan::mesh(1).test("installsh", |lab: &Lab| {
        let host = lab.host(1)?;
        need("busybox")?;
        let (release, elsewhere) = (Release::make(host, "archive", 1)?, tempfile::tempdir()?);
        let (directory, prefix) = (
            release.directory().display().to_string(),
            elsewhere.path().join("prefix"),
        );

        host.sh(&format!(
            "cd {directory}; sha256sum --check --strict SHA256SUMS"
        ))?;
        let server = host.spawn(&[
            "busybox",
            "httpd",
            "-f",
            "-p",
            "127.0.0.1:8080",
            "-h",
            &directory,
        ])?;
        wait_for("the server", LIMIT, || {
            Ok(netns::listens(server.pid(), 8080).then_some(()))
        })?;

        let line = format!(
            "sh -s -- --prefix {} --from http://127.0.0.1:8080 < {directory}/install.sh",
            prefix.display()
        );
        let install = || host.exec(&["env", "no_proxy=127.0.0.1", "sh", "-c", &line]);

        // One more byte leaves a valid archive, which only the checksum can tell from the right
        // one.
        let archive = release.file(".tar.gz")?;
        let right = fs::read(&archive)?;
        fs::write(&archive, [&right[..], &[0]].concat())?;
        let refusal = install()?.fails_with(1)?;
        ensure!(
            refusal.contains("checksum") && !prefix.join("bin").exists(),
            "{refusal}"
        );

        fs::write(&archive, right)?;
        install()?.ok()?;

        let version = host.sh(&format!("{}/bin/weave version --verbose", prefix.display()))?;
        ensure!(version.contains("BPF compiler: rustc 1."), "{version}");
        let unit = fs::read_to_string(prefix.join("lib/systemd/system/weave.service"))?;
        ensure!(
            unit.contains(&format!("ExecStart={}/bin/weave-ctl ", prefix.display())),
            "{unit}"
        );
        Ok(())
    });
}

/// Changes to a signed release or to the call of its script, each with the reason for which the
/// script must refuse.
const FORGERIES: [(&str, &str); 10] = [
    ("rm SHA256SUMS.sig", "SHA256SUMS.sig"),
    ("echo >> SHA256SUMS", "no valid signature"),
    ("sign stranger weave-release", "no valid signature"),
    ("sign publisher git", "no valid signature"),
    (
        "sed -i /tar.gz/d SHA256SUMS; sign publisher weave-release",
        "another release",
    ),
    ("echo >> $(ls *.tar.gz)", "has the checksum"),
    ("set -- --key ../stranger.pub", "no valid signature"),
    ("set -- --key /dev/null", "public SSH key"),
    (
        r#"sed -i "/key='/s/=.*/=/" install.sh; rm *.sig; set -- --key ../publisher.pub"#,
        "SHA256SUMS.sig",
    ),
    (
        "for tool in sh uname sed mkdir mktemp rm; do ln -s $(command -v $tool) .; done; PATH=$PWD",
        "install OpenSSH",
    ),
];

#[test]
#[ignore = "needs root"]
fn a_signed_release_is_installed_only_with_its_signature() {
    Plan::mesh(1).test("signed", |lab: &Lab| {
        let host = lab.host(1)?;
        let directory = tempfile::tempdir()?;
        let work = directory.path().display();

        host.sh(&format!("for name in publisher stranger; do ssh-keygen -t ed25519 -N '' -C \"it's me\" -f {work}/$name; done"))?;
        let release = Release::make_with(host, "archive", 1, &[&format!("--public-key={work}/publisher.pub")])?;
        let checksums = release.file("SHA256SUMS")?;
        host.sh(&format!("ssh-keygen -Y sign -n weave-release -f {work}/publisher {}", checksums.display()))?;

        let install_after = |change: &str| {
            let script = format!(
                "sign() {{ ssh-keygen -Y sign -f ../$1 -n $2 < SHA256SUMS > SHA256SUMS.sig; }}
                 cd {work}; rm -rf copy; cp -r {} copy; cd copy
                 {change}; sh install.sh --prefix {work} \"$@\"",
                release.directory().display()
            );
            host.exec(&["sh", "-ec", &script])
        };
        let is_installed = || directory.path().join("bin/weave-ctl").exists();

        for (change, reason) in FORGERIES {
            let refusal = install_after(change)?.fails_with(1)?;
            ensure!(refusal.contains(reason) && !is_installed(), "{change}: {refusal}");
        }

        install_after("true")?.ok()?;
        install_after("set -- --key ../publisher.pub")?.ok()?;
        check_sbom(&release, &directory.path().join("bin/weave-ctl"))
    });
}

/// Checks that the SBOM describes this program, and nothing that only builds or tests it.
fn check_sbom(release: &Release, program: &std::path::Path) -> Result<()> {
    let sbom = fs::read_to_string(release.file(".cdx.json")?)?;
    ensure!(
        sbom.contains(&weave_image::sha256(program)?),
        "the SBOM has another checksum"
    );

    let lists = |name: &str| sbom.contains(&format!("/{name}@"));
    for name in ["tokio", "ring", "aya-ebpf", "glibc"] {
        ensure!(lists(name), "the SBOM lacks {name}");
    }
    for name in ["proptest", "plotters", "serde_derive", "cc", "windows-sys"] {
        ensure!(!lists(name), "the SBOM lists {name}");
    }
    Ok(())
}

/// Copies `weave-ctl` alone into a directory of the host, and returns its path.
fn copy_program(host: &Host) -> Result<String> {
    let path = host
        .run_dir()
        .with_file_name("weave-ctl")
        .display()
        .to_string();
    host.exec(&["strip", "-o", &path, &host.binary().display().to_string()])?
        .ok()?;
    Ok(path)
}

/// Checks that the daemon runs the file that is now at the path `program`.
fn check_runs(host: &Host, program: &str) -> Result<()> {
    let pid = host.reported_pid()?;
    let running = fs::read_link(format!("/proc/{pid}/exe"))?;
    ensure!(running.as_os_str() == program, "{}", running.display());
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_replaced_program_is_used_after_a_restart_and_after_a_crash() {
    Plan::mesh(2).test("replaced", |lab: &Lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        let program = copy_program(host)?;
        let replace = format!("cp {program} {program}.new; mv {program}.new {program}");

        host.sh(&format!(
            "{program} join --nickname near {}",
            init_and_invite(other)?
        ))?;
        let ((near, _), (far, address)) = (host.attached("near")?, other.attached("far")?);
        other.wait_connections(1, "established unencrypted fastdp")?;
        near.wait_ping(address)?;

        let stream = NumberedTcpStream::start(near.netns(), far.netns(), address)?;
        stream.wait_more(50)?;
        let restarted = host.sh(&format!("{replace}; {program} restart"))?;
        ensure!(restarted.is_empty(), "{restarted}");
        check_runs(host, &program)?;
        stream.wait_more(50)?;
        stream.finish()?;
        other.wait_connections(1, "established unencrypted fastdp")?;

        host.sh(&format!(
            "{replace}; kill -KILL $(cat $WEAVE_RUN_DIR/weave.lock)"
        ))?;
        wait_for("the supervisor to start the new program", LIMIT, || {
            check_runs(host, &program).map(Some)
        })
    });
}
