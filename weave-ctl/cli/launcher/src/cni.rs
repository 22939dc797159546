//! Installs and removes the CNI plugin (control.md 5.1).

use std::fs;
use std::io;
use std::path::Path;

use serde_json::{Value, json};
use weave_cni::directories::{CONFIG, PORTMAP, WEAVE_NET_VERSION};
use weave_os::file::IfFound as _;
use weave_os::file::{remove, replace_durably};

use super::{note, out};

/// Names under which runtimes run the program.
const PLUGINS: [&str; 2] = ["weave-net", "weave-ipam"];
/// CNI version in weave's network configuration.
const VERSION: &str = "1.0.0";
/// Name of Weave Net's program, without its version.
const OLD_PROGRAM: &str = "weave-plugin-";
/// Network configuration of Weave Net before 2.5.
const OLD_CONFIG: &str = "10-weave.conf";

/// Installs the plugin, and writes its network configuration unless one already exists.
///
/// # Errors
/// If this binary was built without the plugin, or a file can't be written.
pub fn install(conf_dir: &Path, bin_dir: &Path) -> io::Result<()> {
    install_program(bin_dir)?;
    remove(&conf_dir.join(OLD_CONFIG))?;

    let config = conf_dir.join(CONFIG);
    if let Some(completed) = with_capabilities(&config) {
        replace(&config, completed.as_bytes(), 0o644)?;
    } else if config.exists() {
        let config = config.display();
        note(&format!("{config} already exists and was left unchanged"));
    } else {
        // Write the configuration last, because runtimes call the plugin as soon as it exists.
        replace(&config, default_config().as_bytes(), 0o644)?;
    }

    if !bin_dir.join(PORTMAP).exists() {
        note(&format!(
            "{} has no plugin \"{PORTMAP}\", which the configuration needs: install the standard CNI plugins there \
             (Debian: apt-get install containernetworking-plugins, in /usr/lib/cni)",
            bin_dir.display()
        ));
    }
    Ok(())
}

fn install_program(bin_dir: &Path) -> io::Result<()> {
    let program = weave_embedded::RUNTIME_PLUGIN
        .bytes()
        .map_err(io::Error::other)?;
    for name in PLUGINS {
        replace(&bin_dir.join(name), &program, 0o755)?;
    }
    Ok(())
}

/// Replaces Weave Net's plugin if it is installed, because it supports neither labels nor named
/// networks.
pub(crate) fn upgrade(conf_dir: &Path, bin_dir: &Path) -> io::Result<()> {
    let target = match fs::read_link(bin_dir.join(PLUGINS[0])) {
        // Weave Net's plugin is a link, and weave's is not.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::InvalidInput
            ) =>
        {
            return Ok(());
        }
        target => target?,
    };
    if !target.to_string_lossy().contains(OLD_PROGRAM) {
        return Ok(());
    }

    note("Replacing Weave Net's CNI plugin:");
    let config = conf_dir.join(CONFIG);
    if let Some(completed) = with_capabilities(&config) {
        replace(&config, completed.as_bytes(), 0o644)?;
    }
    install_program(bin_dir)
}

/// If `file` is Weave Net's standard configuration, returns its text with the capabilities of
/// weave's plugin added. The CNI version is left unchanged, so that Weave Net can still use the
/// file.
fn with_capabilities(file: &Path) -> Option<String> {
    let mut config: Value = serde_json::from_slice(&fs::read(file).ok()?).ok()?;
    if config["cniVersion"] != WEAVE_NET_VERSION {
        return None;
    }

    let plugin = config.pointer_mut("/plugins/0")?;
    if *plugin != json!({"name": "weave", "type": PLUGINS[0], "hairpinMode": plugin["hairpinMode"]})
    {
        return None;
    }
    plugin["capabilities"] = capabilities();
    Some(format!("{config:#}\n"))
}

/// Lowers the CNI version in weave's network configuration to the one that Weave Net supports.
/// Weave Net would not rewrite the file itself, and its plugin rejects newer versions.
pub(crate) fn downgrade(conf_dir: &Path) -> io::Result<()> {
    let file = conf_dir.join(CONFIG);
    // A file that is not JSON is not ours.
    let content = fs::read(&file).if_found()?.unwrap_or_default();
    let Ok(mut config) = serde_json::from_slice::<Value>(&content) else {
        return Ok(());
    };

    // Recognise our own file by the missing plugin name, which Weave Net and its forks always set.
    let plugin = &config["plugins"][0];
    let is_ours = plugin["type"] == PLUGINS[0] && plugin["name"].is_null();
    if !is_ours || config["cniVersion"] != VERSION {
        return Ok(());
    }

    config["cniVersion"] = WEAVE_NET_VERSION.into();
    replace(&file, format!("{config:#}\n").as_bytes(), 0o644)
}

fn capabilities() -> Value {
    json!({"ips": true, "mac": true, "bandwidth": true, "io.kubernetes.cri.pod-annotations": true})
}

/// Removes the plugin and its network configuration.
///
/// # Errors
/// If a file can't be removed.
pub fn uninstall(conf_dir: &Path, bin_dir: &Path) -> io::Result<()> {
    // Remove the configuration first, so that runtimes stop looking for the plugin.
    let config = conf_dir.join(CONFIG);
    if fs::read_to_string(&config)
        .if_found()?
        .is_some_and(|text| text.contains(PLUGINS[0]))
    {
        remove(&config)?;
    }

    for name in PLUGINS {
        remove(&bin_dir.join(name))?;
    }

    // Also remove Weave Net 2's versioned binaries, which the plugin names used to link to.
    for entry in fs::read_dir(bin_dir).if_found()?.into_iter().flatten() {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(OLD_PROGRAM) {
            remove(&entry.path())?;
        }
    }

    Ok(())
}

fn default_config() -> String {
    let hairpin = std::env::var("HAIRPIN_MODE").map_or(true, |mode| mode != "false");
    let config = json!({
        "cniVersion": VERSION,
        "name": "weave",
        "plugins": [
            {
                "type": PLUGINS[0],
                "hairpinMode": hairpin,
                "capabilities": capabilities(),
            },
            {"type": PORTMAP, "capabilities": {"portMappings": true}, "snat": true},
        ],
    });
    format!("{config:#}\n")
}

/// Writes a file atomically and prints its path.
fn replace(file: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let directory = file.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(directory).map_err(|error| failed("create", directory, &error))?;
    // Runtimes ignore files with unknown extensions, so they never read the temporary file.
    replace_durably(file, content, mode).map_err(|error| failed("write", file, &error))?;
    out(&format!("{}\n", file.display()));
    Ok(())
}

fn failed(action: &str, file: &Path, error: &io::Error) -> io::Error {
    let text = format!("cannot {action} {}: {error}", file.display());
    io::Error::new(error.kind(), text)
}
