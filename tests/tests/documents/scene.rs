//! Test environment for the guides: servers on the internet, with systemd, Docker and weave's
//! package.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use weave_tests::compose::in_parallel;
use weave_tests::engine::{buildx_program, compose_program};
use weave_tests::lab::{HostPlacement, Lab, netns, repository, target_dir};
use weave_tests::name_server::NameServer;
use weave_tests::process::{self, BackgroundProcess, LIMIT};
use weave_tests::release::Release;
use weave_tests::systemd::Systemd;

use super::reader::Machines;

/// Name and place of a host.
pub(crate) type Server = (&'static str, HostPlacement);

pub(crate) const TWO_HOSTS: [Server; 2] = [
    ("host1", HostPlacement::Public),
    ("host2", HostPlacement::Public),
];
pub(crate) const THREE_HOSTS: [Server; 3] =
    [TWO_HOSTS[0], TWO_HOSTS[1], ("host3", HostPlacement::Public)];
pub(crate) const LAPTOP: Server = ("laptop", HostPlacement::Public);
/// Address of the internet's name server and web server.
pub(crate) const OUTSIDE: Ipv4Addr = Ipv4Addr::new(198, 51, 1, 1);
const SCRIPTS: &str = "tests/tests/documents/scenes";

/// Internet around the hosts of a lab, with example.com and example.org.
pub(crate) struct Surroundings {
    pub(crate) name_server: NameServer,
    /// Network namespace that has the address [`OUTSIDE`].
    pub(crate) core: String,
    /// Content of `/etc/hosts`, with the public address of each host.
    pub(crate) hosts_file: String,
    _web_server: BackgroundProcess,
}

impl Surroundings {
    pub(crate) fn create(lab: &Lab, servers: &[Server]) -> Result<Self> {
        let places: Vec<_> = servers.iter().map(|(_, place)| *place).collect();
        let internet = lab.internet(&places)?;

        let mut names = vec!["127.0.0.1 localhost".to_owned()];
        for (host, (name, _)) in lab.hosts().iter().zip(servers) {
            names.push(format!(
                "{} {name} {name}.example.com",
                internet.address(host)
            ));
        }

        // The guides publish sites on their first host, and the last one runs `scenes/acme.sh`.
        let addresses: Vec<Ipv4Addr> = lab
            .hosts()
            .iter()
            .map(|host| internet.address(host).parse())
            .collect::<Result<_, _>>()?;
        let records = move |name: &str| match name {
            "example.com" | "example.org" => vec![OUTSIDE],
            "photos.example.com" | "shop.example.com" => {
                addresses.first().copied().into_iter().collect()
            }
            "acme-v02.api.letsencrypt.org" => addresses.last().copied().into_iter().collect(),
            _ => Vec::new(),
        };

        let mut httpd = Command::new("busybox");
        httpd
            .args(["httpd", "-f", "-h"])
            .arg(repository().join(SCRIPTS));
        netns::enter(&mut httpd, &internet.core())?;

        Ok(Self {
            name_server: NameServer::start(&internet.core(), OUTSIDE.into(), records)?,
            core: internet.core(),
            hosts_file: names.join("\n"),
            _web_server: BackgroundProcess::start(&mut httpd)?,
        })
    }
}

/// Returns a script that runs `scenes/NAME.sh` in root's home, with the functions of
/// `scenes/images.sh`.
pub(crate) fn script(name: &str) -> Result<String> {
    let mut script = String::from("cd /root\n");
    for name in ["images", name] {
        script += &fs::read_to_string(repository().join(SCRIPTS).join(format!("{name}.sh")))?;
    }
    Ok(script)
}

/// Running hosts. What they write to their file systems ends with them.
pub(crate) struct Scene<'a> {
    hosts: Vec<(&'static str, Systemd<'a>)>,
    pub(crate) surroundings: Surroundings,
}

impl<'a> Scene<'a> {
    /// Boots the hosts of a lab, and puts the package into root's home on each.
    pub(crate) fn boot(lab: &'a Lab, servers: &[Server]) -> Result<Self> {
        let surroundings = Surroundings::create(lab, servers)?;
        let names = &surroundings.hosts_file;
        let hosts = in_parallel(lab.hosts().iter().zip(servers), |(host, (name, _))| {
            let system = Systemd::boot_without_weave(host)?;
            system.sh(&format!(
                "hostname {name}; mount -t tmpfs -o mode=700 tmpfs /root; rm -f /etc/hosts /etc/resolv.conf
                 echo '{names}' >/etc/hosts; echo nameserver {OUTSIDE} >/etc/resolv.conf"
            ))?;
            Ok((*name, system))
        })?;

        let scene = Self {
            hosts,
            surroundings,
        };
        let release = Release::make(lab.host(1)?, "deb", 1)?;
        scene.copy(release.file(".deb")?, "/root")?;
        Ok(scene)
    }

    pub(crate) fn host(&self, name: &str) -> Result<&Systemd<'a>> {
        let found = self.hosts.iter().find(|(own, _)| *own == name);
        let (_, host) = found.with_context(|| format!("the test has no host {name}"))?;
        Ok(host)
    }

    /// Copies a file into a directory of each host. A relative path begins at the repository.
    pub(crate) fn copy(&self, file: impl AsRef<Path>, directory: &str) -> Result<()> {
        let file = repository().join(file);
        let name = file.file_name().context("no file name")?;
        for (_, host) in &self.hosts {
            let directory = host.file(directory)?;
            fs::create_dir_all(&directory)?;
            fs::copy(&file, directory.join(name))?;
        }
        Ok(())
    }

    pub(crate) fn install_compose(&self) -> Result<()> {
        [compose_program()?, buildx_program()]
            .iter()
            .try_for_each(|plugin| self.copy(plugin, "/usr/local/lib/docker/cli-plugins"))
    }

    /// Gives the first host the image `traefik`.
    pub(crate) fn import_traefik(&self) -> Result<()> {
        self.copy(
            target_dir().join("tools/traefik/bin/traefik"),
            "/usr/local/bin",
        )?;
        self.prepare("traefik")
    }

    /// Gives the hosts SSH access to each other, and the other programs of that archive.
    pub(crate) fn install_servers(&self) -> Result<()> {
        let directory = tempfile::tempdir()?;
        let key = directory.path().join("id_ed25519");
        let mut keygen = Command::new("ssh-keygen");
        keygen.args(["-t", "ed25519", "-N", "", "-f"]).arg(&key);
        process::run(&mut keygen, LIMIT)?.ok()?;

        self.copy(key, "/root/.ssh")?;
        self.copy(target_dir().join("tools/servers.tar"), "/tmp")?;
        self.prepare("ssh")
    }

    /// Gives the hosts Ansible and cloud-init, with SSH.
    pub(crate) fn install_provisioning_tools(&self) -> Result<()> {
        self.install_servers()?;
        self.copy(target_dir().join("tools/provisioning.tar"), "/tmp")?;
        self.prepare("provisioning")
    }

    /// Runs a [`script`] on each host.
    pub(crate) fn prepare(&self, name: &str) -> Result<()> {
        let script = script(name)?;
        in_parallel(&self.hosts, |(_, host)| host.sh(&script)).map(drop)
    }

    /// Does what the tutorial does: installs weave, runs `init` on the first host, and `join` on
    /// the others.
    pub(crate) fn create_cluster(&self) -> Result<()> {
        in_parallel(&self.hosts, |(_, host)| {
            host.sh("dpkg -i /root/weave_*.deb")
        })?;
        let ((_, admin), members) = self.hosts.split_first().context("no host")?;
        admin.sh("weave init")?;
        in_parallel(members, |(_, member)| member.sh(&admin.sh("weave invite")?)).map(drop)
    }
}

impl Machines for Scene<'_> {
    fn names(&self) -> Vec<&str> {
        self.hosts.iter().map(|(name, _)| *name).collect()
    }

    fn command(&self, name: &str, program: &str) -> Result<Command> {
        let mut command = self.host(name)?.command(program)?;
        command.envs([
            ("HOME", "/root"),
            ("LANG", "C.UTF-8"),
            ("PAGER", "cat"),
            ("COMPOSE_PROGRESS", "plain"),
        ]);
        Ok(command)
    }
}
