//! The sources of a sudo password: a file, an environment variable, or a prompt.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use secrecy::{ExposeSecret as _, SecretString};
use system::user_input::read_text_async;
use system::{Context as _, Error, Result, SUDO_PASSWORD_VARIABLE};
use tokio::sync::Mutex;

use crate::ssh::sudo::failure::SudoFailure;

/// The maximum number of sudo password prompts per user, like the default of `passwd_tries` in
/// `sudoers(5)`.
const MAX_PROMPTS: usize = 3;

type PromptFn = dyn Fn(&str) -> io::Result<SecretString> + Send + Sync;

/// The shared state of the sudo password prompts, keyed by user name.
type Prompts = Arc<Mutex<HashMap<String, PromptState>>>;

/// A source of sudo passwords that prompts once per user name for all hosts. Clones
/// share the entered passwords.
#[derive(Clone)]
pub struct SudoPasswords {
    prompt_fn: Arc<PromptFn>,
    users: Prompts,
}

/// The result of the sudo password prompts for one user.
#[derive(Default)]
struct PromptState {
    prompts: usize,
    /// The entered sudo password. `None` before the first prompt, or if a host rejected the
    /// password before any host accepted it.
    password: Option<SecretString>,
    /// True after a host has accepted `password`.
    accepted: bool,
    /// The error of a sudo password prompt that could not be shown or read. Later calls return this
    /// error without prompting again.
    prompt_error: Option<Error>,
}

impl SudoPasswords {
    /// Creates a password source that calls `prompt_fn`, which receives the user name and may
    /// block.
    pub fn new(
        prompt_fn: impl Fn(&str) -> io::Result<SecretString> + Send + Sync + 'static,
    ) -> Self {
        Self {
            prompt_fn: Arc::new(prompt_fn),
            users: Prompts::default(),
        }
    }

    /// Returns a sudo password of `user` that `verify` has accepted by returning `None`. Prompts
    /// for the password if necessary.
    ///
    /// Until one host accepts a password, the hosts verify one at a time, and a wrong password
    /// causes another prompt. A mistyped password therefore counts as a failed login on one host.
    pub(in crate::ssh) async fn prompt<F>(
        &self,
        user: &str,
        verify: impl Fn(SecretString) -> F,
    ) -> Result<SecretString>
    where
        F: Future<Output = Result<Option<SudoFailure>>>,
    {
        let mut users = self.users.lock().await;
        let state = users.entry(user.to_owned()).or_default();

        let password = loop {
            let password = self.candidate(user, state).await?;
            if state.accepted {
                break password;
            }

            match verify(password.clone()).await? {
                None => {
                    state.accepted = true;
                    return Ok(password);
                }
                Some(SudoFailure::WrongPassword) => {
                    state.password = None;
                    if state.prompts < MAX_PROMPTS {
                        tracing::warn!("sudo rejected the password of user {user}");
                    }
                }
                Some(failure) => return Err(failure.into_error(user)),
            }
        };

        drop(users);
        match verify(password.clone()).await? {
            None => Ok(password),
            Some(failure) => Err(failure.into_error(user)),
        }
    }

    /// Returns the sudo password that was entered for `user`, and prompts if no password is cached.
    async fn candidate(&self, user: &str, state: &mut PromptState) -> Result<SecretString> {
        if let Some(password) = &state.password {
            return Ok(password.clone());
        }
        if let Some(error) = &state.prompt_error {
            return Err(error.clone());
        }
        if state.prompts == MAX_PROMPTS {
            return Err(SudoFailure::WrongPassword.into_error(user));
        }

        state.prompts += 1;
        let prompt_fn = self.prompt_fn.clone();
        let name = user.to_owned();
        let entered = tokio::task::spawn_blocking(move || (*prompt_fn)(&name))
            .await
            .context("the sudo password prompt failed")?;

        let password = entered
            .map_err(|e| {
                let cause = Error::failed("cannot prompt on a terminal").because(e);
                SudoFailure::PasswordRequired
                    .into_error(user)
                    .because(cause)
            })
            .and_then(|text| single_line(&text, "the prompt"));

        match &password {
            Ok(password) => state.password = Some(password.clone()),
            Err(error) => state.prompt_error = Some(error.clone()),
        }
        password
    }
}

impl Default for SudoPasswords {
    /// Creates a password source that prompts on the terminal with [`prompt_sudo_password`].
    fn default() -> Self {
        Self::new(prompt_sudo_password)
    }
}

impl fmt::Debug for SudoPasswords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SudoPasswords")
    }
}

/// Prompts for the sudo password of `user` on the controlling terminal, without echo.
///
/// # Errors
/// Fails if the process has no terminal.
pub fn prompt_sudo_password(user: &str) -> io::Result<SecretString> {
    rpassword::prompt_password(format!("sudo password for {user}: ")).map(SecretString::from)
}

/// Returns the password from `file`, or otherwise from the value of [`SUDO_PASSWORD_VARIABLE`],
/// with the name of the source. An empty variable counts as unset.
///
/// # Errors
/// Fails with `Invalid` if the password cannot be read, is empty, or has more than one line.
pub(in crate::ssh) async fn configured_password(
    file: Option<&Path>,
    variable: Option<OsString>,
) -> Result<Option<(SecretString, String)>> {
    let (text, source) = if let Some(file) = file {
        let source = file.display().to_string();
        let text = read_text_async(file).await.map_err(|e| {
            Error::invalid(format!("cannot read the sudo password from {source}"))
                .hint("check `ssh.sudoPasswordFile` in cluster.yaml")
                .because(e)
        })?;
        (text, source)
    } else if let Some(value) = variable.filter(|value| !value.is_empty()) {
        let source = format!("${SUDO_PASSWORD_VARIABLE}");
        let text = value
            .into_string()
            .map_err(|_| Error::invalid(format!("{source} is not valid UTF-8")))?;
        (text, source)
    } else {
        return Ok(None);
    };

    let password = single_line(&SecretString::from(text), &source)?;
    if password.expose_secret().is_empty() {
        return Err(Error::invalid(format!(
            "the sudo password from {source} is empty"
        )));
    }
    Ok(Some((password, source)))
}

/// Removes a final line break, and rejects any other line break. sudo reads a single line as the
/// password, so a second line would reach the command.
fn single_line(text: &SecretString, source: &str) -> Result<SecretString> {
    let text = text.expose_secret();
    let line = text.strip_suffix('\n').unwrap_or(text);
    let line = line.strip_suffix('\r').unwrap_or(line);
    if line.contains(['\n', '\r']) {
        return Err(Error::invalid(format!(
            "the sudo password from {source} has more than one line"
        )));
    }
    Ok(SecretString::from(line.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::join_all;
    use system::ErrorKind;

    use super::*;

    /// Returns a fake prompt that enters `inputs` in order and then fails, and a counter of the
    /// prompts.
    fn fake_prompt(inputs: &'static [&'static str]) -> (SudoPasswords, Arc<AtomicUsize>) {
        let prompts = Arc::new(AtomicUsize::new(0));
        let counter = prompts.clone();
        let passwords = SudoPasswords::new(move |_| {
            let input = inputs
                .get(counter.fetch_add(1, Ordering::SeqCst))
                .ok_or_else(|| io::Error::other("no terminal"))?;
            Ok(SecretString::from((*input).to_owned()))
        });
        (passwords, prompts)
    }

    /// Obtains the password for a host that accepts only `correct`.
    async fn authenticate(passwords: &SudoPasswords, user: &str, correct: &str) -> Result<()> {
        let verify = |password: SecretString| {
            let is_wrong = password.expose_secret() != correct;
            std::future::ready(Ok(is_wrong.then_some(SudoFailure::WrongPassword)))
        };
        let password = passwords.prompt(user, verify).await?;
        assert_eq!(password.expose_secret(), correct);
        Ok(())
    }

    #[tokio::test]
    async fn prompts_once_per_user_until_a_host_accepts() {
        let (passwords, prompts) = fake_prompt(&["typo", "first", "second"]);
        for result in join_all((0..5).map(|_| authenticate(&passwords, "admin", "first"))).await {
            result.unwrap();
        }
        assert_eq!(prompts.load(Ordering::SeqCst), 2);
        // A host with another password fails without a prompt.
        assert!(authenticate(&passwords, "admin", "second").await.is_err());
        assert_eq!(prompts.load(Ordering::SeqCst), 2);
        authenticate(&passwords, "other", "second").await.unwrap();
    }

    #[tokio::test]
    async fn stops_after_three_wrong_passwords_or_a_failed_prompt() {
        for ((passwords, prompts), expected) in [
            (fake_prompt(&["a", "b", "c", "correct"]), 3),
            (fake_prompt(&[]), 1),
        ] {
            for _ in 0..2 {
                assert!(authenticate(&passwords, "admin", "correct").await.is_err());
            }
            assert_eq!(prompts.load(Ordering::SeqCst), expected);
        }
    }

    #[tokio::test]
    async fn keeps_the_password_if_a_host_fails_for_another_reason() {
        let (passwords, prompts) = fake_prompt(&["correct"]);
        let refuse = |_: SecretString| std::future::ready(Ok(Some(SudoFailure::NotAllowed)));
        assert!(passwords.prompt("admin", refuse).await.is_err());
        authenticate(&passwords, "admin", "correct").await.unwrap();
        assert_eq!(prompts.load(Ordering::SeqCst), 1);
    }

    async fn configured(file: Option<&Path>, variable: &str) -> Result<Option<String>> {
        let found = configured_password(file, Some(variable.into())).await?;
        Ok(found.map(|(password, _)| password.expose_secret().to_owned()))
    }

    #[tokio::test]
    async fn the_file_takes_precedence_and_has_one_line() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("password");
        assert_eq!(configured(None, "").await.unwrap(), None);
        assert_eq!(configured(None, "a\n").await.unwrap().unwrap(), "a");
        let missing = configured(Some(&file), "a").await.unwrap_err();
        assert_eq!(missing.kind, ErrorKind::Invalid);
        for text in [" b c ", " b c \n", " b c \r\n"] {
            std::fs::write(&file, text).unwrap();
            let password = configured(Some(&file), "a").await.unwrap();
            assert_eq!(password.unwrap(), " b c ");
        }
        for text in ["", "\n", "hunter2\n\n", "hunter2\nx", "hunter2\rx"] {
            std::fs::write(&file, text).unwrap();
            let error = configured(Some(&file), "a").await.unwrap_err();
            assert_eq!(error.kind, ErrorKind::Invalid, "{text:?}");
            assert!(!error.chain_with_hint().contains("hunter2"));
        }
    }
}
