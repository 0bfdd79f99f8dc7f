//! The text of a notification, and its adaptation to a chat service. This module does no I/O.

const OMISSION_NOTE: &str = "Some details are omitted.";
const ELLIPSIS: &str = " \u{2026}";

/// The order in which lines get room in a message that is too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::controller) enum Importance {
    /// The line is never omitted, and is cut only if the essential lines alone are too long.
    Essential,
    NeedsAction,
    Detail,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::controller) struct Message {
    lines: Vec<(Importance, String)>,
}

impl Message {
    /// Appends the lines of `text` that are not empty.
    pub(in crate::controller) fn push(&mut self, importance: Importance, text: &str) {
        let lines = text.lines().filter(|line| !line.is_empty());
        self.lines
            .extend(lines.map(|line| (importance, without_markup(line))));
    }

    /// Returns the text in at most `limit` bytes. The lines keep their order.
    pub(in crate::controller) fn text(&self, limit: usize) -> String {
        let all: Vec<_> = self.lines.iter().map(|(_, line)| line.as_str()).collect();
        let complete = all.join("\n");
        if complete.len() <= limit {
            return complete;
        }

        let mut room = limit.saturating_sub(OMISSION_NOTE.len());
        let width = self.essential_width(room);
        let mut by_importance: Vec<_> = self.lines.iter().enumerate().collect();
        by_importance.sort_by_key(|(_, (importance, _))| *importance);

        let mut kept = Vec::new();
        for (position, (importance, line)) in by_importance {
            let line = match importance {
                Importance::Essential => cut(line, width),
                Importance::NeedsAction | Importance::Detail => line.clone(),
            };
            if line.len() < room {
                room -= line.len() + 1;
                kept.push((position, line));
            }
        }

        kept.sort();
        let mut lines: Vec<_> = kept.iter().map(|(_, line)| line.as_str()).collect();
        lines.push(OMISSION_NOTE);
        lines.join("\n")
    }

    /// Returns the greatest length of a line with which all essential lines fit in `room`.
    fn essential_width(&self, room: usize) -> usize {
        let size_with = |width: usize| -> usize {
            self.lines
                .iter()
                .filter(|(importance, _)| *importance == Importance::Essential)
                .map(|(_, line)| line.len().min(width) + 1)
                .sum()
        };
        let width = (0..=room).rfind(|width| size_with(*width) <= room);
        width.unwrap_or_default()
    }
}

/// Cuts `line` to `width` bytes. The cut is between two words if possible, so that no name is altered.
fn cut(line: &str, width: usize) -> String {
    if line.len() <= width {
        return line.to_owned();
    }
    let start = &line[..line.floor_char_boundary(width.saturating_sub(ELLIPSIS.len()))];
    let words = start.rsplit_once(' ').map_or(start, |(words, _)| words);
    format!("{words}{ELLIPSIS}")
}

/// Disables the links, mentions and tags of Slack, Markdown and HTML in `text`, which can quote a node.
/// The receiver can be unknown, so the result must be readable without the escape sequences of one
/// service.
fn without_markup(text: &str) -> String {
    let text = text
        .replace('<', "\u{2039}")
        .replace("](", "] (")
        .replace("]:", "] :");

    let mut plain = String::new();
    for (index, part) in text.split('@').enumerate() {
        if index > 0 {
            // A command with `plan/NAME@HASH` must stay intact. Discord's two mentions of everyone
            // also work inside a word.
            let is_in_word = plain.ends_with(|last: char| last.is_ascii_alphanumeric());
            let is_mention =
                !is_in_word || part.starts_with("everyone") || part.starts_with("here");
            plain.push_str(if is_mention { "@\u{200b}" } else { "@" });
        }
        plain.push_str(part);
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::Importance::{Detail, Essential, NeedsAction};
    use super::*;

    fn message(lines: &[(Importance, &str)]) -> Message {
        let mut message = Message::default();
        for (importance, line) in lines {
            message.push(*importance, line);
        }
        message
    }

    #[test]
    fn the_least_important_lines_are_omitted_first() {
        let (detail, action) = ("d".repeat(50), "a".repeat(50));
        let message = message(&[
            (Essential, "Verdict."),
            (Detail, detail.as_str()),
            (NeedsAction, action.as_str()),
            (Essential, "Ban."),
        ]);

        let complete = format!("Verdict.\n{detail}\n{action}\nBan.");
        assert_eq!(message.text(complete.len()), complete);
        assert_eq!(
            message.text(complete.len() - 1),
            format!("Verdict.\n{action}\nBan.\n{OMISSION_NOTE}")
        );
        assert_eq!(message.text(60), format!("Verdict.\nBan.\n{OMISSION_NOTE}"));
    }

    #[test]
    fn a_long_verdict_leaves_room_for_a_ban() {
        let verdict = "Verdict ".to_owned() + &"\u{fc}\u{20ac} ".repeat(200);
        let ban = "Banned:".to_owned() + &"\u{20ac}".repeat(200);
        let message = message(&[(Essential, verdict.as_str()), (Essential, ban.as_str())]);

        for limit in 100..1000 {
            let text = message.text(limit);
            assert!(text.len() <= limit, "{limit}: {text}");
            assert!(text.starts_with("Verdict ") && text.contains("\nBanned:"));
        }
    }

    #[test]
    fn only_a_mention_is_escaped() {
        let command = "run `smartup updates unban plan/os@0a1b2c3d`";
        assert_eq!(without_markup(command), command);
        assert_eq!(
            without_markup("@a (@b) _@c x@everyone x@here"),
            "@\u{200b}a (@\u{200b}b) _@\u{200b}c x@\u{200b}everyone x@\u{200b}here"
        );
    }
}
