//! The commands of README.md and docs/tutorials/getting-started.md, run as they are printed.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use weave_tests::lab::{Lab, Plan, repository};
use weave_tests::process::{self, LIMIT, wait_for};
use weave_tests::release::Release;
use weave_tests::systemd::Systemd;

/// Placeholder for any text in a line, or for any lines.
const ANY: &str = "…";
/// Beginning of the lines that only a slow machine prints.
const PROGRESS: &str = "Waiting for ";
/// Script that makes the images of the documents from busybox, because a lab has no registry.
const IMAGES: &str = r#"
mkdir -p /tmp/root/bin /tmp/root/www; cd /tmp/root
cp "$(command -v busybox)" bin/busybox; ln -s busybox bin/wget
echo '<title>Welcome to nginx!</title>' > www/index.html
tar -c . | docker import - busybox
tar -c . | docker import --change 'CMD ["busybox", "httpd", "-f", "-p", "0.0.0.0:80", "-h", "/www"]' - nginx"#;

/// Command in a `console` block.
struct Step {
    /// 0 for `host1#`, 1 for `host2#`.
    host: usize,
    command: String,
    output: Vec<String>,
}

fn blocks(document: &str, language: &str) -> Result<Vec<String>> {
    let text = fs::read_to_string(repository().join(document))?;
    let blocks = text.split("```").skip(1).step_by(2);
    Ok(blocks
        .filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'))
        .map(str::to_owned)
        .collect())
}

fn steps(document: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    for line in blocks(document, "console")?.concat().lines() {
        let mut prompts = ["host1# ", "host2# "].into_iter().enumerate();
        match prompts.find_map(|(host, prompt)| Some((host, line.strip_prefix(prompt)?))) {
            Some((host, command)) => steps.push(Step {
                host,
                command: command.replace("amd64", weave_image::HOST_ARCH),
                output: Vec::new(),
            }),
            None => steps
                .last_mut()
                .context("output without a command")?
                .output
                .push(single_spaces(line)),
        }
    }
    ensure!(steps.len() >= 7, "{document} has only {} commands", steps.len());
    Ok(steps)
}

/// Removes differences in the width of columns.
fn single_spaces(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((start, rest)) = pattern.split_once(ANY) else {
        return pattern == line;
    };
    let ends = |tail: &str| {
        (0..=tail.len())
            .filter_map(|at| tail.get(at..))
            .any(|end| line_matches(rest, end))
    };
    line.strip_prefix(start).is_some_and(ends)
}

fn lines_match(patterns: &[String], lines: &[String]) -> bool {
    match (patterns, lines) {
        ([any, rest @ ..], _) if any == ANY => (0..=lines.len()).any(|at| lines_match(rest, &lines[at..])),
        ([pattern, patterns @ ..], [line, lines @ ..]) => {
            line_matches(pattern, line) && lines_match(patterns, lines)
        }
        _ => patterns.is_empty() && lines.is_empty(),
    }
}

/// Boots two hosts with Docker, and puts the package into root's home on both.
fn hosts<'a>(lab: &'a Lab, package: &Path) -> Result<[Systemd<'a>; 2]> {
    let names = format!(
        "127.0.0.1 localhost\n{} host1\n{} host2\n",
        lab.host(1)?.address(),
        lab.host(2)?.address()
    );
    let boot = |number: usize| -> Result<Systemd<'a>> {
        let host = Systemd::boot_without_weave(lab.host(number)?)?;
        host.sh(&format!(
            "hostname host{number}; mkdir /var/lib/home; systemctl start docker; {IMAGES}"
        ))?;
        fs::write(host.file("/etc/hosts")?, &names)?;
        fs::copy(
            package,
            host.file("/var/lib/home")?
                .join(package.file_name().context("no name")?),
        )?;
        Ok(host)
    };
    Ok([boot(1)?, boot(2)?])
}

/// Runs a step. `invitation` is the last line that `weave invite` has printed.
fn run(hosts: &[Systemd<'_>; 2], step: &Step, invitation: &mut String) -> Result<()> {
    let host = &hosts[step.host];
    let command = if step.command.starts_with("weave join") {
        invitation.clone()
    } else {
        step.command.clone()
    };
    // A busy machine may be slower than the documents expect, so a step is undone and repeated until it fits.
    let undo = match step.command.as_str() {
        command if command.starts_with("weave init") => "weave reset --force",
        command if command.starts_with("weave join") => "weave stop",
        command if command.contains("--name=web") => "docker rm -f web",
        _ => "true",
    };
    wait_for(
        &format!("`{}` to print {:#?}", step.command, step.output),
        LIMIT,
        || {
            let shown =
                process::run_at_terminal(host.command("script")?, &format!("cd /var/lib/home; {command}"))?;
            let lines: Vec<String> = shown
                .stdout
                .lines()
                .filter(|line| !line.starts_with(PROGRESS))
                .map(single_spaces)
                .collect();
            if shown.success() && lines_match(&step.output, &lines) {
                lines
                    .iter()
                    .filter(|line| line.starts_with("weave join"))
                    .for_each(|line| invitation.clone_from(line));
                return Ok(Some(()));
            }
            host.sh(undo)?;
            anyhow::bail!("{shown}")
        },
    )
}

#[test]
#[ignore = "needs root, dpkg"]
fn the_sessions_of_readme_and_getting_started_print_what_they_show() {
    Plan::mesh(2).test("documents", |lab: &Lab| {
        let (short, long) = (steps("README.md")?, steps("docs/tutorials/getting-started.md")?);
        // README's session is the beginning of the other one, so one run proves both.
        for (short, long) in short.iter().zip(&long) {
            let is_same =
                (short.host, &short.command, &short.output) == (long.host, &long.command, &long.output);
            ensure!(
                is_same,
                "README has `{}`, getting-started.md `{}`",
                short.command,
                long.command
            );
        }
        ensure!(short.len() <= long.len());
        let release = Release::make(lab.host(1)?, "deb", 1)?;
        let hosts = hosts(lab, &release.file(".deb")?)?;
        let mut invitation = String::new();
        long.iter()
            .try_for_each(|step| run(&hosts, step, &mut invitation))
    });
}

#[test]
#[ignore = "needs root"]
fn the_line_for_developers_launches_the_fast_path() {
    Plan::mesh(1).test("fromsource", |lab: &Lab| {
        let (host, script) = (lab.host(1)?, blocks("README.md", "sh")?.concat());
        ensure!(
            script.contains("cargo xtask build-ebpf && weave-ctl launch"),
            "{script}"
        );
        let mut shell = host.command("sh")?;
        // Everything is built already, unless Cargo has to wait for another run.
        process::run(shell.args(["-ec", &script]).current_dir(repository()), 8 * LIMIT)?.ok()?;
        let status = host.weave(&["status"])?.ok()?;
        ensure!(status.contains("Program: loaded"), "{status}");
        Ok(())
    });
}
