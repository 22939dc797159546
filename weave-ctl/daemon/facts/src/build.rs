//! Facts about how this program was built.

/// Returns the lines of `version --verbose`.
pub fn describe() -> String {
    let either = |condition, yes, no| if condition { yes } else { no };
    let compiler = weave_embedded::BPF_COMPILER.bytes();
    let is_static = cfg!(target_feature = "crt-static");
    format!(
        "Build:        {}, {}, {}\nBPF compiler: {}\n",
        either(cfg!(debug_assertions), "development", "release"),
        std::env::consts::ARCH,
        either(is_static, "static", "dynamically linked"),
        String::from_utf8_lossy(compiler.as_deref().unwrap_or(b"none")),
    )
}

/// Returns the reason why this program lacks its BPF programs, if it does.
pub fn missing_bpf() -> Option<String> {
    weave_embedded::BPF_OBJECT
        .bytes()
        .err()
        .map(|error| error.to_string())
}
