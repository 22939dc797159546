//! Rewrites exec requests, so that the command waits for the container's interface (control.md 4.3,
//! "exec create"). No I/O.

use super::ProxyFailure;
use super::object::RawJsonObject;
use crate::inspect::WAIT_PROGRAM;

/// Returns the rewritten request, or `None` to forward it unchanged.
pub(crate) fn rewrite(mut request: RawJsonObject) -> Result<Option<RawJsonObject>, ProxyFailure> {
    let mut cmd = request.one_or_more("Cmd")?;
    // Leave the request alone if it already uses the helper, or if the command is empty, which
    // Docker refuses itself.
    if cmd.first().is_none_or(|first| first == WAIT_PROGRAM) {
        return Ok(None);
    }

    cmd.insert(0, WAIT_PROGRAM.to_owned());
    request.set("Cmd", &cmd)?;
    Ok(Some(request))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn wait_helper_precedes_the_command() {
        for (sent, expected) in [
            (
                r#"{"Tty":false,"Cmd":["ls","-l"],"X":1.0}"#,
                Some(r#"{"Tty":false,"Cmd":["/w/w","ls","-l"],"X":1.0}"#),
            ),
            (r#"{"Cmd":"ls"}"#, Some(r#"{"Cmd":["/w/w","ls"]}"#)),
            (r#"{"Cmd":["/w/w","ls"]}"#, None),
            (r#"{"Cmd":[]}"#, None),
            (r"{}", None),
        ] {
            let request = RawJsonObject::parse(sent.as_bytes()).unwrap().unwrap();
            let got = rewrite(request).unwrap();
            let got = got.map(|request| serde_json::to_string(&request).unwrap());
            assert_eq!(got.as_deref(), expected, "{sent}");
        }
    }
}
