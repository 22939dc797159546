//! Docker engine behind weave's Docker API proxy.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::engine::{Engine, GATEWAY, directory};
use crate::lab::Host;
use crate::process::{self, LIMIT, Output};

/// Image and command of a container that keeps running.
pub const SLEEP: [&str; 3] = ["box", "sleep", "100000"];
/// Command that prints the container's address on the interface `ethwe`.
pub const INTERFACE: [&str; 7] = ["ip", "-4", "-o", "address", "show", "dev", "ethwe"];

/// Docker engine and the proxy in front of it.
#[derive(Debug)]
pub struct ProxiedEngine<'a> {
    /// Engine, for commands that do not use the proxy.
    pub engine: Engine<'a>,
}

impl<'a> ProxiedEngine<'a> {
    /// Starts an engine with Docker's bridge. The proxy is started by [`ProxiedEngine::launch`].
    ///
    /// # Errors
    /// As [`Engine::start`].
    pub fn start(host: &'a Host) -> Result<Self> {
        Engine::start(host).map(|engine| Self { engine })
    }

    /// Launches the daemon with the proxy, and with WeaveDNS at the address of Docker's bridge.
    ///
    /// # Errors
    /// If the daemon does not start.
    pub fn launch(&self, args: &[&str]) -> Result<()> {
        let listen = format!("--dns-listen-address={GATEWAY}:53");
        let all = [&[listen.as_str(), "--resolv-conf=/dev/null"], args].concat();
        self.engine.launch(&all)
    }

    /// Stops the daemon and checks that the proxy's socket has been removed.
    ///
    /// # Errors
    /// If the command fails or the socket still exists.
    pub fn stop(&self) -> Result<()> {
        self.engine.weave(&["stop"])?.ok()?;
        ensure!(!self.socket().exists(), "the proxy's socket still exists");
        Ok(())
    }

    /// Returns the path of the proxy's socket.
    pub fn socket(&self) -> PathBuf {
        self.engine.host().run_dir().join("weave.sock")
    }

    /// Returns a directory for files of the test.
    ///
    /// # Errors
    /// If the directory does not exist.
    pub fn files(&self) -> Result<PathBuf> {
        directory(self.engine.host())
    }

    /// Returns a command that will run on the host with the proxy in `DOCKER_HOST`.
    ///
    /// # Errors
    /// If the network namespace does not exist.
    pub fn proxied_command(&self, program: &str) -> Result<Command> {
        let mut command = self.engine.host().command(program)?;
        command
            .env("DOCKER_HOST", format!("unix://{}", self.socket().display()))
            // The classic builder needs no additional program.
            .env("DOCKER_BUILDKIT", "0");
        Ok(command)
    }

    /// Returns the command `docker ARGS…` with the proxy in `DOCKER_HOST`.
    ///
    /// # Errors
    /// If the network namespace does not exist.
    pub fn command(&self, args: &[&str]) -> Result<Command> {
        let mut command = self.proxied_command("docker")?;
        command.args(args);
        Ok(command)
    }

    /// Runs `docker ARGS…` through the proxy.
    ///
    /// # Errors
    /// If the command cannot be started or exceeds its time limit. A non-zero exit status is not an
    /// error.
    pub fn docker(&self, args: &[&str]) -> Result<Output> {
        process::run(&mut self.command(args)?, LIMIT)
    }

    /// Runs `docker ARGS…` through the proxy, with `input` as its standard input.
    ///
    /// # Errors
    /// As [`ProxiedEngine::docker`].
    pub fn with_input(&self, args: &[&str], input: &str) -> Result<Output> {
        let file = self.files()?.join("input");
        fs::write(&file, input)?;

        let mut command = self.proxied_command("sh")?;
        command
            .args(["-c", r#"exec docker "$@" < "$0""#])
            .arg(file)
            .args(args);
        process::run(&mut command, LIMIT)
    }

    /// Runs the command `args` in a container of the image `box`, and returns its output.
    ///
    /// # Errors
    /// If the command fails.
    pub fn run(&self, options: &[&str], args: &[&str]) -> Result<String> {
        self.docker(&[&["run", "--rm"], options, &["box"], args].concat())?
            .ok()
    }

    /// Runs `docker run --detach --name NAME OPTIONS…` with [`SLEEP`].
    ///
    /// # Errors
    /// If the container does not start.
    pub fn run_detached(&self, name: &str, options: &[&str]) -> Result<()> {
        let all = [&["run", "--detach", "--name", name], options, &SLEEP].concat();
        self.docker(&all)?.ok().map(drop)
    }

    /// Runs `docker inspect --format FORMAT NAME` through the proxy.
    ///
    /// # Errors
    /// If the command fails.
    pub fn inspect(&self, name: &str, format: &str) -> Result<String> {
        let output = self.docker(&["inspect", "--format", format, name])?.ok()?;
        Ok(output.trim().to_owned())
    }

    /// Returns the container's IPv4 addresses with prefix lengths, in the order of `weave ps`.
    ///
    /// # Errors
    /// If `weave ps` fails.
    pub fn cidrs(&self, name: &str) -> Result<Vec<String>> {
        let line = self.engine.weave(&["ps", name])?.ok()?;
        Ok(line
            .split_whitespace()
            .skip(2)
            .filter(|address| !address.contains(':'))
            .map(str::to_owned)
            .collect())
    }

    /// Returns the container's only address, with its prefix length.
    ///
    /// # Errors
    /// If the container has no address, or several.
    pub fn cidr(&self, name: &str) -> Result<String> {
        let cidrs = self.cidrs(name)?;
        ensure!(cidrs.len() == 1, "{name} has the addresses {cidrs:?}");
        cidrs
            .into_iter()
            .next()
            .context("the container has no address")
    }

    /// Sends an HTTP request through the proxy with [`raw`].
    ///
    /// # Errors
    /// Like [`raw`].
    pub fn raw(&self, request: impl AsRef<[u8]>) -> Result<String> {
        raw(&self.socket(), request)
    }

    /// Sends a POST request with a JSON body. Returns status and body of the response.
    ///
    /// # Errors
    /// As [`ProxiedEngine::raw`].
    pub fn post(&self, path: &str, body: &str) -> Result<(u16, String)> {
        let length = body.len();
        let request = format!(
            "POST {path} HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n\
             {body}"
        );
        response(&self.raw(request)?)
    }
}

/// Returns the status code and the body of an HTTP response.
///
/// # Errors
/// If the response has no header or no status code.
pub fn response(text: &str) -> Result<(u16, String)> {
    let (head, body) = text
        .split_once("\r\n\r\n")
        .context("the response has no header")?;
    let status = head
        .split(' ')
        .nth(1)
        .context("the response has no status code")?;
    Ok((status.parse()?, body.to_owned()))
}

/// Sends an HTTP request unchanged. Returns everything that is received until the connection is
/// closed.
///
/// # Errors
/// If there is no response, or the connection is not closed.
pub fn raw(socket: &Path, request: impl AsRef<[u8]>) -> Result<String> {
    read_all(send(socket, request.as_ref())?)
}

/// Like [`raw`], but then closes the sending side, which ends the input of a hijacked connection.
/// Docker 28 would cancel any other request.
///
/// # Errors
/// As [`raw`].
pub fn raw_with_input(socket: &Path, request: &str) -> Result<String> {
    let stream = send(socket, request.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    read_all(stream)
}

fn send(socket: &Path, request: &[u8]) -> Result<UnixStream> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(request)?;
    Ok(stream)
}

fn read_all(mut stream: UnixStream) -> Result<String> {
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}
