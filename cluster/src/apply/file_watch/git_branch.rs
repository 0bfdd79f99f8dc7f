//! Follows the upstream branch of the Git work tree that contains a file. This module runs the
//! `git` binary, so the user's credentials, SSH settings and signature settings apply.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use derive_more::Display;
use system::{CommandOutput, Context as _, Error, Machine, Result};
use tokio_util::sync::CancellationToken;

use super::FileRevision;

/// The timeout for `git fetch`, in case the remote repository stops responding.
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for all git commands except `git fetch`. The value is large, so that only a hanging
/// command is interrupted.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// A Git work tree whose current branch has an upstream branch.
#[derive(Display)]
#[display("{upstream} in {}", directory.display())]
pub struct GitBranch {
    /// The directory of the watched file. Commits that do not change this directory do not count as
    /// changes.
    directory: PathBuf,
    /// The name of the upstream branch, for example `origin/main`.
    upstream: String,
}

impl GitBranch {
    /// Returns the branch that tracks `file`. Returns `None` if no repository tracks the file, or
    /// if the current branch has no upstream.
    pub(super) async fn of_file(file: &Path) -> Result<Option<Self>> {
        let directory = match file.parent() {
            Some(parent) if parent != Path::new("") => parent,
            _ => Path::new("."),
        };
        let directory = directory
            .canonicalize()
            .context(format!("cannot resolve {}", directory.display()))?;
        if !directory.ancestors().any(|f| f.join(".git").exists()) {
            return Ok(None);
        }

        let mut branch = Self {
            directory,
            upstream: String::new(),
        };
        let name = file.file_name().unwrap_or_default();
        let tracked = ["ls-files".as_ref(), "--".as_ref(), name];
        if branch.git(&tracked).await?.is_empty() {
            return Ok(None);
        }

        // Git marks the current branch with an asterisk.
        let format = "--format=%(HEAD)%(upstream:short)";
        let branches = branch.git(&["for-each-ref", format, "refs/heads"]).await?;
        let mut names = branches.lines().filter_map(|line| line.strip_prefix('*'));
        branch.upstream.push_str(names.next().unwrap_or_default());

        Ok((!branch.upstream.is_empty()).then_some(branch))
    }

    /// Fetches the upstream branch, and fast-forwards the work tree to its newest commit. Returns
    /// the resulting revision, unless that revision is `last` or `stop` interrupts the fetch.
    pub(super) async fn next_change(
        &self,
        last: Option<&FileRevision>,
        stop: &CancellationToken,
    ) -> Result<Option<FileRevision>> {
        let fetch = self.run(&["fetch", "--quiet", "--prune"], FETCH_TIMEOUT);
        let Some(fetched) = stop.run_until_cancelled(fetch).await else {
            return Ok(None);
        };
        self.checked(&["fetch"], &fetched?).map_err(|error| {
            error.hint("check the access to the repository. smartup applies nothing until a fetch succeeds")
        })?;
        self.refuse_local_changes().await?;
        self.refuse_diverged_history().await?;

        // Git verifies only the signature of the commit that it merges, so each change is merged
        // separately. The last merge updates the files that the config names in other directories.
        while let Some(commit) = self.next_commit().await? {
            self.fast_forward(&commit).await?;
        }
        self.fast_forward("@{upstream}").await?;

        let newest = self.last_revision().await?;
        Ok((last != Some(&newest)).then_some(newest))
    }

    async fn fast_forward(&self, commit: &str) -> Result<()> {
        // Ignored files belong to the user and must not be overwritten.
        let merge = ["merge", "--ff-only", "--no-overwrite-ignore", "-q", commit];
        self.git(&merge).await.map(drop)
    }

    async fn refuse_local_changes(&self) -> Result<()> {
        let status = ["status", "--porcelain", "--untracked-files=no", "--", "."];
        let changed = self.git(&status).await?;
        if changed.is_empty() {
            return Ok(());
        }

        let files: Vec<&str> = changed.lines().filter_map(|l| l.get(3..)).collect();
        Err(Error::refused(format!(
            "{} has uncommitted changes: {}",
            self.directory.display(),
            config::shorten_list(&files, 6, ", ")
        ))
        .hint(format!(
            "commit the changes and push to {}, or discard the changes with `git restore \
             --staged --worktree .` in that directory",
            self.upstream
        )))
    }

    async fn refuse_diverged_history(&self) -> Result<()> {
        let args = ["merge-base", "--is-ancestor", "HEAD", "@{upstream}"];
        let output = self.run(&args, COMMAND_TIMEOUT).await?;
        if output.code != Some(1) {
            return self.checked(&args, &output).map(drop);
        }

        Err(Error::refused(format!(
            "{} has commits that are not in {}, or the upstream branch was rewritten",
            self.directory.display(),
            self.upstream
        ))
        .hint(format!(
            "push the commits, or discard the commits with `git reset --keep {}`",
            self.upstream
        )))
    }

    /// Returns the oldest upstream commit that changes the directory of the watched file and to
    /// which the work tree can be fast-forwarded. Follows only first parents, so a merge counts as
    /// a single change.
    async fn next_commit(&self) -> Result<Option<String>> {
        let list = [
            "rev-list",
            "--reverse",
            "--first-parent",
            "--ancestry-path",
            "HEAD..@{upstream}",
            "--",
            ".",
        ];
        Ok(self.git(&list).await?.lines().next().map(str::to_owned))
    }

    /// Returns the last commit that changed the directory of the watched file.
    async fn last_revision(&self) -> Result<FileRevision> {
        let last = ["log", "-1", "--first-parent", "--format=%H %s", "--", "."];
        let line = self.git(&last).await?;
        let (id, subject) = line.split_once(' ').unwrap_or((&line, ""));
        Ok(FileRevision {
            id: id.to_owned(),
            subject: subject.replace(char::is_control, " "),
        })
    }

    /// Runs git and returns stdout. Fails on a non-zero exit code.
    async fn git<A: AsRef<OsStr>>(&self, args: &[A]) -> Result<String> {
        let output = self.run(args, COMMAND_TIMEOUT).await?;
        self.checked(args, &output)
    }

    fn checked<A: AsRef<OsStr>>(&self, args: &[A], output: &CommandOutput) -> Result<String> {
        if output.success() {
            return Ok(output.stdout.trim_end().to_owned());
        }
        let verb = args.first().map_or(OsStr::new(""), AsRef::as_ref);
        Err(Error::failed(format!(
            "git {} failed in {}: {}",
            verb.display(),
            self.directory.display(),
            output.last_lines(5)
        )))
    }

    /// Runs git in the watched directory, with prompts, pathspec patterns and optional locks
    /// disabled.
    async fn run<A: AsRef<OsStr>>(&self, args: &[A], timeout: Duration) -> Result<CommandOutput> {
        let fixed = [
            "GIT_TERMINAL_PROMPT=0",
            "GIT_LITERAL_PATHSPECS=1",
            "GIT_OPTIONAL_LOCKS=0",
            "git",
            "-C",
        ];
        let mut all: Vec<&OsStr> = fixed.iter().map(AsRef::as_ref).collect();
        all.push(self.directory.as_os_str());
        all.extend(args.iter().map(AsRef::as_ref));
        Machine::local().run("env", &all, timeout).await
    }
}

#[cfg(test)]
mod external;
