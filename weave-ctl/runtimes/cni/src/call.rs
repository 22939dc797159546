//! Invocation of the CNI or netavark plugin, as the plugin program forwards it to the daemon
//! (control.md 5.2).

use std::collections::BTreeMap;

/// Environment variables and standard input of the program.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PluginCall<'a> {
    variables: BTreeMap<&'a str, &'a str>,
    pub(crate) input: &'a [u8],
}

impl<'a> PluginCall<'a> {
    /// Parses a request body: any number of variables `NAME=VALUE`, each ended by a NUL byte, then
    /// one more NUL byte, then the standard input. Returns `None` if the body is malformed.
    #[must_use]
    pub fn parse(mut body: &'a [u8]) -> Option<Self> {
        let mut variables = BTreeMap::new();
        loop {
            let end = body.iter().position(|byte| *byte == 0)?;
            let variable = body.get(..end)?;
            body = body.get(end + 1..)?;

            if variable.is_empty() {
                return Some(Self {
                    variables,
                    input: body,
                });
            }

            let (name, value) = std::str::from_utf8(variable).ok()?.split_once('=')?;
            variables.insert(name, value);
        }
    }

    /// Returns the value of a variable, empty if it is not set.
    #[must_use]
    pub fn variable(&self, name: &str) -> &'a str {
        self.variables.get(name).copied().unwrap_or_default()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn variables_and_input_are_separated() {
        let call = PluginCall::parse(b"CNI_COMMAND=ADD\0CNI_ARGS=A=1;B=2\0\0{\"a\": 1}\0").unwrap();

        assert_eq!(call.variable("CNI_COMMAND"), "ADD");
        assert_eq!(call.variable("CNI_ARGS"), "A=1;B=2");
        assert_eq!(
            (call.variable("CNI_PATH"), call.input),
            ("", &b"{\"a\": 1}\0"[..])
        );

        for damaged in [&b""[..], b"A=1", b"A=1\0", b"A\0\0", b"A=\xff\0\0"] {
            assert_eq!(PluginCall::parse(damaged), None, "{damaged:?}");
        }
    }
}
