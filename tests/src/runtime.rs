//! A container runtime that calls weave's CNI plugin as the specification says: variables and
//! standard input in, JSON and exit status out.

use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::lab::{Container, Host, netns};

/// Runtime on one host.
pub struct Runtime<'a> {
    host: &'a Host,
    /// Directory with the plugins.
    bin: PathBuf,
}

/// Output of a plugin, and whether the plugin succeeded.
#[derive(Debug, Clone)]
pub struct CniPluginOutput {
    /// Whether the exit status was 0.
    pub success: bool,
    /// `Null` if nothing was printed.
    pub json: Value,
}

impl CniPluginOutput {
    /// Returns the output of a successful plugin.
    ///
    /// # Errors
    /// If it failed.
    pub fn ok(self) -> Result<Value> {
        ensure!(self.success, "the plugin failed: {}", self.json);
        Ok(self.json)
    }

    /// Code and text of an error.
    ///
    /// # Errors
    /// If the plugin succeeded.
    pub fn error(self) -> Result<(u64, String)> {
        ensure!(!self.success, "the plugin succeeded: {}", self.json);
        let code = self.json["code"].as_u64().context("no code")?;
        Ok((
            code,
            self.json["msg"].as_str().context("no text")?.to_owned(),
        ))
    }
}

impl<'a> Runtime<'a> {
    /// Installs the plugins on a host, in its own directory.
    ///
    /// # Errors
    /// If `weave-ctl cni install` fails.
    pub fn new(host: &'a Host) -> Result<Self> {
        let directory = host.run_dir().join("cni-test");
        let (bin, conf) = (directory.join("bin"), directory.join("net.d"));
        let (bin_dir, conf_dir) = (bin.display().to_string(), conf.display().to_string());
        host.weave(&[
            "cni",
            "install",
            "--bin-dir",
            &bin_dir,
            "--conf-dir",
            &conf_dir,
        ])?
        .ok()?;
        Ok(Self { host, bin })
    }

    /// Directory with the plugins.
    pub fn bin(&self) -> &PathBuf {
        &self.bin
    }

    /// Directory with the network configuration.
    pub fn conf(&self) -> PathBuf {
        self.bin.with_file_name("net.d")
    }

    /// Host on which the plugins run.
    pub fn host(&self) -> &'a Host {
        self.host
    }

    /// Adds plugins of the CNI project to the directory with the plugins.
    ///
    /// # Errors
    /// If they are not installed.
    pub fn add_reference_plugins(&self) -> Result<()> {
        let directory = reference_plugins()?;
        for name in ["bridge", "host-local", "loopback", "portmap"] {
            std::os::unix::fs::symlink(directory.join(name), self.bin.join(name))?;
        }
        Ok(())
    }

    /// Returns the number of container interfaces on the host.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn ports(&self) -> Result<usize> {
        Ok(self
            .host
            .exec(&["ip", "-o", "link"])?
            .ok()?
            .matches("vethwepl")
            .count())
    }

    /// Returns the number of attachments that own addresses.
    ///
    /// # Errors
    /// If the daemon does not respond.
    pub fn attachments(&self) -> Result<usize> {
        Ok(crate::engine::owned(self.host)?.matches("\"cni:").count())
    }

    /// Checks that no container has an interface or an address.
    ///
    /// # Errors
    /// If one has.
    pub fn check_empty(&self) -> Result<()> {
        let (ports, owners) = (self.ports()?, self.attachments()?);
        ensure!(
            ports + owners == 0,
            "{ports} interfaces and {owners} owners of addresses are left"
        );
        Ok(())
    }

    /// Runs a plugin with these variables.
    ///
    /// # Errors
    /// If it cannot be started, or prints anything other than JSON.
    pub fn run(
        &self,
        plugin: &str,
        variables: &[(&str, &str)],
        config: &Value,
    ) -> Result<CniPluginOutput> {
        self.execute(plugin, &[], variables, config)
    }

    /// Runs the plugin as netavark does, with a command and perhaps the path of a network
    /// namespace.
    ///
    /// # Errors
    /// As [`Runtime::run`].
    pub fn netavark(&self, args: &[&str], input: &Value) -> Result<CniPluginOutput> {
        self.execute("weave-net", args, &[], input)
    }

    fn execute(
        &self,
        plugin: &str,
        args: &[&str],
        variables: &[(&str, &str)],
        config: &Value,
    ) -> Result<CniPluginOutput> {
        let program = self.bin.join(plugin);
        // The child inherits the host's network namespace from the thread that spawns it. Entering
        // the namespace in the child would require `fork`, which in a process with many threads
        // takes longer than running the plugin.
        let mut command = Command::new(&program);
        command
            .env("WEAVE_RUN_DIR", self.host.run_dir())
            .env("WEAVE_DATA_DIR", self.host.data_dir());
        command
            .args(args)
            .envs(variables.iter().copied())
            .env("CNI_PATH", &self.bin);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());

        let mut child = netns::inside(self.host.netns(), || {
            command
                .spawn()
                .with_context(|| program.display().to_string())
        })?;
        if let Some(mut input) = child.stdin.take() {
            // A plugin need not read its input.
            let _ = input.write_all(config.to_string().as_bytes());
        }

        let output = child.wait_with_output()?;
        let text = String::from_utf8(output.stdout)?;
        let json = match text.trim() {
            "" => Value::Null,
            text => serde_json::from_str(text).with_context(|| text.to_owned())?,
        };

        Ok(CniPluginOutput {
            success: output.status.success(),
            json,
        })
    }

    /// Calls the plugin that the configuration names for the interface `ifname` of a container.
    ///
    /// # Errors
    /// As [`Runtime::run`].
    pub fn call(
        &self,
        command: &str,
        container: &Container,
        ifname: &str,
        config: &Value,
    ) -> Result<CniPluginOutput> {
        let netns = format!("/run/netns/{}", container.netns());
        let variables = [
            ("CNI_COMMAND", command),
            ("CNI_CONTAINERID", container.netns()),
            ("CNI_NETNS", &netns),
            ("CNI_IFNAME", ifname),
        ];
        self.run(
            config["type"].as_str().context("no type")?,
            &variables,
            config,
        )
    }

    /// Creates and attaches a container. Returns it with its address.
    ///
    /// # Errors
    /// If the plugin fails.
    pub fn attached(&self, name: &str) -> Result<(Container, Ipv4Addr)> {
        let container = self.host.container(name)?;
        let result = self
            .call("ADD", &container, "eth0", &config("1.0.0"))?
            .ok()?;
        Ok((container, address(&result)?))
    }

    /// Returns the file names of the requests that the plugin has saved while no daemon ran.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn saved_requests(&self) -> Result<Vec<String>> {
        let directory = self.host.data_dir().join("cni");
        if !directory.exists() {
            return Ok(Vec::new());
        }
        fs::read_dir(directory)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }
}

/// Returns the directory with the plugins of the CNI project.
fn reference_plugins() -> Result<PathBuf> {
    let path = std::env::var("CNI_PATH").unwrap_or_default();
    let directories = path.split(':').chain(["/usr/lib/cni", "/opt/cni/bin"]);
    let mut found = directories
        .map(PathBuf::from)
        .filter(|directory| directory.join("portmap").exists());
    let missing = "has no plugin portmap: apt-get install containernetworking-plugins";
    found.next().ok_or_else(|| anyhow::anyhow!(missing))
}

/// Calls `work` for all items at the same moment, each on a thread of its own.
///
/// # Errors
/// With the first error.
pub fn at_once<T: Sync, R: Send>(
    items: &[T],
    work: impl Fn(&T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let start = std::sync::Barrier::new(items.len());
    std::thread::scope(|scope| {
        let threads: Vec<_> = items
            .iter()
            .map(|item| {
                scope.spawn(|| {
                    start.wait();
                    work(item)
                })
            })
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().ok().context("a thread has panicked")?)
            .collect()
    })
}

/// Smallest configuration of a network.
pub fn config(version: &str) -> Value {
    json!({"cniVersion": version, "name": "weave", "type": "weave-net"})
}

/// First address in a result.
///
/// # Errors
/// If there is none.
pub fn address(result: &Value) -> Result<Ipv4Addr> {
    let cidr = result["ips"][0]["address"]
        .as_str()
        .or(result["ip4"]["ip"].as_str());
    let (address, _) = cidr
        .and_then(|cidr| cidr.split_once('/'))
        .with_context(|| result.to_string())?;
    Ok(address.parse()?)
}
