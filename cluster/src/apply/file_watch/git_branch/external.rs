use std::process::Command;

use tempfile::TempDir;

use super::*;

/// A bare repository with two clones. The clone `author` pushes commits. The clone `follower`
/// contains the watched `cluster/cluster.yaml`.
struct Repositories(TempDir);

impl Repositories {
    fn new() -> Self {
        let all = Self(tempfile::tempdir().unwrap());
        all.git(".", "init -q --bare -b main upstream");
        all.git(".", "clone -q upstream author");
        all.git("author", "checkout -q -b main");
        all.commit("cluster/cluster.yaml", "first");
        all.git("author", "push -q -u origin main");
        all.git(".", "clone -q upstream follower");
        all
    }

    fn git(&self, directory: &str, args: &str) {
        let identity = ["-c", "user.name=a", "-c", "user.email=a@example.org"];
        let output = Command::new("git")
            .current_dir(self.0.path().join(directory))
            .args(identity)
            .args(args.split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "git {args}: {output:?}");
    }

    /// Writes `text` to `file` in the clone `author`, and commits with `text` as the message.
    fn commit(&self, file: &str, text: &str) {
        let path = self.0.path().join("author").join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
        self.git("author", "add -A");
        self.git("author", &format!("commit -q -m {text}"));
    }

    fn file(&self) -> PathBuf {
        self.0.path().join("follower/cluster/cluster.yaml")
    }

    fn text(&self) -> String {
        std::fs::read_to_string(self.file()).unwrap()
    }

    async fn branch(&self) -> Option<GitBranch> {
        GitBranch::of_file(&self.file()).await.unwrap()
    }
}

/// Fetches and returns the subject of the next change, or the error message if the change is
/// refused.
async fn next(branch: &GitBranch, last: &mut Option<FileRevision>) -> Option<String> {
    match branch
        .next_change(last.as_ref(), &CancellationToken::new())
        .await
    {
        Ok(None) => None,
        Ok(Some(revision)) => {
            *last = Some(revision.clone());
            Some(revision.subject)
        }
        Err(e) => Some(e.chain()),
    }
}

#[tokio::test]
#[ignore = "requires git; `make e2e` runs this test"]
async fn returns_only_the_newest_commit() {
    let all = Repositories::new();
    let branch = all.branch().await.unwrap();
    assert!(branch.to_string().starts_with("origin/main in "));
    let mut last = None;
    assert_eq!(next(&branch, &mut last).await.unwrap(), "first");
    assert_eq!(next(&branch, &mut last).await, None);

    all.commit("cluster/cluster.yaml", "second");
    all.commit("other/file", "elsewhere");
    all.git("author", "checkout -q -b side");
    all.commit("cluster/cluster.yaml", "third");
    all.commit("cluster/token", "fourth");
    all.git("author", "checkout -q main");
    all.commit("cluster/images", "fifth");
    all.git("author", "merge -q --no-ff -m merged side");
    all.git("author", "push -q");
    assert_eq!(next(&branch, &mut last).await.unwrap(), "merged");
    assert_eq!(all.text(), "third");
    assert_eq!(next(&branch, &mut last).await, None);
}

#[tokio::test]
#[ignore = "requires git; `make e2e` runs this test"]
async fn an_outdated_clone_has_no_revision_until_a_fetch_succeeds() {
    let all = Repositories::new();
    all.commit("cluster/cluster.yaml", "mistake");
    all.commit("cluster/cluster.yaml", "revert");
    all.commit("other/file", "elsewhere");
    all.git("author", "push -q");
    let branch = all.branch().await.unwrap();
    let mut last = None;

    all.git("follower", "remote set-url origin ../missing");
    let message = next(&branch, &mut last).await.unwrap();
    assert!(message.starts_with("git fetch failed"), "{message}");

    all.git("follower", "remote set-url origin ../upstream");
    assert_eq!(next(&branch, &mut last).await.unwrap(), "revert");
    assert!(all.0.path().join("follower/other/file").exists());
}

#[tokio::test]
#[ignore = "requires git; `make e2e` runs this test"]
async fn refuses_local_changes_and_diverged_history() {
    let all = Repositories::new();
    let branch = all.branch().await.unwrap();
    let mut last = None;
    next(&branch, &mut last).await.unwrap();
    all.commit("cluster/cluster.yaml", "second");
    all.git("author", "push -q");

    std::fs::write(all.file(), "mine").unwrap();
    let message = next(&branch, &mut last).await.unwrap();
    assert!(
        message.ends_with("has uncommitted changes: cluster/cluster.yaml"),
        "{message}"
    );
    assert_eq!(all.text(), "mine");
    assert!(
        branch
            .next_change(None, &CancellationToken::new())
            .await
            .is_err(),
        "local changes are also refused at startup"
    );

    all.git("follower", "add -A");
    let refusal = branch.refuse_local_changes().await.unwrap_err();
    let command = refusal.hint.as_ref().unwrap().split('`').nth(1).unwrap();
    all.git("follower/cluster", command.strip_prefix("git ").unwrap());
    branch.refuse_local_changes().await.unwrap();

    std::fs::write(all.file(), "mine").unwrap();
    all.git("follower", "commit -q -a -m mine");
    let message = next(&branch, &mut last).await.unwrap();
    assert!(
        message.contains("has commits that are not in origin/main"),
        "{message}"
    );
    assert_eq!(all.text(), "mine");

    all.git("follower", "reset -q --hard origin/main");
    all.git("author", "commit -q --amend -m rewritten");
    all.git("author", "push -q --force");
    let message = next(&branch, &mut last).await.unwrap();
    assert!(message.contains("was rewritten"), "{message}");
    all.git("follower", "reset -q --keep origin/main");
    all.commit("cluster/cluster.yaml", "third");
    all.git("author", "push -q");
    assert_eq!(next(&branch, &mut last).await.unwrap(), "third");
}

#[tokio::test]
#[ignore = "requires git; `make e2e` runs this test"]
async fn does_not_overwrite_an_ignored_file() {
    let all = Repositories::new();
    all.commit(".gitignore", "token");
    all.git("author", "push -q");
    all.git("follower", "pull -q");
    let branch = all.branch().await.unwrap();
    let mut last = None;
    next(&branch, &mut last).await.unwrap();
    let secret = all.file().with_file_name("token");
    std::fs::write(&secret, "mine").unwrap();
    let author_secret = all.0.path().join("author/cluster/token");
    std::fs::write(author_secret, "another").unwrap();
    all.git("author", "add -f cluster/token");
    all.git("author", "commit -q -m token");
    all.git("author", "push -q");
    let message = next(&branch, &mut last).await.unwrap();
    assert!(message.contains("cluster/token"), "{message}");
    assert_eq!(std::fs::read_to_string(&secret).unwrap(), "mine");
}

#[tokio::test]
#[ignore = "requires git; `make e2e` runs this test"]
async fn rejects_unsigned_commits_if_git_verifies_signatures() {
    let all = Repositories::new();
    let branch = all.branch().await.unwrap();
    let mut last = None;
    next(&branch, &mut last).await.unwrap();
    all.git("follower", "config merge.verifySignatures true");
    all.commit("cluster/cluster.yaml", "second");
    all.git("author", "push -q");
    let message = next(&branch, &mut last).await.unwrap();
    assert!(
        message.contains("does not have a GPG signature"),
        "{message}"
    );
    assert_eq!(all.text(), "first");
}

#[tokio::test]
#[ignore = "requires git; `make e2e` runs this test"]
async fn does_not_follow_an_untracked_file_or_a_branch_without_upstream() {
    let all = Repositories::new();
    let own = all.file().with_file_name("own.yaml");
    std::fs::write(&own, "").unwrap();
    assert!(GitBranch::of_file(&own).await.unwrap().is_none());
    all.git("follower", "checkout -q -b own");
    assert!(all.branch().await.is_none(), "the branch has no upstream");
    let elsewhere = all.0.path().join("cluster.yaml");
    assert!(GitBranch::of_file(&elsewhere).await.unwrap().is_none());
}
