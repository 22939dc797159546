//! Tables for people.

/// Formats rows as left-aligned columns below their headings. Control characters are dropped, because cells may come
/// from other hosts.
pub fn render<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let printable = |row: [String; N]| row.map(|cell| cell.replace(char::is_control, ""));
    let rows = std::iter::once(headings.map(str::to_owned)).chain(rows);
    let rows: Vec<[String; N]> = rows.map(printable).collect();
    let widths: [usize; N] =
        std::array::from_fn(|at| rows.iter().map(|row| row[at].chars().count()).fold(0, usize::max));
    let line = |row: &[String; N]| {
        let cells = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:<width$}  "));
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
    }
}
