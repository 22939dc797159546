//! Tests of the commands and host names of containers created through the Docker API proxy,
//! compared with plain Docker (cli.md 8.5: tests 615, 620, 655, 680).

use std::process::Command;

use anyhow::{Context, Result, ensure};
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{self, LIMIT, wait_for};
use weave_tests::proxied::{INTERFACE, ProxiedEngine, raw};

/// Script that creates images whose program prints its arguments: `nothing` without ENTRYPOINT and
/// CMD, `e` with ENTRYPOINT, `c` with CMD, `ec` with both. The user of the image `user` is not
/// root. `$1` is a directory for temporary files.
const IMAGES: &str = r#"
cd "$1" && cp -r image shown && mkdir -p shown/etc && echo app:x:4711:4711::/:/bin/sh > shown/etc/passwd &&
printf '%s\n' '#!/bin/sh' 'echo "<$0>" "$@"' > shown/bin/show && chmod +x shown/bin/show &&
tar -C shown -cf shown.tar . || exit 1
e='ENTRYPOINT ["show", "of the image", "E"]' c='CMD ["show", "C"]'
docker import shown.tar nothing && docker import -c "$e" shown.tar e && docker import -c "$c" shown.tar c &&
    docker import -c "$e" -c "$c" shown.tar ec && docker import -c "USER app" shown.tar user"#;

/// Script that runs all images with each option and command, and prints exit status and output.
/// Without its tag, a short name may be taken for the start of another image's ID.
const COMBINATIONS: &str = r#"
cd "$1"
for image in nothing e c ec; do
    {
        for option in "" --entrypoint=show; do
            for command in "" "show G"; do
                said=$(docker run --rm --network none $option $image:latest $command 2>&1)
                echo "$? $image $option $command: $said"
            done
        done
    } > "said.$image" &
done
wait
cat said.*"#;

/// Runs the script `COMBINATIONS` in `shell`, and returns its output.
fn run_combinations(mut shell: Command, directory: &str) -> Result<String> {
    process::run(shell.args(["-c", COMBINATIONS, "sh", directory]), LIMIT)?.ok()
}

fn lower_case_error(text: &str) -> String {
    text.replace("No command", "no command")
}

/// Checks that containers run the same command as with plain Docker, for all combinations of entry
/// points and commands in images and requests.
fn check_entry_points_and_commands(world: &ProxiedEngine<'_>) -> Result<()> {
    let directory = world.files()?.display().to_string();
    let direct = run_combinations(world.engine.host().command("sh")?, &directory)?;
    // Make sure that the script works at all. The line has exit status, image, empty option and
    // command, and output.
    ensure!(
        direct
            .lines()
            .any(|line| line == "0 ec  : </bin/show> of the image E show C"),
        "{direct}"
    );

    let through = run_combinations(world.proxied_command("sh")?, &directory)?;
    // The proxy keeps Weave Net's `No command specified`, which newer engines write in lower case.
    ensure!(
        lower_case_error(&through) == lower_case_error(&direct),
        "through the proxy:\n{through}\nwithout it:\n{direct}"
    );

    Ok(())
}

/// Checks that the hosts file is written even if the image's user is not root.
fn check_hosts_file_without_root(world: &ProxiedEngine<'_>) -> Result<()> {
    let script = "busybox id -u; busybox hostname -i; ";
    let all = [
        "run",
        "--rm",
        "user",
        "sh",
        "-c",
        &(script.to_owned() + &INTERFACE.join(" ")),
    ];
    let shown = world.docker(&all)?.ok()?;

    let lines: Vec<&str> = shown.lines().map(str::trim).collect();
    let [user, address, interface] = lines[..] else {
        anyhow::bail!("{shown}");
    };
    ensure!(
        user == "4711" && interface.contains(&format!(" inet {address}/")),
        "{shown}"
    );
    Ok(())
}

/// Returns the body of a chunked HTTP response and the size of its largest chunk.
fn decode_chunked(answer: &str) -> Result<(String, usize)> {
    let (head, mut rest) = answer
        .split_once("\r\n\r\n")
        .context("the response has no header")?;
    ensure!(
        head.starts_with("HTTP/1.1 200 ") && head.contains("Transfer-Encoding: chunked"),
        "{head}"
    );

    let (mut body, mut largest) = (String::new(), 0);
    loop {
        let (size, after) = rest.split_once("\r\n").context("a chunk has no size")?;
        let size = usize::from_str_radix(size, 16)?;
        if size == 0 {
            return Ok((body, largest));
        }

        largest = largest.max(size);
        body += after.get(..size).context("a chunk is incomplete")?;
        rest = after
            .get(size + 2..)
            .context("the response ends after a chunk")?;
    }
}

/// Checks chunks of more than 64 KiB, in responses from Docker and in requests from clients.
fn check_large_chunks(world: &ProxiedEngine<'_>) -> Result<()> {
    let label = format!("--label=large={}", "x".repeat(100_000));
    world
        .docker(&["create", "--name", "large", &label, "nothing", "show"])?
        .ok()?;

    let request =
        "GET /containers/large/json HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n";
    let (body, largest) = decode_chunked(&raw(&world.files()?.join("docker.sock"), request)?)?;
    // Precondition: Docker itself sends such a chunk, because of the large label.
    ensure!(
        largest > 1 << 16,
        "Docker's largest chunk has {largest} bytes"
    );

    let (passed_on, _) = decode_chunked(&world.raw(request)?)?;
    ensure!(
        passed_on == body,
        "the proxy changed the response: {passed_on}"
    );

    // A request passes whose body, an image archive, is a single large chunk.
    let saved = world.files()?.join("saved.tar");
    world
        .docker(&["save", "--output", &saved.display().to_string(), "c:latest"])?
        .ok()?;
    world.docker(&["rmi", "c:latest"])?.ok()?;
    let tar = std::fs::read(&saved)?;
    ensure!(
        tar.len() > 1 << 16,
        "the image has only {} bytes",
        tar.len()
    );

    let head = format!(
        "POST /images/load?quiet=1 HTTP/1.1\r\nHost: docker\r\nContent-Type: application/x-tar\r\n\
         Connection: close\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n",
        tar.len()
    );
    let answer = world.raw([head.as_bytes(), &tar, b"\r\n0\r\n\r\n"].concat())?;
    ensure!(answer.contains("Loaded image: c:latest"), "{answer}");

    let shown = world.docker(&["run", "--rm", "c:latest"])?.ok()?;
    ensure!(shown == "</bin/show> C\n", "{shown}");
    Ok(())
}

/// Checks the host names that containers get from their names and labels, for several options of
/// the proxy.
fn check_host_names(world: &ProxiedEngine<'_>) -> Result<()> {
    let (pattern, replacement) = (
        "--hostname-match=^aws-[0-9]+-(.*)$",
        "--hostname-replacement=my-app-$1",
    );
    let label = "--hostname-from-label=name";

    // Each case is a container name, the value of its label `name` (empty counts as missing) and
    // the expected host name.
    for (options, cases) in [
        (
            &[pattern][..],
            &[("aws-1-one", "", "one"), ("two", "", "two")][..],
        ),
        (&[replacement], &[("three", "", "my-app-three")]),
        (
            &[pattern, replacement],
            &[("aws-1-four", "", "my-app-four"), ("five", "", "five")],
        ),
        (
            &[label],
            &[("six", "other", "other"), ("seven", "", "seven")],
        ),
        (
            &[label, pattern, replacement],
            &[
                ("eight", "aws-2-label", "my-app-label"),
                ("aws-3-nine", "", "my-app-nine"),
            ],
        ),
    ] {
        world.launch(options)?;

        for (name, label, expected) in cases {
            let label = format!("--label=name={label}");
            world.run_detached(name, &["--network", "none", &label])?;
            let names = world
                .docker(&["exec", name, "busybox", "hostname", "-f"])?
                .ok()?;
            ensure!(
                names == format!("{expected}.weave.local\n"),
                "{options:?} {name}: {names}"
            );

            let cidr = world.cidr(name)?;
            let address = cidr
                .split('/')
                .next()
                .context("the container has no address")?;
            wait_for(&format!("{expected} in WeaveDNS"), LIMIT, || {
                let found = world.engine.weave(&["dns-lookup", expected])?.ok()?;
                Ok((found == format!("{address}\n")).then_some(()))
            })?;
        }

        world.stop()?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn containers_run_the_same_commands_as_without_the_proxy() {
    Plan::mesh(1).test("proxycommands", |lab: &Lab| {
        let world = ProxiedEngine::start(lab.host(1)?)?;
        let directory = world.files()?.display().to_string();
        world
            .engine
            .host()
            .exec(&["sh", "-c", IMAGES, "sh", &directory])?
            .ok()?;

        world.launch(&[])?;
        check_entry_points_and_commands(&world)?;
        check_hosts_file_without_root(&world)?;
        check_large_chunks(&world)?;
        world.stop()?;
        check_host_names(&world)
    });
}
