//! Layout of text tables for the terminal.

/// Number of spaces between columns.
const GAP: usize = 2;

/// Formats rows as left-aligned columns below their headings. Control characters are dropped,
/// because cells may come from other hosts.
///
/// # Examples
/// ```
/// let rows = [["database", "10.32.0.1"].map(String::from)];
/// let table = weave_types::table::render(["NAME", "ADDRESS"], rows);
///
/// let lines: Vec<&str> = table.lines().collect();
/// assert_eq!(lines, ["NAME      ADDRESS", "database  10.32.0.1"]);
/// ```
pub fn render<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    layout(usize::MAX, headings, rows).concat()
}

/// Like `render`, but for a screen that is `limit` columns wide. Returns one string for the
/// headings, followed by one for each row.
///
/// No cell is cut, so names can be copied. If the table is too wide, its widest columns shrink, and
/// a row continues on the next line after a cell that overflows, as in `df`.
pub fn layout<const N: usize>(
    limit: usize,
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> Vec<String> {
    let rows: Vec<[String; N]> = std::iter::once(headings.map(str::to_owned))
        .chain(rows)
        .map(|row| row.map(|cell| cell.replace(char::is_control, "")))
        .collect();
    let mut widths: [usize; N] = std::array::from_fn(|at| {
        rows.iter()
            .map(|row| row[at].chars().count())
            .fold(0, usize::max)
    });

    if let Some((last, others)) = widths.split_last_mut() {
        // Budget at most half the screen for the last column, and let the terminal wrap the rest.
        let needed = others.iter().sum::<usize>() + GAP * others.len() + (*last).min(limit / 2);
        let mut excess = needed.saturating_sub(limit);

        let mut columns: Vec<_> = others.iter_mut().zip(headings).collect();
        columns.sort_by_key(|(width, _)| std::cmp::Reverse(**width));
        for (width, heading) in columns {
            let cut = excess.min(width.saturating_sub(heading.len()));
            *width -= cut;
            excess -= cut;
        }
    }

    rows.iter().map(|row| row_text(row, &widths)).collect()
}

fn row_text(cells: &[String], widths: &[usize]) -> String {
    let mut text = String::new();
    let mut cursor = 0;
    let mut column = 0;

    for (cell, width) in cells.iter().zip(widths) {
        if !cell.is_empty() {
            if cursor > 0 && cursor >= column {
                text.push('\n');
                cursor = 0;
            }
            text += &" ".repeat(column - cursor);
            text += cell;
            cursor = column + cell.chars().count();
        }
        column += width + GAP;
    }

    text + "\n"
}

#[cfg(test)]
mod tests {
    #[test]
    fn columns_fit_their_widest_cell_and_carry_no_escape_sequences() {
        let rows = [["größer", ""], ["a\x1b[2J", "b"]].map(|row| row.map(str::to_owned));
        assert_eq!(
            super::render(["X", "Y"], rows),
            "X       Y\ngrößer\na[2J    b\n"
        );

        let rows = [["0123456789", "ab"].map(str::to_owned)];
        assert_eq!(
            super::layout(9, ["X", "Y"], rows),
            ["X      Y\n", "0123456789\n       ab\n"]
        );
    }
}
