//! Runs a command with limits on its running time and on the size of its output.

use std::process::Stdio;
use std::time::Duration;
use std::{fmt, io};

use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;
use tokio::process::Command;

/// Maximum output of a command, in bytes.
const MAX_OUTPUT: usize = 4 << 20;
/// Maximum length of the reason for a failure, in characters.
const MAX_REASON: usize = 200;

/// Outcome of a command.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CommandEnding {
    Complete,
    /// The command exited with this non-zero status.
    Failed(i32),
    NotInstalled,
    TimedOut,
    TooLong,
    Error(String),
}

impl CommandEnding {
    /// Returns a short explanation for the user. For a failed command this is the last line of its
    /// `output`, which usually contains the error.
    pub(super) fn reason(&self, output: &str) -> String {
        match (self, output.trim().lines().next_back()) {
            (Self::Failed(_), Some(line)) => line
                .chars()
                .filter(|c| !c.is_control())
                .take(MAX_REASON)
                .collect(),
            _ => self.to_string(),
        }
    }
}

impl fmt::Display for CommandEnding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Complete => f.write_str("complete"),
            Self::Failed(status) => write!(f, "the command failed with status {status}"),
            Self::NotInstalled => f.write_str("the program is not installed"),
            Self::TimedOut => f.write_str("timed out"),
            Self::TooLong => write!(f, "cut off at {} MiB", MAX_OUTPUT >> 20),
            Self::Error(error) => f.write_str(error),
        }
    }
}

/// Returns what a command has printed on both outputs, even if it had to be killed.
pub(super) async fn capture(command: Command, limit: Duration) -> (String, CommandEnding) {
    let mut output = Vec::new();
    let ending = match tokio::time::timeout(limit, run(command, &mut output)).await {
        Ok(Ok(ending)) => ending,
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => CommandEnding::NotInstalled,
        Ok(Err(error)) => CommandEnding::Error(error.to_string()),
        Err(_) => CommandEnding::TimedOut,
    };

    if !matches!(ending, CommandEnding::Complete | CommandEnding::Failed(_)) {
        // Drop the incomplete last line, because the redactor would not recognise a truncated
        // secret.
        let last_newline = output.iter().rposition(|byte| *byte == b'\n');
        output.truncate(last_newline.map_or(0, |position| position + 1));
    }
    (String::from_utf8_lossy(&output).into_owned(), ending)
}

async fn run(mut command: Command, output: &mut Vec<u8>) -> io::Result<CommandEnding> {
    let (reader, writer) = io::pipe()?;
    command
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer);
    let mut child = command.kill_on_drop(true).spawn()?;
    // `command` still owns the write end of the pipe. Close it, or reading would never reach EOF.
    drop(command);

    let mut reader = Receiver::from_owned_fd(reader.into())?.take(MAX_OUTPUT as u64);
    while reader.read_buf(output).await? > 0 {}
    if output.len() == MAX_OUTPUT {
        return Ok(CommandEnding::TooLong);
    }

    let status = child.wait().await?;
    Ok(match status.code() {
        Some(0) => CommandEnding::Complete,
        Some(code) => CommandEnding::Failed(code),
        None => CommandEnding::Error(status.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn endless_output_is_cut_off_after_a_whole_line() {
        let mut command = Command::new("yes");
        command.arg("line");

        let (output, ending) = capture(command, Duration::from_secs(120)).await;

        assert_eq!(ending, CommandEnding::TooLong);
        assert!(output.len() <= MAX_OUTPUT && output.ends_with("line\n"));
    }

    #[test]
    fn a_failure_is_explained_in_the_words_of_the_command() {
        assert_eq!(
            CommandEnding::Failed(1).reason("Client: 28\nno daemon\n\n"),
            "no daemon"
        );
        assert!(CommandEnding::Failed(7).reason("").contains("status 7"));
        assert_eq!(CommandEnding::TimedOut.reason("half"), "timed out");
    }
}
