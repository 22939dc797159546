#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use weave_testkit::sample::Sample;

use crate::{
    Error, FIXED, Interval, Layer, Mtu, ResolvedConfig, STICKY, VARIABLES, file, resolve, schema,
};

fn parse(text: &str) -> Result<Layer, Error> {
    file::parse(text, Path::new("/etc/w/c.toml"))
}

#[test]
fn a_file_takes_the_types_of_toml() {
    let text = "port = 7_000\nmtu = 1400\nno-dns = true\ntls = true\nrekey-after = '7d'\npassword-file = 'secret'\n\
                peers = ['a', 'b:1']\ntrusted-subnets = ['10.0.0.0/8', 'fd00::/8']";
    let config = resolve(&[&parse(text).unwrap()]).unwrap().config;

    assert_eq!((config.port, config.mtu), (7000, Mtu::Bytes(1400)));
    assert!(
        config.no_dns && config.allow_mcast != Some(false) && config.proxy_tls.tls == Some(true)
    );
    assert_eq!(config.rekey_after, Interval(Duration::from_hours(7 * 24)));
    assert_eq!(config.password_file.unwrap(), Path::new("/etc/w/secret"));
    assert_eq!(config.peers, ["a", "b:1"]);
    assert_eq!(String::from(config.trusted_subnets), "10.0.0.0/8,fd00::/8");
}

#[test]
fn a_mistake_is_refused_with_its_line_and_a_suggestion() {
    for (line, expected) in [
        ("conn_limit = 3", "Did you mean 'conn-limit'?"),
        ("qqq = 3", "lists all options"),
        ("port = 70000", "not in 1..=65534; the default is 6783"),
        ("no-dns = 'yes'", "use true or false"),
        ("log-format = 'xml'", "use text or json"),
        ("rekey-after = '1w'", "such as 90s or 7d"),
        ("datapath = 'fast'", "use auto, bpf or ovs"),
        ("xdp = 'on'", "use auto, native, generic or off"),
        ("peers-behind = 'lan'", "invalid CIDR address: lan"),
        ("max-flows = 1", "the default is 65536"),
        ("[dns]", "no sections"),
        ("mtu = 1500", "duplicate key"),
        ("password = 'hunter2'", "set password-file"),
        ("token = 'hunter2'", "set token-file"),
        ("password = hunter2", "invalid TOML"),
    ] {
        let error = parse(&format!("# é\nmtu = 1400\n{line}\n"))
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("/etc/w/c.toml:3: ") && error.contains(expected),
            "{error}"
        );
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn a_later_layer_replaces_whole_values() {
    let first =
        parse("port = 1\ndns-ttl = 2\npeers = ['a', 'b']\nipalloc-range6 = 'fd00::/64'").unwrap();
    let second = parse("peers = ['c']\nipv6 = false").unwrap();
    let variables =
        Layer::from_variables(|name| (name == "WEAVE_PORT").then(|| "3".to_owned())).unwrap();
    let layers = [&first, &second, &variables];

    let ResolvedConfig { config, effective } = resolve(&layers).unwrap();
    assert_eq!((config.port, config.dns_ttl), (3, 2));
    assert_eq!(config.peers, ["c"]);
    assert_eq!(config.ipalloc_range6.unwrap(), "none");

    assert!(
        effective
            .entries
            .keys()
            .eq(Layer::defaults().entries.keys())
    );
    let origins = ["port", "dns-ttl", "mtu"].map(|key| effective.entries[key].origin.to_string());
    assert_eq!(origins, ["WEAVE_PORT", "/etc/w/c.toml:2", "default"]);
}

#[test]
fn the_template_sets_nothing_and_shows_the_real_defaults() {
    let template = file::template();
    assert_eq!(parse(&template).unwrap(), Layer::default());

    let defaults = schema::defaults();
    assert_eq!(defaults.len(), schema::options().count());
    for (key, _) in schema::options().filter(|(key, _)| !defaults[*key].is_null()) {
        let line = template
            .lines()
            .find(|line| line.starts_with(&format!("#{key} = ")))
            .unwrap();
        assert_eq!(parse(&line[1..]).unwrap().value(key), Some(&defaults[key]));
    }
}

#[test]
fn the_tables_name_existing_options() {
    for key in [&FIXED[..], &STICKY, &VARIABLES.map(|(_, key)| key)].concat() {
        schema::find(key).unwrap();
    }
}

#[test]
fn the_recorded_sample_of_the_options_is_only_extended() {
    let mut today = BTreeMap::new();
    for (key, option) in schema::options() {
        today.insert(
            format!("default of {key}"),
            schema::defaults()[key].to_string(),
        );
        for choice in option.get_possible_values() {
            let meaning = schema::parse(key, &[choice.get_name().to_owned()]).unwrap();
            today.insert(
                format!("value of {key}={}", choice.get_name()),
                meaning.to_string(),
            );
        }
    }

    for (key, text) in [
        ("mtu", "1400"),
        ("peers", "host1:7000"),
        ("rekey-after", "90s"),
        ("rekey-after", "7d"),
        ("ipalloc-range", "10.96.0.0/12"),
        ("trusted-subnets", "10.0.0.0/8,fd00::/8"),
    ] {
        let meaning = schema::parse(key, &[text.to_owned()]).unwrap();
        today.insert(format!("value of {key}={text}"), meaning.to_string());
    }

    for (variable, key) in VARIABLES {
        today.insert(format!("variable {variable}"), key.to_owned());
    }

    Sample::open("options").check_kept(&today);
}
