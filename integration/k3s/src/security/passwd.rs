//! The file `server/cred/passwd`, which lists the token users. Each line has the form
//! `password,user,uid,group`.

use crate::layout::{Layout, write};
use crate::security::token::{Token, random_hex};
use anyhow::Result;

/// The passwords of the k3s users `server` and `node`, which are the secrets of the join tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Passwords {
    /// The password of the user `server`, which is the secret of the server token.
    pub server: String,
    /// The password of the user `node`, which is the secret of the agent token.
    pub node: String,
}

impl Passwords {
    /// Returns the user and group for valid credentials, or `None` for invalid credentials.
    pub fn check(&self, user: &str, password: &str) -> Option<(&'static str, &'static str)> {
        match user {
            "server" if constant_time_eq(password, &self.server) => Some(("server", "k3s:server")),
            "node" if constant_time_eq(password, &self.node) => Some(("node", "k3s:agent")),
            _ => None,
        }
    }

    /// Returns the passwords with `secret` as the server password. If both passwords were equal,
    /// `secret` also becomes the node password.
    pub fn with_secret(self, secret: String) -> Self {
        let node = if self.node == self.server {
            secret.clone()
        } else {
            self.node
        };
        Self {
            server: secret,
            node,
        }
    }
}

/// Compares two strings in constant time, so that timing does not reveal the position of a
/// difference.
fn constant_time_eq(a: &str, b: &str) -> bool {
    a.len() == b.len()
        && a.bytes()
            .zip(b.bytes())
            .fold(0, |acc, (x, y)| acc | (x ^ y))
            == 0
}

/// Determines the passwords of the users `server` and `node`, and saves the password file. As in
/// k3s, a token on the command line overrides the file, even on an existing server. Without a
/// token, the stored server password is kept or a new password is generated. Without an agent
/// token, the node password is the server password.
///
/// # Errors
/// Fails if a token is malformed or the file cannot be written.
pub fn ensure(
    layout: &Layout,
    token: Option<&str>,
    agent_token: Option<&str>,
) -> Result<Passwords> {
    let server = match (token, load(layout)) {
        (Some(token), _) => Token::secret(token)?,
        (None, Some(old)) => old.server,
        (None, None) => random_hex(16)?,
    };
    let node = match agent_token {
        Some(t) => Token::secret(t)?,
        None => server.clone(),
    };
    let passwords = Passwords { server, node };
    save(layout, &passwords)?;
    Ok(passwords)
}

fn password_of(text: &str, user: &str) -> Option<String> {
    text.lines().find_map(|line| {
        let mut fields = line.split(',');
        let password = fields.next()?;
        (fields.next()? == user).then(|| password.to_owned())
    })
}

/// Reads the password file. Returns `None` if the file is unreadable or a user is missing.
pub fn load(layout: &Layout) -> Option<Passwords> {
    let text = std::fs::read_to_string(layout.cred("passwd")).ok()?;
    Some(Passwords {
        server: password_of(&text, "server")?,
        node: password_of(&text, "node")?,
    })
}

/// Writes the password file if the passwords have changed.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save(layout: &Layout, passwords: &Passwords) -> Result<()> {
    if load(layout).as_ref() == Some(passwords) {
        return Ok(());
    }
    let text = format!(
        "{},node,node,k3s:agent\n{},server,server,k3s:server\n",
        passwords.node, passwords.server
    );
    write(&layout.cred("passwd"), text.as_bytes(), 0o600)
}

/// Writes the join tokens to the files `token`, `node-token` and `agent-token` in the k3s `server`
/// directory.
///
/// # Errors
/// Fails if the CA certificate cannot be read or a file cannot be written.
pub fn write_tokens(layout: &Layout, passwords: &Passwords) -> Result<()> {
    let ca = std::fs::read(layout.tls("server-ca.crt"))?;
    let server = Token::long("server", &passwords.server, &ca);
    write(
        &layout.server("token"),
        format!("{server}\n").as_bytes(),
        0o600,
    )?;
    link(layout, "node-token", "token")?;
    if passwords.node == passwords.server {
        return link(layout, "agent-token", "token");
    }
    let node = Token::long("node", &passwords.node, &ca);
    let path = layout.server("agent-token");
    if path.is_symlink() {
        std::fs::remove_file(&path)?;
    }
    write(&path, format!("{node}\n").as_bytes(), 0o600)
}

fn link(layout: &Layout, name: &str, target: &str) -> Result<()> {
    let path = layout.server(name);
    if path.is_symlink() {
        return Ok(());
    }
    if path.exists() {
        std::fs::remove_file(&path)?;
    }
    Ok(std::os::unix::fs::symlink(layout.server(target), &path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_stored_token_unless_a_token_is_given() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        let generated = ensure(&layout, None, None).unwrap();
        assert_eq!(generated.server.len(), 32);
        assert_eq!(ensure(&layout, None, None).unwrap(), generated);
        let given = ensure(&layout, Some("K10aa::server:x"), Some("y")).unwrap();
        assert_eq!(
            given,
            Passwords {
                server: "x".into(),
                node: "y".into()
            }
        );
        assert_eq!(given.check("server", "x"), Some(("server", "k3s:server")));
        assert_eq!(given.check("node", "x"), None);
        assert_eq!(given.check("node", "y"), Some(("node", "k3s:agent")));
    }
}
