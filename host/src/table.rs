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
