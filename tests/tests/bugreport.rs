//! `weave bugreport`: its archive has no secrets, whatever state the daemon is in.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use data_encoding::{BASE64_NOPAD, BASE64URL_NOPAD, HEXLOWER};
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::systemd::Systemd;

/// Part of every secret that the test chooses.
const PLANTED: &str = "planted-5ecret";

/// Script that gives a host secrets, in the right places and in wrong ones. `$s` is [`PLANTED`].
const PLANT: &str = r#"
umask 077; mkdir -p /etc/weave /root/.docker /run/secrets/kubernetes.io/serviceaccount; cd /etc/weave
echo "$s-kubernetes" > /run/secrets/kubernetes.io/serviceaccount/token
echo '{"auths": {"example.org": {"identitytoken": "'$s-registry'"}}}' > /root/.docker/config.json
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy -keyout key.pem -out cert.pem
echo "$s-old" > password
cat > config.toml <<END
# The password is $s-comment
log-level = "debug"
password-file = "/etc/weave/password"
tls = true
tlscert = "/etc/weave/cert.pem"
tlskey = "/etc/weave/key.pem"
END
cat > /etc/default/weave <<END
WEAVE_ARGS="--password $s-old"
WEAVE_PASSWORD=$s-variable
HTTPS_PROXY=http://user:$s-proxy@proxy.example.org
export API_KEY=$s-invalid-line
END
systemctl start weave
until docker network inspect weave; do sleep 1; done
docker run --detach --net=weave --name=shop --env=KEY=$s-container box sh -c "sleep 1000; : $s-argument""#;

/// Script that makes an archive, and prints its files.
const COLLECT: &str = r#"
cd "$(mktemp -d)"
file=$(WEAVE_PASSWORD=$s-caller ALL_PROXY=http://user:$s-caller@example.org weave-ctl bugreport --timeout=$timeout)
test "$(stat -c %a "$file")" = 600
tar -xzf "$file"; cd weave-bugreport; grep -ra '' ."#;

/// Fails if the text has a secret as it is, in hexadecimal, as a list of bytes, or anywhere inside
/// Base64.
fn check_absent(text: &str, secrets: &[Vec<u8>]) -> Result<()> {
    let text = text.to_lowercase();
    for secret in secrets {
        let mut forms = vec![
            String::from_utf8_lossy(secret).into_owned(),
            HEXLOWER.encode(secret),
            format!("{secret:?}").replace(['[', ']'], ""),
        ];
        for start in 0..3 {
            let groups = secret[start..].as_chunks::<3>().0.as_flattened();
            forms.extend([BASE64_NOPAD.encode(groups), BASE64URL_NOPAD.encode(groups)]);
        }

        for form in forms.iter().map(|form| form.to_lowercase()) {
            let leaks: Vec<_> = text.lines().filter(|line| line.contains(&form)).collect();
            ensure!(leaks.is_empty(), "{form} is in the archive: {leaks:#?}");
        }
    }
    Ok(())
}

/// Session keys never leave the daemon, so the test cannot know them. Fails if anything looks like
/// a key and isn't `public`.
fn check_no_unknown_keys(text: &str, public: &str) -> Result<()> {
    let key = regex::Regex::new(r"[0-9a-fA-F]{40,}|[A-Za-z0-9+/_-]{43}=|\[([0-9]{1,3}, ?){19}")?;
    for line in text.lines() {
        let is_public = key
            .find_iter(line)
            .all(|found| public.contains(found.as_str()));
        ensure!(is_public, "this may be a key: {line}");
    }
    Ok(())
}

fn check_present(text: &str, expected: &[(&str, &str)]) -> Result<()> {
    for (file, part) in expected {
        let prefix = format!("./{file}:");
        let lines: Vec<_> = text
            .lines()
            .filter_map(|line| line.strip_prefix(&prefix))
            .collect();
        ensure!(
            lines.iter().any(|line| line.contains(part)),
            "{file} lacks {part:?}: {lines:#?}"
        );
    }
    Ok(())
}

fn word_after<'a>(text: &'a str, prefix: &str) -> Result<&'a str> {
    let word = text
        .split_whitespace()
        .find_map(|word| word.strip_prefix(prefix));
    word.with_context(|| format!("no {prefix} in {text}"))
}

/// Moves the cluster to host keys. Returns the recovery key, the host's key, a token, and the
/// proxy's TLS key.
fn create_keys(host: &Systemd<'_>) -> Result<Vec<Vec<u8>>> {
    let created = host.sh("weave-ctl init")?;
    let recovery = word_after(&created, "WEAVE-RECOVERY-")?;
    wait_for("the enrolment", LIMIT, || {
        host.sh("weave-ctl hosts | grep ' member '").map(Some)
    })?;

    host.sh("weave-ctl lock")?;
    let invited = host.sh("weave-ctl invite")?;
    let token = word_after(&invited, "WEAVE1-")?;
    host.sh(&format!(
        "for key in WEAVE1-{token} WEAVE-RECOVERY-{recovery}; do weave-ctl connect $key 2>&1 | grep 'is not a peer'; done
         weave-ctl connect weave1-{token} || true"
    ))?;

    let credentials = fs::read(host.file("/var/lib/weave/weave-credentials.json")?)?;
    let credentials: serde_json::Value = serde_json::from_slice(&credentials)?;
    let key = credentials["key"].as_str().context("no host key")?;
    Ok(vec![
        HEXLOWER.decode(recovery.as_bytes())?,
        HEXLOWER.decode(key.as_bytes())?,
        BASE64URL_NOPAD.decode(token.as_bytes())?,
        BASE64_NOPAD.decode(host.sh("sed -n 3p /etc/weave/key.pem")?.trim().as_bytes())?,
    ])
}

#[test]
#[ignore = "needs root"]
fn a_bug_report_has_no_secrets() {
    Plan::mesh(2).without_keys().test("bugreport", |lab: &Lab| {
        let host = Systemd::boot(lab.host(1)?)?;
        let sh = |script: &str| host.sh(&format!("s={PLANTED}; {script}"));
        let collect = |seconds: u32| sh(&format!("timeout={seconds}s; {COLLECT}"));
        host.start_docker()?;
        sh(PLANT)?;
        let peer = lab.host(2)?;
        peer.launch(&[
            &format!("--password={PLANTED}-old"),
            &host.host().address().to_string(),
        ])?;
        peer.wait_connections(1, "established encrypted")?;

        sh("echo $s-next | weave-ctl password change")?;
        let mut secrets = vec![PLANTED.into()];
        let changing = collect(100)?;
        check_absent(&changing, &secrets)?;
        check_present(
            &changing,
            &[
                ("version.txt", "BPF compiler"),
                ("options.txt", "/etc/weave/key.pem"),
                ("index.txt", "doctor.txt: complete"),
                ("paths.txt", "h2"),
                ("report.txt", "PasswordChange"),
                ("kernel/nftables.txt", "weave"),
                ("kernel/settings.txt", "rp_filter"),
                ("log.txt", "DEBU"),
            ],
        )?;

        peer.sh(&format!(
            "echo {PLANTED}-next | {} password change",
            peer.binary().display()
        ))?;
        secrets.extend(create_keys(&host)?);
        let with_keys = collect(100)?;
        check_absent(&with_keys, &secrets)?;
        let members = peer.report()?.cluster.context("no host keys")?.hosts;
        let ids = sh("docker inspect shop; docker network ls --no-trunc; docker version")?;
        check_no_unknown_keys(&with_keys, &format!("{members:?} {ids}"))?;

        sh(r#"systemctl stop weave; echo "password = '$s-misplaced'" >> /etc/weave/config.toml"#)?;
        let stopped = collect(100)?;
        check_absent(&stopped, &secrets)?;
        check_present(
            &stopped,
            &[
                ("index.txt", "report.txt: the command failed"),
                ("log.txt", "DEBU"),
            ],
        )
    });
}

#[test]
#[ignore = "needs root"]
fn a_bug_report_does_not_wait_for_a_hung_daemon_or_replace_a_file() {
    Plan::mesh(1).test("bughung", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        host.sh(&format!("kill -STOP {}", host.reported_pid()?))?;

        let file = host
            .run_dir()
            .with_file_name("report.tar.gz")
            .display()
            .to_string();
        let output = host.weave(&["bugreport", "--timeout=2s", &file])?;
        ensure!(
            output.success() && output.stderr.contains("report.txt: timed out"),
            "{output}"
        );

        host.weave(&["bugreport", &file])?.fails_with(1)?;
        for line in [
            "report.txt: timed out",
            "version.txt: complete",
            "options.txt: complete",
        ] {
            host.sh(&format!("tar -xzOf {file} | grep '{line}'"))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root, ESP"]
fn a_bug_report_has_ipsec_states_without_their_keys() {
    Plan::mesh(2).test("bugesp", |lab: &Lab| {
        lab.launch_all(&["--log-level=debug"])?;
        let host = lab.host(1)?;
        host.wait_connections(1, "established encrypted fastdp")?;

        let states = host.sh("ip xfrm state | grep aead")?;
        let keys = states
            .lines()
            .map(|line| Ok(HEXLOWER.decode(word_after(line, "0x")?.as_bytes())?));
        let keys = keys.collect::<Result<Vec<_>>>()?;

        let text = host.sh(&format!(
            "{} bugreport --timeout=100s - | tar -xzO",
            host.binary().display()
        ))?;
        ensure!(text.contains("aead rfc4106"), "{text}");
        check_absent(&text, &keys)
    });
}
