//! Recorded layout of the pinned BPF maps, which the next daemon adopts (tests/data/README.md).

use std::collections::BTreeMap;
use std::fs;

use anyhow::Result;
use serde_json::Value;
use weave_embedded::BPF_OBJECT;
use weave_testkit::sample::Sample;
use weave_tests::lab::Plan;

/// Types of the BPF object, as bpftool prints them.
struct BtfTypes(Vec<Value>);

impl BtfTypes {
    /// Describes a type by the names, positions and sizes of its fields. A map's numbers are
    /// encoded as lengths of arrays.
    fn describe(&self, id: &Value) -> String {
        let Some(found) = self.0.iter().find(|btf_type| btf_type["id"] == *id) else {
            return "void".to_owned();
        };

        match found["kind"].as_str().unwrap() {
            "INT" | "ENUM" => format!("{}B", found["size"]),
            "ARRAY" => format!(
                "{}[{}]",
                self.describe(&found["type_id"]),
                found["nr_elems"]
            ),
            "STRUCT" | "UNION" => {
                let members = found["members"].as_array().unwrap();
                let fields: Vec<_> = members
                    .iter()
                    .map(|member| self.describe_field(member))
                    .collect();
                format!("{}B {{{}}}", found["size"], fields.join(", "))
            }
            _ => self.describe(&found["type_id"]),
        }
    }

    fn describe_field(&self, member: &Value) -> String {
        let name = member["name"].as_str().unwrap();
        format!(
            "{name}@{}: {}",
            member["bits_offset"],
            self.describe(&member["type_id"])
        )
    }
}

#[test]
#[ignore = "needs root"]
fn the_recorded_sample_of_the_pinned_maps_is_unchanged() {
    Plan::mesh(1).test("layout", |lab| -> Result<()> {
        let host = lab.host(1)?;
        host.launch(&[])?;
        fs::write(host.run_dir().join("object"), BPF_OBJECT.bytes()?)?;
        let mut dump: Value = host
            .sh("bpftool --json btf dump file $WEAVE_RUN_DIR/object")?
            .parse()?;
        let types = BtfTypes(serde_json::from_value(dump["types"].take())?);

        let fast_path = format!("v{}", weave_common::MAP_VERSION);
        let policy = format!("policy-v{}", weave_common::policy::MAP_VERSION);
        for directory in [fast_path, policy] {
            let mut today = BTreeMap::new();
            for variable in types.0.iter().filter(|btf_type| btf_type["kind"] == "VAR") {
                let name = variable["name"].as_str().unwrap();
                if host.bpf_dir().join(&directory).join(name).exists() {
                    today.insert(name.to_owned(), types.describe(&variable["id"]));
                }
            }
            Sample::open(&format!("maps-{directory}")).check_kept(&today);
        }
        Ok(())
    });
}
