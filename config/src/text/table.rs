//! Formats tables for human-readable output.

use comfy_table::{Table, presets};

/// Formats a table in the style of kubectl, with an uppercase header and without borders.
pub fn format_table(header: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(header.iter().map(|h| h.to_uppercase()));
    for row in rows {
        table.add_row(row);
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 3));
    }
    table
        .lines()
        .map(|l| l.trim_end().to_owned())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Formats a table like [`format_table`], without the columns in which every cell is `-`.
pub fn compact_table(header: &[&str], mut rows: Vec<Vec<String>>) -> String {
    let mut header = header.to_vec();
    for column in (0..header.len()).rev() {
        if rows
            .iter()
            .all(|row| row.get(column).is_some_and(|cell| cell == "-"))
        {
            header.remove(column);
            for row in &mut rows {
                row.remove(column);
            }
        }
    }
    format_table(&header, rows)
}

/// Formats a table like [`compact_table`]. The note of a row follows the row on an indented line, so
/// that a long message does not widen the table.
pub fn table_with_notes(header: &[&str], rows: Vec<(Vec<String>, Option<String>)>) -> String {
    let one_line = |text: String| text.replace(char::is_control, " ");
    let (rows, notes): (Vec<_>, Vec<_>) = rows
        .into_iter()
        .map(|(cells, note)| {
            (
                cells.into_iter().map(one_line).collect(),
                note.map(one_line),
            )
        })
        .unzip();

    let table = compact_table(header, rows);
    let lines = table
        .lines()
        .zip([None].into_iter().chain(notes))
        .map(|(row, note)| note.map_or(row.to_owned(), |note| format!("{row}\n  {note}")));
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_a_table_without_borders() {
        let t = format_table(
            &["node", "ready"],
            vec![
                vec!["h1".into(), "yes".into()],
                vec!["node-2".into(), "no".into()],
            ],
        );
        insta::assert_snapshot!(t, @r"
        NODE     READY
        h1       yes
        node-2   no
        ");
    }
}
