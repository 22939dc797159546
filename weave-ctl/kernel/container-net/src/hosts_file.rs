//! `/etc/hosts` of a container, with its addresses on the weave network (control.md 4.6).
//!
//! weave either replaces the whole file (`text` and `rewrite`), or changes single lines of the file
//! that Docker has written (`edit` and `HostsFileLines`). `StaticHost` is an entry that the user
//! has added with `--add-host`.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use weave_process::problems::ContainerFeature;
use weave_types::text::Append as _;

use crate::container_file;

/// The effect and the advice to report if a container's hosts file cannot be updated.
pub const FEATURE: ContainerFeature = ContainerFeature {
    effect: "the host name may not resolve to the weave address",
    advice: "let weave write to Docker's data directory, and restart the container",
};

/// The localhost entries with which every generated hosts file ends.
const LOCALHOST: &str = "
# default localhost entries
127.0.0.1       localhost
::1             ip6-localhost ip6-loopback
fe00::0         ip6-localnet
ff00::0         ip6-mcastprefix
ff02::1         ip6-allnodes
ff02::2         ip6-allrouters
# created by Weave - END
";

/// Additional entry of the hosts file, given by `--add-host NAME:ADDR`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaticHost {
    /// Host name.
    pub name: String,
    /// IP address.
    pub address: IpAddr,
}

impl std::str::FromStr for StaticHost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // Only the first colon is a separator: IPv6 addresses contain colons.
        let (name, address) = text
            .split_once(':')
            .ok_or_else(|| "expected NAME:ADDRESS".to_owned())?;
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_graphic() && c != '#') {
            return Err(format!("\"{name}\" is not a valid host name"));
        }

        let address = address
            .parse()
            .map_err(|_| format!("\"{address}\" is not an IP address"))?;
        Ok(Self {
            name: name.to_owned(),
            address,
        })
    }
}

/// Returns the contents of the hosts file. `fqdn` is the container's fully qualified name without a
/// trailing dot, and `hostname` is its first label.
#[must_use]
pub fn text(
    addresses: &[IpAddr],
    fqdn: Option<&str>,
    hostname: &str,
    hosts: &[StaticHost],
) -> String {
    let mut text = "# created by Weave - BEGIN\n# container hostname\n".to_owned();
    let names = match fqdn {
        Some(fqdn) if fqdn != hostname => format!("{fqdn} {hostname}"),
        _ => hostname.to_owned(),
    };
    for address in addresses {
        writeln!(text, "{:<15} {names}", address.to_string());
    }

    text.push_str("\n# static names added with --add-host\n");
    for host in hosts {
        writeln!(text, "{:<15}  {}", host.address.to_string(), host.name);
    }

    text.push_str(LOCALHOST);
    text
}

/// Reads the hosts file of a container. The container can write to it, so don't trust the contents.
///
/// # Errors
/// Fails if the file is not a regular file, is too large, or cannot be read.
pub fn read(path: &Path) -> io::Result<String> {
    container_file::read(path)
}

/// Changes the lines of a hosts file in place, so that Docker can go on updating it.
///
/// # Errors
/// If the file is not a regular file, or cannot be read or written.
pub fn edit(path: &Path, change: impl FnOnce(&mut HostsFileLines)) -> io::Result<()> {
    let text = read(path)?;
    let mut lines = HostsFileLines(text.lines().map(str::to_owned).collect());
    change(&mut lines);
    if !text.lines().eq(&lines.0) {
        container_file::write(path, &(lines.0.join("\n") + "\n"))?;
    }
    Ok(())
}

/// The lines of a hosts file that Docker has written. Such a file ends with a line
/// `ADDRESS<tab>NAMES` for each address of the container.
#[derive(Debug)]
pub struct HostsFileLines(Vec<String>);

impl HostsFileLines {
    /// Rewrites `::ffff:ADDRESS` as the plain IPv4 address. Docker 28 uses the IPv4-mapped form for
    /// addresses that come from an IPAM plugin.
    pub fn unmap(&mut self, address: IpAddr) {
        let mapped = format!("::ffff:{address}\t");
        for line in &mut self.0 {
            if let Some(names) = line.strip_prefix(&mapped) {
                *line = format!("{address}\t{names}");
            }
        }
    }

    /// Makes sure that an address of the container has exactly one line. Docker 28 takes the
    /// IPv4-mapped form for IPv6, and so writes none if the container has turned IPv6 off. Other
    /// engines may add theirs after this one.
    pub fn ensure(&mut self, address: IpAddr, names: &str) {
        let line = format!("{address}\t{names}");

        self.unmap(address);
        match self.0.iter().filter(|other| **other == line).count() {
            0 => self.0.push(line),
            1 => {}
            _ => self.remove(address),
        }
    }

    /// Removes the line for an address of the container. Docker can't remove it itself, because it
    /// no longer recognises the line after [`Self::unmap`].
    pub fn remove(&mut self, address: IpAddr) {
        if let Some(position) = self.position(address) {
            self.0.remove(position);
        }
    }

    /// Returns whether an address has a line.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.position(address).is_some()
    }

    fn position(&self, address: IpAddr) -> Option<usize> {
        let start = format!("{address}\t");
        self.0.iter().rposition(|line| line.starts_with(&start))
    }
}

/// Returns the first address of a name in the text of a hosts file.
#[must_use]
pub fn address_of(text: &str, name: &str) -> Option<IpAddr> {
    text.lines().find_map(|line| {
        let mut words = line
            .split('#')
            .next()
            .unwrap_or_default()
            .split_whitespace();
        let address = words.next()?.parse().ok()?;
        words.any(|word| word == name).then_some(address)
    })
}

/// Writes the text to the file that is bind-mounted into the container, then replaces the file on
/// the host by a copy. The container sees the new text, and later changes by Docker, which opens
/// the file by its name, affect only the copy.
///
/// # Errors
/// If the file is not a regular file, or cannot be written.
pub fn rewrite(path: &Path, text: &str) -> io::Result<()> {
    let mode = container_file::write(path, text)?.permissions().mode();
    fs::remove_file(path)?;
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode & 0o777)
        .open(path)?
        .write_all(text.as_bytes())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_containers_own_name_gets_one_line() {
        let own = "10.32.0.1\tme";

        for written in [vec![], vec![own], vec![own, "::ffff:10.32.0.1\tme"]] {
            let mut lines = HostsFileLines(written.iter().map(ToString::to_string).collect());
            lines.ensure([10, 32, 0, 1].into(), "me");

            assert_eq!(lines.0, [own], "{written:?}");
        }
    }

    #[test]
    fn format_is_that_of_weave_net() {
        let addresses = ["10.32.0.5", "192.168.100.200"].map(|a| a.parse().unwrap());
        let hosts = ["db:10.0.0.7", "six:fd00::7"].map(|h| h.parse().unwrap());

        let whole = text(&addresses, Some("web.weave.local"), "web", &hosts);
        let expected = "# created by Weave - BEGIN
# container hostname
10.32.0.5       web.weave.local web
192.168.100.200 web.weave.local web

# static names added with --add-host
10.0.0.7         db
fd00::7          six

# default localhost entries
127.0.0.1       localhost
";

        assert!(whole.starts_with(expected), "{whole}");
        assert!(whole.ends_with("ff02::2         ip6-allrouters\n# created by Weave - END\n"));
        assert!(text(&addresses, None, "web", &[]).contains("10.32.0.5       web\n"));
    }

    #[test]
    fn finds_the_first_address_of_a_name() {
        let text = "# 10.0.0.1 a\n127.0.0.1\tlocalhost\n172.17.0.1 host.docker.internal b # c\nx b\n10.0.0.2 b\n";

        for (name, address) in [
            ("host.docker.internal", Some("172.17.0.1")),
            ("b", Some("172.17.0.1")),
            ("a", None),
            ("c", None),
        ] {
            let found = address_of(text, name).map(|a| a.to_string());
            assert_eq!(found.as_deref(), address, "{name}");
        }
    }

    #[test]
    fn invalid_static_hosts_are_refused() {
        for bad in [
            "db",
            ":10.0.0.1",
            "db:",
            "db:host-gateway",
            "d b:10.0.0.1",
            "d\nb:10.0.0.1",
            "#:::1",
        ] {
            assert!(bad.parse::<StaticHost>().is_err(), "{bad}");
        }
    }

    #[test]
    fn an_open_file_is_changed_in_place_and_later_writes_go_to_a_copy() {
        use std::io::Read as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        fs::write(&path, "127.0.0.1 a much longer text than what is to come\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let mut seen = fs::File::open(&path).unwrap();

        rewrite(&path, "new\n").unwrap();
        OpenOptions::new()
            .append(true)
            .open(&path)
            .unwrap()
            .write_all(b"docker\n")
            .unwrap();

        let mut text = String::new();
        seen.read_to_string(&mut text).unwrap();
        assert_eq!(text, "new\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), "new\ndocker\n");
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o640
        );
    }

    #[test]
    fn only_dockers_lines_for_the_container_are_edited() {
        let all: [IpAddr; 2] = ["10.40.0.1", "10.41.0.1"].map(|text| text.parse().unwrap());
        let given = [
            "::ffff:10.40.0.11\tother",
            "10.40.0.1\textra",
            "::ffff:10.40.0.1\tme",
            "::ffff:10.41.0.1\tme",
        ];
        let mut lines = HostsFileLines(given.map(str::to_owned).into());

        lines.unmap(all[0]);
        lines.unmap(all[1]);
        assert_eq!(
            lines.0,
            [given[0], given[1], "10.40.0.1\tme", "10.41.0.1\tme"]
        );

        lines.remove(all[0]);
        assert_eq!(lines.0, [given[0], given[1], "10.41.0.1\tme"]);
    }
}
