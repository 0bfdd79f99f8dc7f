//! Parses GRUB script. See "Shell-like scripting" in GRUB's manual.

use std::ops::Range;

/// The limit for nested statements. Generated files have fewer than ten levels.
const MAX_DEPTH: usize = 32;

/// The words that end a list of statements.
const TERMINATORS: [&str; 7] = ["then", "elif", "else", "fi", "do", "done", "}"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Part {
    Text(String),
    Variable(String),
}

/// A word without its quotes and escapes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Word {
    pub parts: Vec<Part>,
    pub has_quotes: bool,
}

impl Word {
    /// Returns the text of a word without variables.
    pub fn literal(&self) -> Option<&str> {
        match &self.parts[..] {
            [Part::Text(text)] => Some(text),
            _ => None,
        }
    }

    fn push(&mut self, character: char) {
        match self.parts.last_mut() {
            Some(Part::Text(text)) => text.push(character),
            _ => self.parts.push(Part::Text(character.into())),
        }
    }
}

#[derive(Debug)]
pub(super) struct Command<'a> {
    pub words: Vec<Word>,
    /// The position of `words` in the parsed text.
    pub span: Range<usize>,
    /// The last argument of `menuentry` and `submenu`.
    pub block: Option<Block<'a>>,
}

impl Command<'_> {
    pub fn name(&self) -> Option<&str> {
        self.words.first()?.literal()
    }
}

#[derive(Debug)]
pub(super) struct Block<'a> {
    pub statements: Vec<Statement<'a>>,
    /// The text between the braces.
    pub source: &'a str,
}

#[derive(Debug)]
pub(super) enum Statement<'a> {
    Command(Command<'a>),
    /// An `elif` is another `If` in `otherwise`.
    If {
        condition: Vec<Self>,
        then: Vec<Self>,
        otherwise: Vec<Self>,
    },
    /// `for` with its variable, or `while` or `until` with the condition at the start of `body`.
    Loop {
        variable: Option<String>,
        body: Vec<Self>,
    },
    Function {
        name: String,
        body: Vec<Self>,
    },
}

/// Returns `None` if `text` has a syntax error.
pub(super) fn parse(text: &str) -> Option<Vec<Statement<'_>>> {
    let mut parser = Parser { text, position: 0 };
    let statements = parser.statements(0)?;
    parser.rest().is_empty().then_some(statements)
}

/// Returns the commands in all branches and loops, in the order of the text.
pub(super) fn commands<'a>(statements: &'a [Statement<'a>]) -> Vec<&'a Command<'a>> {
    statements
        .iter()
        .flat_map(|statement| match statement {
            Statement::Command(command) => vec![command],
            Statement::If {
                condition,
                then,
                otherwise,
            } => [commands(condition), commands(then), commands(otherwise)].concat(),
            Statement::Loop { body, .. } => commands(body),
            Statement::Function { .. } => Vec::new(),
        })
        .collect()
}

fn ends_word(character: char) -> bool {
    " \t\r\n;{}|&<>".contains(character)
}

struct Parser<'a> {
    text: &'a str,
    position: usize,
}

impl<'a> Parser<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.position..]
    }

    fn character(&mut self) -> Option<char> {
        let character = self.rest().chars().next()?;
        self.position += character.len_utf8();
        Some(character)
    }

    fn skip(&mut self, prefix: &str) -> bool {
        let is_next = self.rest().starts_with(prefix);
        if is_next {
            self.position += prefix.len();
        }
        is_next
    }

    fn take_while(&mut self, accepts: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let length = rest.find(|c: char| !accepts(c)).unwrap_or(rest.len());
        self.position += length;
        &rest[..length]
    }

    /// Skips blanks, continued lines and a comment.
    fn skip_blanks(&mut self) {
        while self.skip(" ") || self.skip("\t") || self.skip("\r") || self.skip("\\\n") {}
        if self.skip("#") {
            self.take_while(|c| c != '\n');
        }
    }

    fn skip_separators(&mut self) {
        self.skip_blanks();
        while self.skip("\n") || self.skip(";") {
            self.skip_blanks();
        }
    }

    fn is_at(&self, keyword: &str) -> bool {
        let is_brace = matches!(keyword, "{" | "}");
        self.rest()
            .strip_prefix(keyword)
            .is_some_and(|rest| is_brace || rest.is_empty() || rest.starts_with(ends_word))
    }

    fn keyword(&mut self, keyword: &str) -> bool {
        self.is_at(keyword) && self.skip(keyword)
    }

    /// Parses statements up to a terminator or the end of the text.
    fn statements(&mut self, depth: usize) -> Option<Vec<Statement<'a>>> {
        if depth > MAX_DEPTH {
            return None;
        }

        let mut statements = Vec::new();
        loop {
            self.skip_separators();
            if self.rest().is_empty() || TERMINATORS.iter().any(|word| self.is_at(word)) {
                return Some(statements);
            }
            statements.push(self.statement(depth + 1)?);
        }
    }

    fn statements_until(&mut self, end: &str, depth: usize) -> Option<Vec<Statement<'a>>> {
        let statements = self.statements(depth)?;
        self.keyword(end).then_some(statements)
    }

    fn statement(&mut self, depth: usize) -> Option<Statement<'a>> {
        if self.keyword("if") {
            self.conditional(depth)
        } else if self.keyword("while") || self.keyword("until") {
            let mut body = self.statements_until("do", depth)?;
            body.extend(self.statements_until("done", depth)?);
            Some(Statement::Loop {
                variable: None,
                body,
            })
        } else if self.keyword("for") {
            let variable = Some(self.header("do")?);
            let body = self.statements_until("done", depth)?;
            Some(Statement::Loop { variable, body })
        } else if self.keyword("function") {
            let name = self.header("{")?;
            let body = self.statements_until("}", depth)?;
            Some(Statement::Function { name, body })
        } else {
            self.command(depth).map(Statement::Command)
        }
    }

    /// Parses the text after `if` or `elif`.
    fn conditional(&mut self, depth: usize) -> Option<Statement<'a>> {
        let condition = self.statements_until("then", depth)?;
        let then = self.statements(depth)?;
        let otherwise = if self.keyword("elif") {
            vec![self.conditional(depth + 1)?]
        } else {
            self.keyword("else");
            self.statements_until("fi", depth)?
        };
        Some(Statement::If {
            condition,
            then,
            otherwise,
        })
    }

    /// Parses the words after `for` or `function`, and the keyword `end`. Returns the first word.
    fn header(&mut self, end: &str) -> Option<String> {
        let (words, _) = self.words()?;
        let name = words.first()?.literal()?.to_owned();
        self.skip_separators();
        self.keyword(end).then_some(name)
    }

    fn command(&mut self, depth: usize) -> Option<Command<'a>> {
        let (words, span) = self.words()?;
        let block = if self.keyword("{") {
            let start = self.position;
            let statements = self.statements_until("}", depth)?;
            let source = &self.text[start..self.position - 1];
            Some(Block { statements, source })
        } else {
            None
        };
        Some(Command { words, span, block })
    }

    /// Parses at least one word.
    fn words(&mut self) -> Option<(Vec<Word>, Range<usize>)> {
        self.skip_blanks();
        let mut words = Vec::new();
        let mut span = self.position..self.position;
        while self.is_in_word() {
            words.push(self.word()?);
            span.end = self.position;
            self.skip_blanks();
        }
        (!words.is_empty()).then_some((words, span))
    }

    fn is_in_word(&self) -> bool {
        self.rest().starts_with(|c: char| !ends_word(c))
    }

    fn word(&mut self) -> Option<Word> {
        let mut word = Word::default();
        while self.is_in_word() {
            match self.character()? {
                '\'' => {
                    word.has_quotes = true;
                    for character in self.take_while(|c| c != '\'').chars() {
                        word.push(character);
                    }
                    self.character()?;
                }
                '"' => self.double_quoted(&mut word)?,
                '\\' => match self.character()? {
                    '\n' => {}
                    escaped => word.push(escaped),
                },
                // `$"` starts a translated string.
                '$' if self.rest().starts_with('"') => {}
                '$' => word.parts.push(self.variable()?),
                character => word.push(character),
            }
        }
        Some(word)
    }

    fn double_quoted(&mut self, word: &mut Word) -> Option<()> {
        word.has_quotes = true;
        loop {
            match self.character()? {
                '"' => return Some(()),
                '$' => word.parts.push(self.variable()?),
                '\\' => match self.character()? {
                    '\n' => {}
                    escaped @ ('$' | '"' | '\\') => word.push(escaped),
                    other => {
                        word.push('\\');
                        word.push(other);
                    }
                },
                character => word.push(character),
            }
        }
    }

    /// Parses the text after `$`.
    fn variable(&mut self) -> Option<Part> {
        let has_braces = self.skip("{");
        let name = match ["?", "#", "*", "@"].into_iter().find(|s| self.skip(s)) {
            Some(special) => special,
            None => self.take_while(|c| c.is_ascii_alphanumeric() || c == '_'),
        };
        let is_valid = !name.is_empty() && (!has_braces || self.skip("}"));
        is_valid.then(|| Part::Variable(name.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the text of each command.
    fn spans(text: &str) -> Vec<&str> {
        let statements = parse(text).unwrap();
        commands(&statements)
            .iter()
            .map(|command| &text[command.span.clone()])
            .collect()
    }

    #[test]
    fn commands_end_at_separators_outside_quotes() {
        for (text, expected) in [
            ("a 1; b\n\nc # d; e\n#f", vec!["a 1", "b", "c"]),
            ("a 'x;\n}' \"y #\" b#c", vec!["a 'x;\n}' \"y #\" b#c"]),
            ("a \\\n  b\r\nc", vec!["a \\\n  b", "c"]),
            ("echo fi done; file", vec!["echo fi done", "file"]),
            (
                "if a; then if b; then c; fi; elif d\nthen e; else f; fi",
                vec!["a", "b", "c", "d", "e", "f"],
            ),
            (
                "for x in 1 2; do a; done; while b; do c; done",
                vec!["a", "b", "c"],
            ),
            ("function f\n{ a; }\nm ${x} { b; }", vec!["m ${x}"]),
        ] {
            assert_eq!(spans(text), expected, "{text}");
        }
    }

    #[test]
    fn a_word_consists_of_text_and_variables() {
        let statements = parse(r#"'$a'\''b'"${c}\$\d"$?$"e""#).unwrap();
        assert_eq!(
            commands(&statements)[0].words[0].parts,
            [
                Part::Text("$a'b".into()),
                Part::Variable("c".into()),
                Part::Text(r"$\d".into()),
                Part::Variable("?".into()),
                Part::Text("e".into()),
            ]
        );
    }

    #[test]
    fn a_syntax_error_yields_no_statements() {
        let nested = "m { ".repeat(10_000);
        for text in [
            "a 'b",
            "a \"b",
            "a ${b",
            "a | b",
            "if a; fi",
            "if a; then b",
            "fi",
            "m {",
            "}",
            "{",
        ] {
            assert!(parse(text).is_none(), "{text}");
        }
        assert!(parse(&nested).is_none());
    }
}
