//! systemd as the first process of a virtual host, with Docker as a service, and with or without
//! weave.
//!
//! The virtual host sees the machine's files through a temporary overlay, so all changes disappear
//! when systemd ends. Kernel settings can be changed only if they belong to the host's namespaces.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::engine::{IMPORT, RUNTIME, need};
use crate::lab::Host;
use crate::process::{self, BackgroundProcess, LIMIT, Output, wait_for};

const PROGRAM: &str = "/lib/systemd/systemd";
/// Path of `weave-ctl` inside this system.
const BINARY: &str = "/usr/local/bin/weave-ctl";

/// Script that creates control groups in each hierarchy, with names that `lab::sweep` removes. `$1`
/// is the host's directory, `$2` its name; the other arguments are for [`BOOT`].
const CREATE_CGROUPS: &str = r#"
for hierarchy in /sys/fs/cgroup/*/ /sys/fs/cgroup/; do
    [ -e "$hierarchy/cgroup.procs" ] || continue
    mkdir -p "$hierarchy/$2" || exit 1
    for file in cpuset.cpus cpuset.mems; do
        [ ! -e "$hierarchy/$2/$file" ] || cat "$hierarchy/$file" > "$hierarchy/$2/$file"
    done
    echo $$ > "$hierarchy/$2/cgroup.procs" || exit 1
done
exec unshare --mount --uts --ipc --pid --cgroup --fork --kill-child sh -c "$3" sh "$@"
"#;

/// Script that creates the root file system and starts systemd. `$1` is the host's directory, `$2`
/// its name, `$4` the path of `weave-ctl`, or empty to leave weave out, `$5` the directory of its
/// service units, `$6` that of Docker's programs, or empty for the installed ones.
const BOOT: &str = r#"
set -e
mount --make-rprivate /
mkdir -p "$1/systemd" && cd "$1/systemd"
mount -t tmpfs tmpfs . && cd "$PWD"
mkdir up work root proc
mount -t overlay overlay -o lowerdir=/,upperdir=up,workdir=work root
mount -t proc proc proc
mount -t proc proc root/proc
mount --bind root/proc/sys root/proc/sys
mount -o remount,bind,ro root/proc/sys
mount --bind proc/sys/net root/proc/sys/net
mount -t sysfs -o ro sysfs root/sys
mount -t bpf bpf root/sys/fs/bpf
mount -t tmpfs tmpfs root/sys/fs/cgroup
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mount -t cgroup2 cgroup2 root/sys/fs/cgroup
else
    for hierarchy in $(cut -d: -f2 /proc/self/cgroup); do
        name=${hierarchy#name=}
        mkdir "root/sys/fs/cgroup/$name"
        [ "$name" = "$hierarchy" ] || hierarchy=none,$hierarchy
        mount -t cgroup -o "$hierarchy" cgroup "root/sys/fs/cgroup/$name"
    done
fi
for directory in run tmp var/lib; do mount -t tmpfs tmpfs "root/$directory"; done
mount -t tmpfs -o mode=755 tmpfs root/dev
mkdir root/dev/pts root/dev/shm root/dev/net
mount -t devpts -o newinstance,ptmxmode=666 devpts root/dev/pts
node() { mknod -m 666 "root/dev/$1" c "$2" "$3"; }
node null 1 3; node zero 1 5; node full 1 7; node random 1 8; node urandom 1 9; node tty 5 0; node net/tun 10 200
ln -s pts/ptmx root/dev/ptmx
ln -s /proc/self/fd root/dev/fd

mkdir -p dpkg/up dpkg/work root/var/lib/dpkg
[ ! -d /var/lib/dpkg ] || mount -t overlay overlay -o lowerdir=/var/lib/dpkg,upperdir=dpkg/up,workdir=dpkg/work root/var/lib/dpkg

install -D -m 755 "$1/docker/runtime" root/usr/local/bin/lab-runtime
rm -rf root/etc/systemd/system root/etc/default/weave root/etc/fstab root/lib/systemd/system/docker.* \
    root/usr/local/bin/weave* root/usr/local/lib/systemd/system/weave*
[ -z "$6" ] || mount --bind -o ro "$6" root/usr/local/sbin
mkdir -p root/etc/systemd/system
cp "$1"/units/* root/etc/systemd/system
if [ -n "$4" ]; then
    install -D -m 755 "$4" root/usr/local/bin/weave-ctl
    cp "$5"/*.service "$5"/*.socket root/etc/systemd/system
fi
tr -d - < /proc/sys/kernel/random/uuid > root/etc/machine-id
echo "$2" > root/etc/hostname
cd root && mkdir -p outside && pivot_root . outside
exec chroot . sh -c 'umount -l /outside && rmdir /outside; exec env -i container=lab PATH="$PATH" "$@"' sh \
    /lib/systemd/systemd --unit=lab.target --log-target=null --show-status=0
"#;

/// Unit that systemd boots into. It starts no services.
const TARGET: &str = "[Unit]\nDescription=A host of the lab\nDefaultDependencies=no\n";

/// Service unit of Docker, with the default options for networks. It ends in the command line.
const DOCKER: &str = "[Unit]\nDescription=Docker\n[Service]\nType=notify\nDelegate=yes\nKillMode=process\n\
    ExecStart=dockerd \
    --exec-opt native.cgroupdriver=cgroupfs --add-runtime lab-runc=/usr/local/bin/lab-runtime --default-runtime lab-runc";

/// Running systemd.
#[derive(Debug)]
pub struct Systemd<'a> {
    host: &'a Host,
    init: BackgroundProcess,
}

impl<'a> Systemd<'a> {
    /// Boots systemd without starting services. weave is installed in /usr/local.
    ///
    /// # Errors
    /// If a program is not installed, or systemd does not start.
    pub fn boot(host: &'a Host) -> Result<Self> {
        Self::boot_with(host, host.binary())
    }

    /// Boots systemd on a host on which weave is not installed.
    ///
    /// # Errors
    /// As [`Systemd::boot`].
    pub fn boot_without_weave(host: &'a Host) -> Result<Self> {
        Self::boot_with(host, Path::new(""))
    }

    fn boot_with(host: &'a Host, program: &Path) -> Result<Self> {
        if !Path::new(PROGRAM).exists() {
            anyhow::bail!("needs systemd");
        }
        for program in ["dockerd", "containerd", "runc", "docker", "busybox"] {
            need(program)?;
        }

        let docker = crate::engine::directory(host)?;
        let directory = docker
            .parent()
            .context("the directory for Docker has no parent")?;
        fs::write(docker.join("runtime"), RUNTIME)?;
        fs::create_dir_all(directory.join("units"))?;
        fs::write(directory.join("units/lab.target"), TARGET)?;
        let store = crate::engine::selected_store().unwrap_or_default();
        fs::write(
            directory.join("units/docker.service"),
            format!("{DOCKER} {store}\n"),
        )?;

        let text = |path: &Path| path.display().to_string();
        let units = crate::lab::repository().join("contrib/systemd");
        let engine = crate::engine::selected_programs()?.unwrap_or_default();
        #[rustfmt::skip]
        let init = host.spawn(&["sh", "-c", CREATE_CGROUPS, "sh", &text(directory), host.netns(), BOOT,
                                &text(program), &text(&units), &text(&engine)])?;
        let systemd = Self { host, init };

        let up = wait_for("systemd", LIMIT, || {
            let state = systemd.run(&["systemctl", "is-system-running"])?;
            Ok((state.stdout.trim() == "running").then_some(()))
        });
        up.with_context(|| systemd.init.printed().unwrap_or_default())?;
        Ok(systemd)
    }

    /// Returns a command that will run in all namespaces of systemd, with an environment like after
    /// a login.
    ///
    /// # Errors
    /// If systemd has ended.
    pub fn command(&self, program: &str) -> Result<Command> {
        let first = &self.first_process()?;
        let mut command = Command::new("nsenter");
        command.env_clear();
        command.env(
            "PATH",
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        );
        command.args(["--target", first, "--all", "--", program]);
        Ok(command)
    }

    fn first_process(&self) -> Result<String> {
        let pid = self.init.pid();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
        ensure!(
            !children.trim().is_empty(),
            "systemd has ended: {}",
            self.init.printed()?
        );
        Ok(children.trim().to_owned())
    }

    /// Returns the path at which this process sees a file of the virtual host.
    ///
    /// # Errors
    /// If systemd has ended.
    pub fn file(&self, path: &str) -> Result<PathBuf> {
        Ok(format!("/proc/{}/root{path}", self.first_process()?).into())
    }

    /// Runs a shell script in the namespaces of systemd, and returns its standard output.
    ///
    /// # Errors
    /// If a command of the script fails.
    pub fn sh(&self, script: &str) -> Result<String> {
        self.run(&["sh", "-ec", script])?.ok()
    }

    /// Runs a program in the namespaces of systemd and waits until it ends.
    ///
    /// # Errors
    /// If the program cannot be started or exceeds its time limit. A non-zero exit status is not an
    /// error.
    pub fn run(&self, args: &[&str]) -> Result<Output> {
        let (program, args) = args.split_first().context("no command given")?;
        process::run(self.command(program)?.args(args), LIMIT)
    }

    /// Runs `systemctl ARGS…`.
    ///
    /// # Errors
    /// If the command fails. The error contains the log of weave.
    pub fn systemctl(&self, args: &[&str]) -> Result<String> {
        let done = self.run(&[&["systemctl"], args].concat())?.ok();
        done.with_context(|| self.log().unwrap_or_default())
    }

    /// Runs the installed `weave-ctl ARGS…`.
    ///
    /// # Errors
    /// As [`Systemd::run`].
    pub fn weave(&self, args: &[&str]) -> Result<Output> {
        self.run(&[&[BINARY], args].concat())
    }

    /// Returns a property of a unit.
    ///
    /// # Errors
    /// As [`Systemd::systemctl`].
    pub fn property(&self, unit: &str, name: &str) -> Result<String> {
        let value = self.systemctl(&["show", "--value", "--property", name, unit])?;
        Ok(value.trim().to_owned())
    }

    /// Starts Docker and imports the image `box`.
    ///
    /// # Errors
    /// As [`Systemd::systemctl`].
    pub fn start_docker(&self) -> Result<()> {
        self.systemctl(&["start", "docker"])?;
        self.run(&["sh", "-c", IMPORT, "sh", "/tmp"])?
            .ok()
            .map(drop)
    }

    /// Returns the log of the service `weave`.
    ///
    /// # Errors
    /// If `journalctl` cannot be run.
    pub fn log(&self) -> Result<String> {
        self.run(&["journalctl", "--no-pager", "--output=cat", "--unit=weave"])?
            .ok()
    }

    /// Returns the host on which systemd runs.
    #[must_use]
    pub fn host(&self) -> &'a Host {
        self.host
    }
}
