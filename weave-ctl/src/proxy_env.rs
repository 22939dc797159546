//! `weave env` and `weave config`: settings that make Docker's client use the proxy (cli.md 4.5).

use weave_client::env::proxy_addresses;

use serde_json::json;

use weave_client::shell;

use super::{Env, Failure, Outcome, note};
use crate::terminal::Format;

/// Attach new Docker containers automatically: eval "$(weave env)"
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  eval \"$(weave env)\"\n  docker run -d --name web nginx\n  eval \"$(weave env --restore)\""
)]
pub(crate) struct EnvArgs {
    #[command(flatten)]
    pub format: Format,
    /// Print the shell commands that restore the previous setting
    #[arg(long)]
    pub restore: bool,
}

/// Print the option that makes a Docker client use the proxy
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  docker $(weave config) run -d --name web nginx")]
pub(crate) struct ConfigArgs {
    #[command(flatten)]
    pub format: Format,
}

pub(super) async fn env(args: EnvArgs, env: &Env) -> Outcome {
    let docker = &env.docker;
    if args.restore {
        let Some(original) = &docker.original else {
            bail!(
                "Nothing to restore. This is most likely because there was no preceding invocation of 'eval $(weave env)' in this shell."
            );
        };
        args.format.print(
            &json!({"DOCKER_HOST": original}),
            &format!("DOCKER_HOST={}\n", shell::quote(original)),
        );
        return Ok(());
    }

    match address(env).await {
        Ok(Some(address)) => {
            note_compose_file();
            args.format.print(
                &json!({"DOCKER_HOST": address}),
                &exports(&address, docker.client.as_deref().unwrap_or_default()),
            );
        }
        Ok(None) => args.format.print(&json!({}), ""),
        Err(failure) if args.format.json => return Err(failure),
        // The output is executed by a shell, so an error must not be printed on standard output.
        Err(failure) => note(failure.text.trim_end()),
    }

    Ok(())
}

/// Prints advice if the current directory has a Compose project that the proxy won't attach. The
/// proxy sends a warning too, but Compose 1 doesn't print it.
fn note_compose_file() {
    let files =
        ["compose", "docker-compose"].map(|name| [format!("{name}.yaml"), format!("{name}.yml")]);

    let overrides = files
        .as_flattened()
        .iter()
        .map(|file| file.replace('.', ".override."));
    if overrides
        .flat_map(std::fs::read_to_string)
        .any(|text| !is_unattached(&text))
    {
        return;
    }

    let unattached = files
        .as_flattened()
        .iter()
        .find(|file| std::fs::read_to_string(file).is_ok_and(|text| is_unattached(&text)));
    if let Some(file) = unattached {
        note(&format!(
            "NOTE: this does not attach the services of {file}. For that, take them down, and add to the file (docs/reference/compose.md):\n  \
             networks: {{default: {{external: true, name: weave}}}}"
        ));
    }
}

/// Returns whether the text of a Compose file mentions neither weave nor a network mode.
fn is_unattached(text: &str) -> bool {
    !text.contains("weave") && !text.contains("network_mode")
}

pub(super) async fn config(format: Format, env: &Env) -> Outcome {
    let address = address(env).await.map_err(|failure| failure.with_code(1))?;
    let address = address.ok_or(Failure::silent(1))?;

    format.print(
        &json!({"DOCKER_HOST": address}),
        &format!("-H={}\n", shell::word(&address)?),
    );
    Ok(())
}

/// Returns the shell commands for `weave env`. They save the current `DOCKER_HOST`, unless it
/// already points to the proxy.
fn exports(address: &str, current: &str) -> String {
    let proxy = shell::quote(address);
    if current == address {
        return format!("export DOCKER_HOST={proxy} \n");
    }

    format!(
        "export DOCKER_HOST={proxy} ORIG_DOCKER_HOST={}\n",
        shell::quote(current)
    )
}

/// First address of the proxy; `None` if the proxy is not running.
async fn address(env: &Env) -> Result<Option<String>, Failure> {
    let all = proxy_addresses(env).await?;
    Ok(all.and_then(|all| all.into_iter().next()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_commands() {
        let a = "unix:///a";
        let b = "tcp://b:1";

        assert_eq!(
            exports(a, b),
            "export DOCKER_HOST=unix:///a ORIG_DOCKER_HOST=tcp://b:1\n"
        );
        assert_eq!(
            exports(a, ""),
            "export DOCKER_HOST=unix:///a ORIG_DOCKER_HOST=\n"
        );
        assert_eq!(exports(a, a), "export DOCKER_HOST=unix:///a \n");
    }

    #[test]
    fn a_shell_takes_no_value_for_a_command() -> std::io::Result<()> {
        for value in [
            "a;echo b",
            "$(echo a)",
            "`echo a`",
            "a'b\"c\\",
            "a\necho b",
            "~",
            "a PATH=b",
            "a * b",
        ] {
            let script = r#"eval "$0"; printf %s "$DOCKER_HOST|$ORIG_DOCKER_HOST""#;
            let printed = exports(value, &format!("x{value}"));
            let output = std::process::Command::new("sh")
                .args(["-c", script, &printed])
                .output()?;

            assert_eq!(
                String::from_utf8_lossy(&output.stdout),
                format!("{value}|x{value}")
            );
            assert!(shell::word(value).is_err(), "{value}");
        }

        Ok(())
    }
}
