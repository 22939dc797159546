//! `weave run`: `docker run --detach` through the daemon's Docker API proxy, which attaches the
//! container to the network before its command begins.
//!
//! The command existed in the first releases of Weave Net. Output and exit status are those of
//! `docker run`.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use weave_client::env::proxy_addresses;
use weave_operations::address;

use super::{Env, Failure, block_on};

/// Exit status of `docker run` if no container could be run.
const DOCKER_FAILED: u8 = 125;
const CIDR_VARIABLE: &str = "WEAVE_CIDR";

/// Run a new Docker container on the network, in the background
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    after_help = "Addresses are given as in 'weave attach', and a named network as network:NAME. All other arguments are passed to 'docker run --detach'; with \
    --detach=false the container runs in the foreground. Its command starts once the container has its \
    addresses, which are also added to its hosts file and to WeaveDNS.\n\n\
    Examples:\n  weave run --name c1 busybox top\n  C=$(weave run net:10.40.1.0/24 -ti ubuntu) && docker attach $C\n  \
    weave run --detach=false --rm -ti ubuntu"
)]
pub(crate) struct RunArgs {
    /// Do not add a name to WeaveDNS, and do not change the container's nameservers
    #[arg(long)]
    without_dns: bool,
    /// Use WeaveDNS for the container's name and as its nameserver (the default)
    #[arg(long, overrides_with = "without_dns")]
    with_dns: bool,
    /// Add the container's addresses to its hosts file (the default)
    #[arg(long)]
    rewrite_hosts: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Addresses, then the options of 'docker run', the image, and the command
    #[arg(
        required = true,
        trailing_var_arg = true,
        allow_hyphen_values = true,
        value_name = "ADDR ... DOCKER-RUN-ARGS"
    )]
    args: Vec<String>,
}

pub(super) fn run(args: &RunArgs, env: &Env) -> Result<(), Failure> {
    let command = docker_run(args)?;
    let endpoint = block_on(proxy(env))?;

    let error = Command::new("docker")
        .args(command)
        .env("DOCKER_HOST", endpoint)
        .exec();

    let text = match error.kind() {
        io::ErrorKind::NotFound => {
            "'weave run' needs the docker command, which is not installed. Without Docker, create a network namespace with 'ip netns add NAME' and run 'weave attach netns:NAME'".to_owned()
        }
        _ => format!("cannot run docker: {error}"),
    };
    Err(Failure::new(DOCKER_FAILED, text))
}

/// Arguments for `docker`. Options of `weave run` are accepted before and after the addresses.
fn docker_run(args: &RunArgs) -> Result<Vec<String>, Failure> {
    let mut addresses = Vec::new();
    let mut without_dns = args.without_dns;
    let mut rest = args.args.as_slice();

    loop {
        // The syntax is checked here; the proxy parses the addresses again.
        let (_, after) = address::leading(rest)?;
        addresses.extend_from_slice(rest.get(..rest.len() - after.len()).unwrap_or_default());
        let Some((option, others)) = after.split_first() else {
            return Err(crate::usage::error("no image was given"));
        };

        rest = after;
        match option.as_str() {
            "--without-dns" => without_dns = true,
            "--with-dns" => without_dns = false,
            "--rewrite-hosts" => {}
            _ => break,
        }
        rest = others;
    }

    // Docker uses the last `--detach`, so users can override this one with `--detach=false`.
    let mut command = vec!["run".to_owned(), "--detach".to_owned()];

    // Always set WEAVE_CIDR, because even an empty value attaches the container under
    // --no-default-ipalloc. The exception is if the user sets it and gives no addresses: the proxy
    // uses the first value, so this one would override theirs.
    if !addresses.is_empty() || !rest.iter().any(|arg| arg.contains(CIDR_VARIABLE)) {
        command.push(format!("--env={CIDR_VARIABLE}={}", addresses.join(" ")));
    }
    if without_dns {
        command.push("--env=WEAVE_DNS=none".to_owned());
    }

    command.extend_from_slice(rest);
    Ok(command)
}

/// Address of the daemon's proxy, preferably a Unix socket.
async fn proxy(env: &Env) -> Result<String, Failure> {
    let addresses = proxy_addresses(env).await?.unwrap_or_default();
    let socket = addresses
        .iter()
        .find(|address| address.starts_with("unix://"));
    let found = socket.or(addresses.first());

    found.cloned().ok_or_else(|| {
        let text = "'weave run' needs the Docker API proxy, which is not running: see 'weave status'. The daemon starts it, unless --proxy=false or an empty --docker-api is given. Without the proxy, use 'docker run', then 'weave attach'.";
        Failure::new(DOCKER_FAILED, text)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::tests::words;
    use super::*;

    fn docker_args(line: &str) -> Result<Vec<String>, Failure> {
        let parsed = crate::parse(&words(&format!("run {line}"))).unwrap();
        let crate::Command::Run(args) = parsed else {
            panic!("{parsed:?}")
        };

        docker_run(&args)
    }

    #[test]
    fn arguments_for_docker() {
        for (line, expected) in [
            (
                "-d --name c1 busybox top",
                "--env=WEAVE_CIDR= -d --name c1 busybox top",
            ),
            ("network:shop box", "--env=WEAVE_CIDR=network:shop box"),
            (
                "10.2.1.1/24 -t -i box",
                "--env=WEAVE_CIDR=10.2.1.1/24 -t -i box",
            ),
            (
                "--with-dns 10.2.1.1/24 -h a box",
                "--env=WEAVE_CIDR=10.2.1.1/24 -h a box",
            ),
            (
                "10.2.1.1/24 --with-dns -ti box",
                "--env=WEAVE_CIDR=10.2.1.1/24 -ti box",
            ),
            (
                "--without-dns box sh --with-dns",
                "--env=WEAVE_CIDR= --env=WEAVE_DNS=none box sh --with-dns",
            ),
            (
                "--rewrite-hosts ip:10.2.1.1/24 --without-dns box",
                "--env=WEAVE_CIDR=ip:10.2.1.1/24 --env=WEAVE_DNS=none box",
            ),
            (
                "--detach=false --rm box",
                "--env=WEAVE_CIDR= --detach=false --rm box",
            ),
            ("-e WEAVE_CIDR=none busybox", "-e WEAVE_CIDR=none busybox"),
        ] {
            let expected = words(&format!("run --detach {expected}"));
            assert_eq!(docker_args(line).unwrap(), expected, "{line}");
        }

        let two = docker_args("10.2.1.1/24 net:default -ti box sh").unwrap();
        assert_eq!(two[2], "--env=WEAVE_CIDR=10.2.1.1/24 net:default");

        for wrong in [
            "10.2.1.1/24",
            "10.2.1.1/24 --with-dns",
            "net:10.2.1.1/24 box",
        ] {
            assert_eq!(docker_args(wrong).unwrap_err().code, 1, "{wrong}");
        }
    }
}
