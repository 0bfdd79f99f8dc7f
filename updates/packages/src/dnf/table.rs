//! Parses the transaction table that dnf(8) and yum(8) print before changing any package.
//!
//! No structured output replaces the table. dnf 4 exports only finished transactions, and `--store`
//! of dnf 5 downloads the packages.

use std::collections::{BTreeMap, BTreeSet};

use system::Result;
use updates_api::PackageId;

use crate::output::unexpected_output;
use crate::rpm::{package_name, replaced_build};
use crate::{PackageChange, PackageTransaction};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct TransactionTable {
    /// All package changes that the transaction table of dnf or yum lists.
    pub transaction: PackageTransaction,
    /// A map from each obsoleting package to the replaced installed package, which has a different
    /// name.
    pub successors: BTreeMap<PackageId, PackageId>,
    pub downgrades: bool,
}

impl TransactionTable {
    /// Parses the transaction table from the output of dnf or yum. `requested` lists the requested
    /// builds, and `installed` lists the installed builds. Returns `None` if the output contains no
    /// table.
    ///
    /// # Errors
    /// Fails if a row or a section heading cannot be parsed.
    pub(crate) fn parse(
        output: &str,
        installed: &BTreeSet<PackageId>,
        requested: &BTreeSet<PackageId>,
    ) -> Result<Option<Self>> {
        let Some(rows) = table_rows(output) else {
            return Ok(None);
        };

        let mut reader = TableReader {
            installed,
            section: None,
            row: Vec::new(),
            last: None,
            table: Self::default(),
        };
        reader.table.transaction.wanted.clone_from(requested);
        for line in rows.lines() {
            reader.read_line(line)?;
        }

        if reader.row.is_empty() {
            Ok(Some(reader.table))
        } else {
            Err(unexpected_output(
                "the dnf transaction table",
                &reader.row.join(" "),
            ))
        }
    }
}

/// Returns the lines between the first line of the table's header and the summary. dnf 4 breaks the
/// line after any cell that exceeds its column, so only the order of the words is reliable.
fn table_rows(output: &str) -> Option<&str> {
    let (before_summary, _) = output.split_once("\nTransaction Summary")?;
    let header = before_summary
        .match_indices("Package")
        .map(|(start, _)| &before_summary[start..])
        .find(|text| {
            let words: Vec<_> = text.split_whitespace().take(3).collect();
            matches!(words[..], ["Package", "Arch" | "Architecture", "Version"])
        })?;
    Some(header.split_once('\n')?.1)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TableSection {
    /// The section of the dnf transaction table with the packages that are installed in addition to
    /// the existing packages.
    Install,
    /// The sections of the dnf transaction table with the packages that replace an installed build
    /// by an upgrade, a reinstallation or a downgrade.
    Replace,
    Remove,
    /// The sections of the dnf transaction table whose rows change no package: skipped packages,
    /// modules, module streams, module profiles and groups. A module or group row has one or two
    /// words.
    Ignored,
}

impl TableSection {
    /// Returns the section that a heading in the dnf transaction table starts, or `None` for an
    /// unknown heading.
    fn from_heading(heading: &str) -> Option<Self> {
        let heading = heading.trim_end().trim_end_matches(':').to_lowercase();
        let ignored = ["modules", "module streams", "module profiles", "groups"];
        if heading.starts_with("skipp")
            || heading.starts_with("changing reason")
            || ignored.iter().any(|end| heading.ends_with(end))
        {
            Some(Self::Ignored)
        } else if heading.starts_with("remov") {
            Some(Self::Remove)
        } else if heading.starts_with("install") {
            Some(Self::Install)
        } else {
            ["upgrad", "updat", "reinstall", "downgrad"]
                .into_iter()
                .any(|word| heading.starts_with(word))
                .then_some(Self::Replace)
        }
    }
}

struct TableReader<'a> {
    installed: &'a BTreeSet<PackageId>,
    section: Option<TableSection>,
    /// The words collected so far of a dnf transaction table row that continues on the next line.
    row: Vec<&'a str>,
    /// The package of the most recently parsed row of the dnf transaction table, or `None` before
    /// the first row.
    last: Option<PackageId>,
    table: TransactionTable,
}

impl<'a> TableReader<'a> {
    /// Parses one line of the transaction table. A row has five or six words: name, architecture,
    /// version, repository, size and the unit of the size. A row or header that exceeds 80 columns
    /// continues on the next line.
    fn read_line(&mut self, line: &'a str) -> Result<()> {
        let words: Vec<&str> = line.split_whitespace().collect();
        // A hint below a heading starts with a parenthesis, and can end with a colon like a
        // heading.
        if words.is_empty() || line.starts_with(['=', '-', '(']) {
            return Ok(());
        }

        let heading = !line.starts_with(' ') && line.trim_end().ends_with(':');
        if heading && self.row.is_empty() {
            let section = TableSection::from_heading(line)
                .ok_or_else(|| unexpected_output("the dnf transaction table", line))?;
            self.section = Some(section);
            self.table.downgrades |= line.to_lowercase().starts_with("downgrad");
            return Ok(());
        }

        match self.section {
            None | Some(TableSection::Ignored) => Ok(()),
            Some(_) if words.first() == Some(&"replacing") => {
                self.add_replaced(&words).ok_or_else(|| {
                    unexpected_output("a replaced package in the dnf transaction table", line)
                })
            }
            Some(section) => {
                self.row.extend(words);
                if self.row.len() < 5 {
                    return Ok(());
                }
                let row = std::mem::take(&mut self.row);
                self.add_changed(section, &row)
                    .ok_or_else(|| unexpected_output("the dnf transaction table", &row.join(" ")))
            }
        }
    }

    fn add_changed(&mut self, section: TableSection, row: &[&str]) -> Option<()> {
        let package = package_name(row[0], row[2], row[1])?;
        let changes = &mut self.table.transaction.changes;
        self.last = Some(package.clone());
        match section {
            TableSection::Ignored => {}
            TableSection::Remove => drop(self.table.transaction.removed.insert(package)),
            TableSection::Install => drop(changes.insert(PackageChange {
                from: None,
                to: package,
            })),
            TableSection::Replace => drop(changes.insert(PackageChange {
                from: replaced_build(self.installed, &package),
                to: package,
            })),
        }
        Some(())
    }

    /// Records a `replacing` line. dnf 4 prints `replacing  less.noarch 1-1`. dnf 5 prints
    /// `replacing less noarch 1-1 fedora 12 KiB`, also for the old build of an upgraded package.
    fn add_replaced(&mut self, words: &[&str]) -> Option<()> {
        let package = match words {
            [_, name_arch, evr] => {
                let (name, arch) = name_arch.rsplit_once('.')?;
                package_name(name, evr, arch)?
            }
            [_, name, arch, evr, ..] => package_name(name, evr, arch)?,
            _ => return None,
        };

        let transaction = &mut self.table.transaction;
        let is_same_name = transaction
            .changes
            .iter()
            .any(|change| change.to.name() == package.name());
        if !is_same_name {
            transaction.removed.insert(package.clone());
            self.table.successors.insert(self.last.clone()?, package);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::tests::format_transaction;

    fn names(texts: &[&str]) -> BTreeSet<PackageId> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn parsed(output: &str, installed: &[&str]) -> TransactionTable {
        TransactionTable::parse(output, &names(installed), &BTreeSet::new())
            .unwrap()
            .unwrap()
    }

    fn parse_and_format(output: &str, installed: &[&str]) -> String {
        format_transaction(&parsed(output, installed).transaction)
    }

    #[test]
    fn parses_the_dnf_4_table() {
        let installed = [
            "lab-good-1-1.noarch",
            "lab-base-1-1.noarch",
            "lab-needy-1-1.noarch",
        ];
        insta::assert_snapshot!(parse_and_format(include_str!("../../fixtures/dnf4-upgrade.txt"), &installed), @r"
        + lab-extra-2-1.noarch
        lab-base-1-1.noarch -> lab-base-2-1.noarch
        lab-good-1-1.noarch -> lab-good-2-1.noarch
        lab-needy-1-1.noarch -> lab-needy-2-1.noarch
        ");
        assert_eq!(
            parse_and_format(
                include_str!("../../fixtures/dnf4-impossible.txt"),
                &installed
            ),
            "",
            "skipped packages are not part of the transaction"
        );
        let conflicts = parse_and_format(
            include_str!("../../fixtures/dnf4-conflicts.txt"),
            &installed,
        );
        assert_eq!(
            conflicts, "lab-good-1-1.noarch -> lab-good-2-1.noarch",
            "conflicting packages are not part of the transaction"
        );
        // This handwritten fixture has long names, a kernel update that removes the oldest kernel,
        // and a package that is obsoleted by a package with a different name.
        insta::assert_snapshot!(parse_and_format(include_str!("../../fixtures/dnf4-wide.txt"), &["lab-with-a-very-long-name-that-does-not-fit-1-1.noarch"]), @r"
        + kernel-6.1-3.x86_64
        + lab-new-2-1.noarch
        lab-with-a-very-long-name-that-does-not-fit-1-1.noarch -> lab-with-a-very-long-name-that-does-not-fit-2-1.noarch
        - kernel-6.1-1.x86_64
        - lab-old-1-1.noarch
        ");
    }

    /// dnf 4 wraps the header of a wide table if all repository names are short.
    #[test]
    fn parses_a_wrapped_table_header() {
        let output = "Dependencies resolved.\n================\n Package   Arch   Version  Repo\n\
            \x20                                          Size\n================\n\
            Upgrading:\n lab-good noarch 2-1 lab 6.6 k\n\nTransaction Summary\n";
        assert_eq!(
            parse_and_format(output, &["lab-good-1-1.noarch"]),
            "lab-good-1-1.noarch -> lab-good-2-1.noarch"
        );
        let output = output.replace("   Size\n", "\nSize\n");
        assert_eq!(
            parse_and_format(&output, &["lab-good-1-1.noarch"]),
            "lab-good-1-1.noarch -> lab-good-2-1.noarch"
        );
    }

    /// A short name and a long repository ID make the first column narrower than its title.
    #[test]
    fn a_line_can_end_after_any_cell() {
        let cells = [
            "Package",
            "Arch",
            "Version",
            "Repository",
            "Size\n=====\nUpgrading:\n",
            "sudo",
            "x86_64",
            "1.9-8.el10",
            "rhel-10-for-x86_64-baseos-rpms",
            "1.2 M",
        ];
        for breaks in 0..1_u32 << cells.len() {
            let mut output =
                "Package Arch-1-1.noarch is already installed.\nErrors:\n=====\n ".to_owned();
            for (index, cell) in cells.into_iter().enumerate() {
                let wraps = (breaks >> index) & 1 == 1;
                output.extend([cell, if wraps { "\n      " } else { " " }]);
            }
            output.push_str("\n\nTransaction Summary\n");

            assert_eq!(
                parse_and_format(&output, &["sudo-1.9-7.el10.x86_64"]),
                "sudo-1.9-7.el10.x86_64 -> sudo-1.9-8.el10.x86_64",
                "{output}"
            );
        }
    }

    /// The fixture follows the format of `list_transaction` in dnf 4.14's `cli/output.py`.
    #[test]
    fn ignores_rows_that_change_no_package() {
        insta::assert_snapshot!(parse_and_format(include_str!("../../fixtures/dnf4-modules.txt"), &["httpd-1-1.x86_64", "ruby-libs-1-1.x86_64"]), @r"
        + mod_http2-1.11.3-3.x86_64
        httpd-1-1.x86_64 -> httpd-2-1.x86_64
        - old-tool-1-1.noarch
        ");
        let output =
            "Package Arch Version\nExchanging:\n a noarch 1-1 lab 1 k\nTransaction Summary";
        assert!(
            TransactionTable::parse(output, &names(&[]), &names(&[])).is_err(),
            "an unknown heading is an error"
        );
    }

    /// The fixture is output of dnf 5.4.6.
    #[test]
    fn parses_the_dnf_5_table() {
        let table = parsed(
            include_str!("../../fixtures/dnf5-upgrade.txt"),
            &[
                "lab-arch-1-1.x86_64",
                "lab-base-1-1.noarch",
                "lab-good-1-1.noarch",
                "lab-old-1-1.noarch",
            ],
        );
        insta::assert_snapshot!(format_transaction(&table.transaction), @r"
        + lab-broken-2-1.noarch
        + lab-extra-2-1.noarch
        + lab-heir-2-1.noarch
        + lab-new-2-1.noarch
        + lab-preun-2-1.noarch
        lab-arch-1-1.x86_64 -> lab-arch-2-1.noarch
        lab-base-1-1.noarch -> lab-base-2-1.noarch
        lab-good-1-1.noarch -> lab-good-2-1.noarch
        - lab-old-1-1.noarch
        ");
        let successors: Vec<_> = table
            .successors
            .iter()
            .map(|(new, old)| format!("{old} -> {new}"))
            .collect();
        assert_eq!(successors, ["lab-old-1-1.noarch -> lab-new-2-1.noarch"]);
        assert!(!table.downgrades);
    }

    /// The input follows the format of yum output in user reports.
    #[test]
    fn parses_the_yum_table() {
        let output = "Resolving Dependencies\n--> Running transaction check\n---> Package lab.x86_64 0:1-1 will be updated\n\
            --> Finished Dependency Resolution\n\nDependencies Resolved\n\n================================\n \
            Package        Arch       Version             Repository       Size\n================================\n\
            Updating:\n lab            x86_64     2-1                 base             93 k\n\
            Installing for dependencies:\n lab-new        noarch     1.5-11.el7          base            1.1 M\n     \
            replacing  lab-old.noarch 1-1\n\
            Updating for dependencies:\n lab-libs       x86_64     1:1.0.2k-12.el7     base            1.2 M\n\
            Skipped (dependency problems):\n lab-lost       noarch     2-1                 base            6.2 k\n\n\
            Transaction Summary\n================================\nUpgrade  1 Package (+1 Dependent package)\n\nExiting on user command\n";
        insta::assert_snapshot!(parse_and_format(output, &["lab-1-1.x86_64", "lab-libs-1:1.0.1e-60.el7_3.1.x86_64"]), @r"
        + lab-new-1.5-11.el7.noarch
        lab-1-1.x86_64 -> lab-2-1.x86_64
        lab-libs-1:1.0.1e-60.el7_3.1.x86_64 -> lab-libs-1:1.0.2k-12.el7.x86_64
        - lab-old-1-1.noarch
        ");
    }
}
