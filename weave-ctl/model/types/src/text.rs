//! Formatting into a string.

use std::fmt;

/// Lets `write!` and `writeln!` append to a `String` without a result to ignore. Import it in place
/// of [`fmt::Write`].
///
/// ```
/// use weave_types::text::Append as _;
///
/// let mut text = String::from("search weave.local\n");
/// writeln!(text, "options ndots:{}", 1);
/// assert_eq!(text, "search weave.local\noptions ndots:1\n");
/// ```
pub trait Append {
    /// Appends formatted text. The macros call this method by its name.
    fn write_fmt(&mut self, text: fmt::Arguments<'_>);
}

impl Append for String {
    #[expect(
        clippy::let_underscore_must_use,
        reason = "a string accepts every write"
    )]
    fn write_fmt(&mut self, text: fmt::Arguments<'_>) {
        let _ = fmt::Write::write_fmt(self, text);
    }
}
