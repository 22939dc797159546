//! Facts about how this program was built.

/// Versions of the formats that this program reads and writes (docs/reference/versions.md).
pub struct FormatVersions {
    /// The wire protocol between hosts.
    pub protocol: u32,
    /// The data directory and backups.
    pub data: u32,
    /// The HTTP API.
    pub api: u32,
}

/// Returns the versions of this program's formats.
#[must_use]
pub fn formats() -> FormatVersions {
    FormatVersions {
        protocol: weave_mesh::handshake::DIALECT.1.parse().unwrap_or(0),
        data: weave_daemon::store::VERSION,
        api: weave_api_types::v1::VERSION,
    }
}

/// Returns the lines of `version --verbose`.
pub fn describe() -> String {
    let profile = if cfg!(debug_assertions) {
        "development"
    } else {
        "release"
    };
    let compiler = weave_embedded::BPF_COMPILER.bytes();
    let linking = if cfg!(target_feature = "crt-static") {
        "static"
    } else {
        "dynamically linked"
    };
    let FormatVersions {
        protocol,
        data,
        api,
    } = formats();

    format!(
        "Build:        {}, {}, {}\nBPF compiler: {}\nFormats:      protocol {protocol}, data {data}, API {api}\n",
        profile,
        std::env::consts::ARCH,
        linking,
        String::from_utf8_lossy(compiler.as_deref().unwrap_or(b"none")),
    )
}

/// Returns an explanation if this binary was built without its BPF programs.
pub fn missing_bpf() -> Option<String> {
    weave_embedded::BPF_OBJECT
        .bytes()
        .err()
        .map(|error| error.to_string())
}
