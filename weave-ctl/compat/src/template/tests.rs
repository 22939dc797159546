//! Tests of templates with a recorded report.

#![allow(clippy::unwrap_used)]

use weave_testkit::golden;

fn render(format: &str, scenario: &str) -> Result<String, String> {
    super::render(format, &golden::text(&format!("{scenario}.report.json")))
        .map_err(|e| e.to_string())
}

fn sorted_words(text: &str) -> Vec<&str> {
    let mut words: Vec<_> = text.split([' ', ';']).collect();
    words.sort_unstable();
    words
}

/// Weave Net's documents show `weave report -f '{{json .DNS}}'`. Its keys have the order of the
/// report.
#[test]
fn json_keeps_the_order_of_keys_and_the_spaces_in_texts() {
    let report = "{\n  \"B\": [\n    \"x\\\": y\"\n  ],\n  \"A b\": \"c: d\",\n  \"C\": null\n}";
    let rendered = super::render("{{json .}} {{json (slice .B 0 1)}}", report).unwrap();
    assert_eq!(
        rendered,
        r#"{"B":["x\": y"],"A b":"c: d","C":null} ["x\": y"]"#
    );

    let dns = render("{{json .DNS}}", "04-three-dns.h1").unwrap();
    assert!(
        dns.starts_with(r#"{"Domain":"weave.local.","Upstream":"#),
        "{dns}"
    );
}

#[test]
fn recorded_format_gives_the_recorded_text() {
    let format = "{{.Version}} {{json .Router.Name}} {{range .Router.Peers}}{{.Name}} {{.NickName}} {{.UID}} \
                  {{.ShortID}} {{.Version}};{{end}}";
    for scenario in golden::SCENARIOS {
        let theirs = golden::text(&format!("{scenario}.report_format.txt"));
        // The order of peers differs between requests.
        assert_eq!(
            sorted_words(&render(format, scenario).unwrap()),
            sorted_words(&theirs),
            "{scenario}"
        );
    }
}

#[test]
fn supported_constructs_are_rendered() {
    for (format, shown) in [
        ("plain } text", "plain } text"),
        ("{{.Router.Name}}", "7a:00:00:00:00:01"),
        ("{{ .Ready }}/{{.Router.Port}}", "true/6783"),
        ("a {{- /* no */ -}} b", "ab"),
        ("{{/* c */}}x", "x"),
        ("a {{- 1 -}} b{{ -1 }}", "a1b-1"),
        (
            "{{\"q\\n\\u00e9\"}}{{`r\\n`}}{{'a'}}{{1.5}}{{0x10}}",
            "q\nér\\n971.516",
        ),
        (
            "{{len .Router.Peers}} {{len .Router.Targets}} {{len \"abc\"}}",
            "3 0 3",
        ),
        ("{{range .Router.Targets}}x{{else}}none{{end}}", "none"),
        (
            "{{range $i, $p := .Router.Peers}}{{if $i}},{{end}}{{$p.NickName}}{{end}}",
            "host1,host2,host3",
        ),
        (
            "{{range $p := .Router.Peers}}{{.ShortID}}={{$p.ShortID}}={{$.Router.Port}} {{end}}",
            "3369=3369=6783 655=655=6783 647=647=6783 ",
        ),
        (
            "{{range $k, $v := .Router.CaptureStats}}{{$k}};{{end}}",
            "PacketsDropped;PacketsIfDropped;PacketsReceived;",
        ),
        (
            "{{range .Router.Peers}}{{if eq .NickName \"host2\"}}{{break}}{{end}}{{.NickName}}{{end}}",
            "host1",
        ),
        (
            "{{range .Router.Peers}}{{if eq .NickName \"host2\"}}{{continue}}{{end}}{{.NickName}}{{end}}",
            "host1host3",
        ),
        ("{{with .Router}}{{.NickName}}{{end}}", "host1"),
        ("{{with .Router.Targets}}x{{else}}none{{end}}", "none"),
        (
            "{{if .IPAM.Paxos}}a{{else if .IPAM.Entries}}b{{else}}c{{end}}",
            "b",
        ),
        (
            "{{if and .Ready (gt .IPAM.ActiveIPs 0)}}busy{{end}}",
            "busy",
        ),
        ("{{or \"\" \"x\"}}{{and 1 0}}{{not true}}", "x0false"),
        (
            "{{eq 3 1 2 3}}{{ne 1 2}}{{lt \"a\" \"b\"}}{{le 2 2}}{{gt 1.5 2.5}}{{ge 1 2}}",
            "truetruetruetruefalsefalse",
        ),
        ("{{$x := 1}}{{if true}}{{$x = 2}}{{end}}{{$x}}", "2"),
        ("{{(index .Router.Peers 1).NickName}}", "host2"),
        ("{{index .Router.CaptureStats \"PacketsDropped\"}}", "0"),
        (
            "{{range .Router.Connections}}{{.Attrs.encrypted}}{{if .Attrs.encrypted}}!{{end}}{{.Attrs.mtu}} {{end}}",
            "<no value>1438 <no value>1438 ",
        ),
        (
            "{{.Router.Name | printf \"%s %q\" \"n\"}}",
            "n \"7a:00:00:00:00:01\"",
        ),
        (
            "{{printf \"%d|%4d|%-4d|%04d|%v|%t|%6.2f|%s|%%\" 1 2 3 4 \"v\" true 1.0 \"s\"}}",
            "1|   2|3   |0004|v|true|  1.00|s|%",
        ),
        ("{{printf \"%d %s\" \"x\"}}", "%!d(string=x) %!s(MISSING)"),
        (
            "{{print 1 2 \"a\" \"b\" 3}}{{println 1 \"a\"}}",
            "1 2ab31 a\n",
        ),
        (
            "{{json .VersionCheck}}",
            "{\"Enabled\":false,\"Success\":false,\"NewVersion\":\"\",\"NextCheckAt\":\"0001-01-01T00:00:00Z\"}",
        ),
        (
            "{{json .Router.Targets}}{{json .Router.TrustedSubnets}}{{json \"<\"}}",
            "null[]\"\\u003c\"",
        ),
        (
            "{{.Router.Targets}}{{.Router.OverlayDiagnostics}}",
            "[]map[sleeve:<nil>]",
        ),
        ("{{len .DNS.Entries}}\n", "3\n"),
    ] {
        assert_eq!(
            render(format, "04-three-dns.h1"),
            Ok(shown.to_owned()),
            "{format}"
        );
    }
}

#[test]
fn syntax_errors_are_reported() {
    let deep = [
        "{{if 1}}".repeat(100_000),
        format!("{{{{{}", "(".repeat(100_000)),
    ];
    for format in ["{{", "{{}}", "{{\"a}}", &deep[0], &deep[1]] {
        let error = render(format, "01-single-idle.h1").unwrap_err();
        assert!(error.starts_with("template: format:"), "{error}");
    }
    assert!(render("{{12a}}", "01-single-idle.h1").is_err());
}

#[test]
fn mismatches_with_the_report_are_errors() {
    for format in [
        "{{.Nope}}",
        "{{.Router.Nope}}",
        "{{.Proxy.Addresses}}",
        "{{nope .A}}",
        "{{$x}}",
        "{{.Router.Name.X}}",
        "{{index .Router.Peers 7}}",
        "{{index .Router.Peers -1}}",
        "{{len .Ready}}",
        "{{eq 1 \"1\"}}",
        "{{lt true false}}",
        "{{not}}",
        "{{eq 1}}",
        "{{printf 1}}",
    ] {
        assert!(render(format, "01-single-idle.h1").is_err(), "{format}");
    }
}
