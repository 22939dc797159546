//! Tables for people.

/// Formats rows as left-aligned columns below their headings. Control characters are dropped, because cells may come
/// from other hosts.
pub fn render<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    render_within(usize::MAX, headings, rows)
}

/// As [`render`], with lines of at most `limit` characters. The widest columns lose the middle of their cells.
pub fn render_within<const N: usize>(
    limit: usize,
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let printable = |row: [String; N]| row.map(|cell| cell.replace(char::is_control, ""));
    let rows = std::iter::once(headings.map(str::to_owned)).chain(rows);
    let rows: Vec<[String; N]> = rows.map(printable).collect();
    let mut widths: [usize; N] =
        std::array::from_fn(|at| rows.iter().map(|row| row[at].chars().count()).fold(0, usize::max));
    while widths.iter().sum::<usize>() + 2 * N > limit.saturating_add(2)
        && let Some(widest) = widths.iter_mut().max().filter(|width| **width > 1)
    {
        *widest -= 1;
    }
    let shortened = |cell: &str, width: usize| match cell.chars().count() {
        length if length <= width => cell.to_owned(),
        length => {
            let end = cell.chars().skip(length - (width - 1) / 2);
            cell.chars().take(width / 2).chain(['…']).chain(end).collect()
        }
    };
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths);
        let cells = cells.map(|(cell, width)| format!("{:<width$}  ", shortened(cell, width)));
        format!("{}\n", cells.collect::<String>().trim_end())
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn columns_fit_their_widest_cell_and_carry_no_escape_sequences() {
        let rows = [["größer", ""], ["a\x1b[2J", "b"]].map(|row| row.map(str::to_owned));
        assert_eq!(super::render(["X", "Y"], rows), "X       Y\ngrößer\na[2J    b\n");
        let rows = [["0123456789", "ab"].map(str::to_owned)];
        assert_eq!(super::render_within(9, ["X", "Y"], rows), "X      Y\n01…89  ab\n");
    }
}
