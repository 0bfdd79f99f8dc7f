//! Predicts what GRUB does with `grub.cfg` before it shows the menu. GRUB has no command that lists
//! its entries.
//!
//! `None` stands for a value that only GRUB can know, such as the result of a hardware test. The
//! statements that depend on such a value may run, so each variable that they set is unknown too.

use std::collections::BTreeMap;

use super::syntax::{self, Block, Command, Part, Statement, Word};

pub(super) const CUSTOM: &str = "custom.cfg";
/// The submenu of snapper's snapshots, which `grub.cfg` reads on SUSE with btrfs.
pub(super) const SNAPSHOT_MENU: &str = "/.snapshots/grub-snapshot.cfg";

/// The limits that end a recursion of functions or files.
const MAX_STATEMENTS: usize = 100_000;
const MAX_DEPTH: usize = 64;
/// A longer value counts as unknown.
const MAX_VALUE_BYTES: usize = 4096;

/// The configuration in GRUB's directory.
#[derive(Debug, Default)]
pub(super) struct Files {
    pub directory: String,
    /// The text of each `*.cfg` file by its name, and of [`SNAPSHOT_MENU`]. `custom.cfg` has only the
    /// administrator's part.
    pub scripts: BTreeMap<String, String>,
}

/// An entry of a menu, or a submenu.
#[derive(Debug)]
pub(super) struct Item {
    pub title: String,
    pub id: String,
    pub content: Content,
    /// False if GRUB may omit the item.
    pub is_certain: bool,
}

#[derive(Debug)]
pub(super) enum Content {
    Commands(String),
    Submenu(Vec<Item>),
    /// The entries that `blscfg` reads from `/boot/loader/entries`.
    BlsEntries,
    Unknown,
}

/// The state of GRUB at the end of `grub.cfg`.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub items: Vec<Item>,
    /// True if GRUB reads `custom.cfg`, and does not set `default` afterwards.
    pub obeys_custom: bool,
    pub saves_next_entry: bool,
    variables: BTreeMap<String, Option<String>>,
}

impl Outcome {
    /// Returns the value of a variable. An unset variable is empty.
    pub fn variable(&self, name: &str) -> Option<&str> {
        let is_set_by_grub = matches!(name, "root" | "cmdpath" | "lockdown" | "shim_lock")
            || name.starts_with("grub_")
            || name.starts_with("net_")
            || !name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');

        match self.variables.get(name) {
            Some(value) => value.as_deref(),
            None if is_set_by_grub => None,
            None if name.starts_with("feature_") => Some("y"),
            None => Some(""),
        }
    }
}

/// Runs `grub.cfg` with the variables of the environment block.
pub(super) fn run(files: &Files, environment: &BTreeMap<String, String>) -> Outcome {
    let mut scripts: BTreeMap<_, _> = files
        .scripts
        .iter()
        .map(|(name, text)| (name.as_str(), syntax::parse(text)))
        .collect();
    // The file exists as soon as smartup overrides the default.
    scripts.entry(CUSTOM).or_insert_with(|| Some(Vec::new()));

    let mut interpreter = Interpreter {
        directory: &files.directory,
        scripts: &scripts,
        functions: BTreeMap::new(),
        outcome: Outcome::default(),
        is_certain: true,
        statements: 0,
        depth: 0,
    };
    let initial = [
        ("prefix", files.directory.as_str()),
        ("config_directory", files.directory.as_str()),
        ("menuentry_id_option", "--id"),
    ];
    for (name, value) in initial {
        interpreter.set(name, Some(value.to_owned()));
    }
    for (name, value) in environment {
        interpreter.set(name, Some(value.clone()));
    }

    interpreter.source(Some("grub.cfg"));
    interpreter.outcome
}

struct Interpreter<'a> {
    directory: &'a str,
    /// A file with a syntax error is `None`.
    scripts: &'a BTreeMap<&'a str, Option<Vec<Statement<'a>>>>,
    /// A function is `None` if GRUB may not have defined it.
    functions: BTreeMap<&'a str, Option<&'a [Statement<'a>]>>,
    outcome: Outcome,
    /// False while GRUB may skip or repeat the current statement.
    is_certain: bool,
    statements: usize,
    depth: usize,
}

impl<'a> Interpreter<'a> {
    /// Returns whether the last statement succeeds.
    fn run(&mut self, statements: &'a [Statement<'a>]) -> Option<bool> {
        self.statements += statements.len();
        if self.statements > MAX_STATEMENTS || self.depth > MAX_DEPTH {
            self.run_unknown_code();
            return None;
        }

        self.depth += 1;
        let mut status = None;
        for statement in statements {
            status = self.statement(statement);
        }
        self.depth -= 1;
        status
    }

    fn run_maybe(&mut self, statements: &'a [Statement<'a>]) {
        let was_certain = std::mem::replace(&mut self.is_certain, false);
        self.run(statements);
        self.is_certain = was_certain;
    }

    /// Accounts for code that could add any entry, and select any entry.
    fn run_unknown_code(&mut self) {
        self.outcome.variables.insert("default".into(), None);
        self.add_item(String::new(), String::new(), Content::Unknown);
    }

    fn statement(&mut self, statement: &'a Statement<'a>) -> Option<bool> {
        match statement {
            Statement::Command(command) => return self.command(command),
            Statement::If {
                condition,
                then,
                otherwise,
            } => match self.run(condition) {
                Some(holds) if self.is_certain => {
                    return self.run(if holds { then } else { otherwise });
                }
                _ => {
                    self.run_maybe(then);
                    self.run_maybe(otherwise);
                }
            },
            Statement::Loop { variable, body } => {
                if let Some(variable) = variable {
                    self.set(variable, None);
                }
                self.run_maybe(body);
            }
            Statement::Function { name, body } => {
                self.functions
                    .insert(name.as_str(), self.is_certain.then_some(body.as_slice()));
            }
        }
        None
    }

    fn command(&mut self, command: &'a Command<'a>) -> Option<bool> {
        let values = self.expand_all(&command.words);
        let values: Vec<_> = values.iter().map(Option::as_deref).collect();

        match (values.as_slice(), command.words.as_slice()) {
            ([Some("["), operands @ .., Some("]")] | [Some("test"), operands @ ..], _) => {
                return self.test(operands);
            }
            ([Some("set"), ..], [_, word, ..]) => self.assign(word),
            (_, [word, ..]) if assigned_name(word).is_some() => self.assign(word),
            ([Some("unset"), Some(name), ..], _) => self.set(name, Some(String::new())),
            ([Some("source" | "."), path, ..], _) => {
                let name = path.and_then(|path| self.file_name(path));
                self.source(name);
            }
            ([Some("save_env"), names @ ..], _) => {
                self.outcome.saves_next_entry |=
                    self.is_certain && names.contains(&Some("next_entry"));
            }
            ([Some(kind @ ("menuentry" | "submenu")), arguments @ ..], _) => {
                self.define_item(*kind == "submenu", arguments, command.block.as_ref());
            }
            ([Some("blscfg")], _) => {
                self.add_item(String::new(), String::new(), Content::BlsEntries);
            }
            // The variables of the environment block are set from the start.
            ([] | [Some("echo" | "export" | "insmod" | "load_env"), ..], _) => {}
            ([None | Some("blscfg" | "configfile" | "eval" | "normal"), ..], _) => {
                self.run_unknown_code();
            }
            ([Some(name), arguments @ ..], _) => self.call(name, arguments),
        }
        None
    }

    /// Runs a function, or another command of GRUB.
    fn call(&mut self, name: &str, arguments: &[Option<&str>]) {
        match self.functions.get(name).copied() {
            // The function can return early.
            Some(Some(body)) => self.run_maybe(body),
            Some(None) => self.run_unknown_code(),
            // Commands such as `search --set=NAME` and `increment NAME` set a variable.
            None => {
                for argument in arguments.iter().flatten() {
                    self.set(argument.rsplit(['=', ':']).next().unwrap_or(argument), None);
                }
            }
        }
    }

    /// Runs one of the [`Files`]. `None` is any other file.
    fn source(&mut self, name: Option<&str>) {
        let scripts = self.scripts;
        match name.map(|name| scripts.get(name)) {
            Some(Some(Some(statements))) => {
                self.run(statements);
                self.outcome.obeys_custom |= self.is_certain && name == Some(CUSTOM);
            }
            // The file does not exist.
            Some(None) => {}
            Some(Some(None)) | None => self.run_unknown_code(),
        }
    }

    /// Returns the name of a script, if `path` is directly in GRUB's directory, or is [`SNAPSHOT_MENU`].
    fn file_name<'p>(&self, path: &'p str) -> Option<&'p str> {
        if path == SNAPSHOT_MENU {
            return Some(path);
        }
        let name = path.strip_prefix(self.directory)?.strip_prefix('/')?;
        (is_script(name) && !name.contains('/')).then_some(name)
    }

    fn test(&self, operands: &[Option<&str>]) -> Option<bool> {
        let has = |operator: &str| operands.contains(&Some(operator));
        // One term with this result decides the whole expression.
        let (operator, decisive) = match (has("-a"), has("-o")) {
            (true, true) => return None,
            (_, false) => ("-a", false),
            (false, true) => ("-o", true),
        };

        let terms: Vec<_> = operands
            .split(|operand| *operand == Some(operator))
            .map(|term| self.term(term))
            .collect();
        if terms.contains(&Some(decisive)) {
            Some(decisive)
        } else if terms.contains(&None) {
            None
        } else {
            Some(!decisive)
        }
    }

    fn term(&self, operands: &[Option<&str>]) -> Option<bool> {
        let operands: Vec<&str> = operands.iter().copied().collect::<Option<_>>()?;
        match operands[..] {
            [] => Some(false),
            [text] | ["-n", text] => Some(!text.is_empty()),
            ["-z", text] => Some(text.is_empty()),
            ["-e" | "-f" | "-s", path] => Some(self.scripts.contains_key(self.file_name(path)?)),
            [left, "=" | "==", right] => Some(left == right),
            [left, "!=", right] => Some(left != right),
            _ => None,
        }
    }

    fn define_item(
        &mut self,
        is_submenu: bool,
        arguments: &[Option<&str>],
        block: Option<&'a Block<'a>>,
    ) {
        let known: Option<Vec<&str>> = arguments.iter().copied().collect();
        let (Some(arguments), Some(block)) = (known, block) else {
            return self.add_item(String::new(), String::new(), Content::Unknown);
        };

        let (mut title, mut id) = (None, None);
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            match argument {
                "--id" => id = arguments.next(),
                "--class" | "--hotkey" | "--users" => {
                    arguments.next();
                }
                _ if argument.starts_with("--") => id = argument.strip_prefix("--id=").or(id),
                _ => title = title.or(Some(argument)),
            }
        }

        let content = if is_submenu {
            let inner = Outcome {
                variables: self.outcome.variables.clone(),
                ..Outcome::default()
            };
            let outer = std::mem::replace(&mut self.outcome, inner);
            self.run(&block.statements);
            Content::Submenu(std::mem::replace(&mut self.outcome, outer).items)
        } else {
            Content::Commands(block.source.to_owned())
        };
        let title = title.unwrap_or_default();
        self.add_item(title.to_owned(), id.unwrap_or(title).to_owned(), content);
    }

    fn add_item(&mut self, title: String, id: String, content: Content) {
        self.outcome.items.push(Item {
            title,
            id,
            is_certain: self.is_certain && !matches!(content, Content::Unknown),
            content,
        });
    }

    /// Runs `NAME=VALUE`.
    fn assign(&mut self, word: &Word) {
        let Some(name) = assigned_name(word) else {
            return self.run_unknown_code();
        };
        let value = self
            .expand(word)
            .and_then(|text| Some(text.split_once('=')?.1.to_owned()));
        self.set(name, value);
    }

    fn set(&mut self, name: &str, value: Option<String>) {
        if name == "default" {
            self.outcome.obeys_custom = false;
        }
        let value = if self.is_certain { value } else { None };
        self.outcome.variables.insert(name.to_owned(), value);
    }

    /// Like GRUB, drops the empty words without quotes.
    fn expand_all(&self, words: &[Word]) -> Vec<Option<String>> {
        words
            .iter()
            .map(|word| (word, self.expand(word)))
            .filter(|(word, value)| word.has_quotes || value.as_deref() != Some(""))
            .map(|(_, value)| value)
            .collect()
    }

    fn expand(&self, word: &Word) -> Option<String> {
        let mut result = String::new();
        for part in &word.parts {
            match part {
                Part::Text(text) => result.push_str(text),
                Part::Variable(name) => {
                    let value = self.outcome.variable(name)?;
                    let is_split = !word.has_quotes && value.contains(char::is_whitespace);
                    if is_split || result.len() + value.len() > MAX_VALUE_BYTES {
                        return None;
                    }
                    result.push_str(value);
                }
            }
        }
        Some(result)
    }
}

pub(super) fn is_script(name: &str) -> bool {
    name.rsplit_once('.')
        .is_some_and(|(_, extension)| extension == "cfg")
}

fn assigned_name(word: &Word) -> Option<&str> {
    match word.parts.first()? {
        Part::Text(text) => Some(text.split_once('=')?.0),
        Part::Variable(_) => None,
    }
}
