//! Formats measurements as tables, for the terminal and for the documentation.

use std::time::Duration;

/// The text of a table cell for a value that was not measured.
pub const NOT_MEASURED: &str = "not measured";
/// The duration below which a report treats a measured time as zero and prints `none`.
const ZERO_THRESHOLD: Duration = Duration::from_millis(10);

/// A table with a title, a header and rows. Each row has as many cells as the header.
#[derive(Debug)]
pub struct Table {
    pub title: &'static str,
    pub head: Vec<String>,
    /// The rows of the table, each with one cell per column.
    pub rows: Vec<Vec<String>>,
}

impl Table {
    /// Renders the table as Markdown if `markdown` is true, and otherwise as aligned plain text.
    pub fn text(&self, markdown: bool) -> String {
        let lines = || std::iter::once(&self.head).chain(&self.rows);
        if markdown {
            let line = |cells: &Vec<String>| format!("| {} |\n", cells.join(" | "));
            let rule = format!("|{}\n", "---|".repeat(self.head.len()));
            let rows: String = self.rows.iter().map(line).collect();
            return format!("## {}\n\n{}{rule}{rows}", self.title, line(&self.head));
        }
        let width = |column| {
            lines()
                .filter_map(|cells| cells.get(column))
                .map(|cell: &String| cell.chars().count())
                .max()
                .unwrap_or(0)
        };
        let widths: Vec<usize> = (0..self.head.len()).map(width).collect();
        let mut text = format!("{}\n", self.title);
        for cells in lines() {
            let padded: Vec<String> = cells
                .iter()
                .zip(&widths)
                .map(|(cell, width)| format!("{cell:width$}"))
                .collect();
            text.push_str(format!("  {}", padded.join("  ")).trim_end());
            text.push('\n');
        }
        text
    }
}

pub fn row<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.map(str::to_owned).to_vec()
}

/// Formats a size in KiB as MiB, for example `22.2 MiB`.
pub fn mebibytes(kibibytes: u64) -> String {
    format!("{}.{} MiB", kibibytes / 1024, kibibytes % 1024 * 10 / 1024)
}

/// Formats the median and the range of `times`, for example `0.40 (0.38-0.44) s`. Omits the range
/// if all times round to the same value.
pub fn spread(times: &[Duration]) -> String {
    let mut seconds: Vec<f64> = times.iter().map(Duration::as_secs_f64).collect();
    seconds.sort_by(f64::total_cmp);
    let (Some(first), Some(last)) = (seconds.first(), seconds.last()) else {
        return "-".to_owned();
    };
    let Some(median) = seconds.get(seconds.len() / 2) else {
        return "-".to_owned();
    };
    if format!("{first:.2}") == format!("{last:.2}") {
        return format!("{median:.2} s");
    }
    format!("{median:.2} ({first:.2}-{last:.2}) s")
}

/// Formats `times` like [`spread`], but returns `none` if all times are too short to measure.
pub fn gap(times: &[Duration]) -> String {
    if times.iter().all(|time| *time < ZERO_THRESHOLD) {
        "none".to_owned()
    } else {
        spread(times)
    }
}

/// Returns the median of `times`, or zero if the list is empty.
pub fn median(times: &[Duration]) -> Duration {
    let mut times = times.to_vec();
    times.sort();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

/// Formats the median and the maximum, for example `0.40 / 0.44 s`. Returns `none` if all times
/// are too short to measure, and `-` if the list is empty.
pub fn median_and_worst(times: &[Duration]) -> String {
    match times.iter().max() {
        None => "-".to_owned(),
        Some(worst) if *worst < ZERO_THRESHOLD => "none".to_owned(),
        Some(worst) => format!(
            "{:.2} / {:.2} s",
            median(times).as_secs_f64(),
            worst.as_secs_f64()
        ),
    }
}

/// Returns the median of `numbers`, or 0 if the list is empty.
pub fn median_f64(numbers: &[f64]) -> f64 {
    let mut sorted = numbers.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(list: &[u64]) -> Vec<Duration> {
        list.iter().copied().map(Duration::from_millis).collect()
    }

    #[test]
    fn median_and_range() {
        assert_eq!(spread(&ms(&[440, 380, 400])), "0.40 (0.38-0.44) s");
        assert_eq!(spread(&ms(&[400])), "0.40 s");
        assert_eq!(gap(&ms(&[0, 0])), "none");
    }

    #[test]
    fn median_and_worst_case() {
        assert_eq!(median_and_worst(&ms(&[0, 6500, 0])), "0.00 / 6.50 s");
        assert_eq!(median_and_worst(&ms(&[0, 5])), "none");
        assert_eq!(median_and_worst(&[]), "-");
    }

    #[test]
    fn renders_plain_text_and_markdown() {
        let table = Table {
            title: "T",
            head: row(["a", "b"]),
            rows: vec![row(["long", "c"])],
        };
        assert_eq!(table.text(false), "T\n  a     b\n  long  c\n");
        assert_eq!(
            table.text(true),
            "## T\n\n| a | b |\n|---|---|\n| long | c |\n"
        );
    }
}
