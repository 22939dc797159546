//! The starting state "began as Weave Net", from the recording of a two-host cluster in
//! `tests/data/weave-net`.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::{fs, thread};

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::engine::{Engine, directory};
use crate::lab::Host;
use crate::process::{LIMIT, wait_for};

/// Directory of the recording.
pub const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/weave-net");
/// Password of the recorded cluster.
pub const PASSWORD: &str = "the password of Weave Net, which is long enough";
/// Address that `weave expose` gave the first host.
pub const EXPOSED: &str = "10.32.0.1/12";

fn read(name: &str) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(format!(
        "{DATA}/{name}"
    ))?)?)
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
}

/// Leaves the first or second host of a lab as a stopped Weave Net does. Returns the command that
/// migrates it, to which options and peers can be appended.
pub fn leave_behind(host: &Host, engine: Option<&Engine<'_>>) -> Result<String> {
    let name = host.name();
    let peer = host.peer_name();
    host.sh(&format!(
        "ip link add weave address {peer} up type bridge
         ip link add vethwe-bridge mtu 65535 master weave up type veth peer name vethwe-pcap mtu 65535
         iptables-restore --noflush <'{DATA}/iptables'"
    ))?;
    if name == "h1" {
        host.sh(&format!("ip address add {EXPOSED} dev weave"))?;
    }

    let (state, command) = match engine {
        Some(engine) => {
            create_network(engine)?;
            create_container(engine, &[])?;
            (
                directory(host)?.join("weavedb"),
                "weave-ctl migrate --no-fastdp=false".to_owned(),
            )
        }
        None => (
            host.data_dir(),
            format!("WEAVE_PASSWORD='{PASSWORD}' weave-ctl launch"),
        ),
    };

    fs::create_dir_all(&state)?;
    fs::copy(format!("{DATA}/{name}.db"), state.join("weavedata.db"))?;
    Ok(format!(
        "{command} --no-restart --name {peer} --nickname {name}"
    ))
}

/// Creates the container `weave`, as if it had been launched with these further options. It has no
/// program to run.
pub fn create_container(engine: &Engine<'_>, options: &[&str]) -> Result<()> {
    let recorded = read("container.json")?;
    let volume = format!(
        "--volume={}/weavedb:/weavedb",
        directory(engine.host())?.display()
    );

    let mut args = vec!["create", "--name=weave", "--net=host", "--restart=always"];
    args.extend([&volume, "--volume=/etc:/var/run/weave/etc"]);
    args.extend(texts(&recorded["Config"]["Env"]).flat_map(|variable| ["--env", variable]));
    args.extend(["box", recorded["Path"].as_str().context("no program")?]);
    args.extend(options);
    args.extend(texts(&recorded["Args"]));
    engine.docker(&args)?.ok().map(drop)
}

/// Creates Docker's network `weave`. Docker keeps the plugin's responses, so they are the recorded
/// ones.
fn create_network(engine: &Engine<'_>) -> Result<()> {
    let directory = directory(engine.host())?;
    let socket = directory.join("plugins/weavemesh.sock");
    let listener = UnixListener::bind(&socket)?;
    let responses = read("plugin.json")?;

    thread::spawn(move || {
        listener
            .incoming()
            .try_for_each(|stream| respond(&stream?, &responses))
    });

    engine.sh(&format!(
        "curl --fail --silent --show-error --unix-socket '{}/docker.sock' --header 'Content-Type: application/json' \
         --data '@{DATA}/network.json' --noproxy docker http://docker/networks/create",
        directory.display()
    ))?;
    Ok(fs::remove_file(socket)?)
}

fn respond(mut stream: &UnixStream, responses: &Value) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("Content-Length: "));
    reader.read_exact(&mut vec![0; length.unwrap_or("0").parse()?])?;

    let path = head
        .first()
        .and_then(|line| line.split(' ').nth(1))
        .context("no request")?;
    let body = responses
        .get(path)
        .map_or_else(|| "{}".to_owned(), Value::to_string);
    Ok(write!(stream, "HTTP/1.0 200 OK\r\n\r\n{body}")?)
}

/// Moves a connected cluster from its password to host keys.
pub fn switch_to_keys(admin: &Host) -> Result<()> {
    admin.weave(&["init"])?.ok()?;
    wait_enrolled(admin)?;
    admin.weave(&["lock"])?.ok().map(drop)
}

/// Waits until all peers have a key, as the migration guide asks before `weave lock`.
fn wait_enrolled(admin: &Host) -> Result<()> {
    wait_for("all hosts to enrol", LIMIT, || {
        let hosts = admin
            .report()?
            .cluster
            .context("the admin has no key")?
            .hosts;
        Ok(hosts.iter().all(|host| !host.key.is_empty()).then_some(()))
    })
}

fn launch_command(host: &Host) -> String {
    format!(
        "WEAVE_PASSWORD='{PASSWORD}' weave-ctl launch --no-restart --name {}",
        host.peer_name()
    )
}

/// Waits until each member is connected to the admin and to all other members.
fn wait_connected(members: &[Engine<'_>]) -> Result<()> {
    members
        .iter()
        .map(Engine::host)
        .try_for_each(|host| host.wait_connections(members.len(), "established"))
}

/// Like [`crate::compose::create_cluster`], but the first two members began as Weave Net.
pub fn migrate_cluster(admin: &Host, members: &[Engine<'_>]) -> Result<()> {
    for (position, member) in members.iter().enumerate() {
        let command = match position {
            0 | 1 => leave_behind(member.host(), Some(member))?,
            _ => launch_command(member.host()),
        };
        member.sh(&format!("{command} {}", admin.address()))?;
    }

    let others: Vec<_> = members
        .iter()
        .map(|member| member.host().address().to_string())
        .collect();
    admin.sh(&format!("{} {}", launch_command(admin), others.join(" ")))?;
    wait_connected(members)?;

    switch_to_keys(admin)?;
    wait_connected(members)
}
