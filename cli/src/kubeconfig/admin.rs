//! An administrator's access: one cluster, one user and one context.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cluster::{ApiHost, ClusterName};
use engine::{Error, Result};

use super::edit::EditValue;
use super::yaml::{ConfigNode, NodeKind, UnreadableText};

/// A name in a kubeconfig: letters, digits and `-_./+=:@`, beginning with a letter or a digit, so
/// that it needs no quotes in a shell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryName(String);

impl EntryName {
    /// Returns the default name: `smartup-` and the host of the API address.
    pub fn of_host(host: &ApiHost) -> Self {
        Self(format!("smartup-{host}"))
    }

    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&ClusterName> for EntryName {
    /// Every DNS label is a valid name.
    fn from(name: &ClusterName) -> Self {
        Self(name.to_string())
    }
}

impl FromStr for EntryName {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(is_name_character)
        {
            Ok(Self(text.to_owned()))
        } else {
            Err(
                "must start with a letter or a digit, and contain only letters, digits and - \
                 _ . / + = : @",
            )
        }
    }
}

/// True if an entry's name may have this character.
fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_./+=:@".contains(c)
}

impl fmt::Display for EntryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An administrator's access to a cluster: one cluster, one user and one context, all of the same
/// name.
///
/// There is no Debug: it holds a private key.
#[derive(Clone, PartialEq, Eq)]
pub struct AdminAccess {
    /// The name of all three.
    pub name: EntryName,
    /// The API's URL.
    pub url: String,
    /// The cluster's CA.
    pub(super) ca: Base64Data,
    /// The user's certificate.
    pub(super) certificate: Base64Data,
    /// Key.
    pub(super) key: Base64Data,
}

/// Base64, as kubeconfigs hold certificates and keys. It is decoded once to see that it can be:
/// kubectl refuses a whole file for one entry's broken base64.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Base64Data(String);

impl Base64Data {
    fn parse(text: &str) -> Option<Self> {
        let text: String = text.split_ascii_whitespace().collect();
        let decoded = STANDARD.decode(&text).ok()?;
        (!decoded.is_empty()).then_some(Self(text))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}

impl AdminAccess {
    /// Takes the access that a kubeconfig's current context gives, which in k3s's own is the only
    /// one, and turns it to `url`.
    ///
    /// # Errors
    /// Invalid, when the text is not a kubeconfig with a CA, a client certificate and its key in
    /// it.
    pub fn parse(text: &str, url: String, name: EntryName) -> Result<Self> {
        let root = ConfigNode::parse(text)
            .map_err(unusable_kubeconfig)?
            .ok_or_else(|| unusable_kubeconfig("the file is empty"))?;
        let context = string_value(&root, "current-context").map_err(unusable_kubeconfig)?;
        let found = Self::read(&root, context).map_err(unusable_kubeconfig)?;
        Ok(Self { name, url, ..found })
    }

    /// Reads what a context of a kubeconfig gives; the name is left as the context's.
    ///
    /// # Errors
    /// What is missing, in words.
    pub(super) fn read(root: &ConfigNode, context: &str) -> Result<Self, String> {
        let bound = entry_body(root, "contexts", context, "context")?;
        let cluster = entry_body(root, "clusters", string_value(bound, "cluster")?, "cluster")?;
        let user = entry_body(root, "users", string_value(bound, "user")?, "user")?;
        Ok(Self {
            name: EntryName(context.to_owned()),
            url: string_value(cluster, "server")?.to_owned(),
            ca: base64_value(cluster, "certificate-authority-data")?,
            certificate: base64_value(user, "client-certificate-data")?,
            key: base64_value(user, "client-key-data")?,
        })
    }

    /// The kubeconfig with nothing else in it. A secret.
    pub fn expose(&self) -> String {
        self.document().to_block(0, "\n") + "\n"
    }

    /// The same, to be written into a text.
    pub(super) fn document(&self) -> EditValue<'_> {
        let name = self.name.as_str();
        let [clusters, contexts, users] = self
            .parts()
            .map(|part| (part.list, EditValue::List(vec![part.to_entry(name)])));
        let (version, kind) = (
            ("apiVersion", EditValue::Text("v1")),
            ("kind", EditValue::Text("Config")),
        );
        EditValue::Mapping(vec![
            version,
            clusters,
            contexts,
            ("current-context", EditValue::Text(name)),
            kind,
            users,
        ])
    }

    /// Entries of a kubeconfig's three lists.
    pub(super) fn parts(&self) -> [ConfigPart<'_>; 3] {
        let name = self.name.as_str();
        let cluster = [
            ("certificate-authority-data", self.ca.as_str()),
            ("server", &self.url),
        ];
        let user = [
            ("client-certificate-data", self.certificate.as_str()),
            ("client-key-data", self.key.as_str()),
        ];
        [
            ConfigPart {
                list: "clusters",
                kind: "cluster",
                fields: cluster,
            },
            ConfigPart {
                list: "contexts",
                kind: "context",
                fields: [("cluster", name), ("user", name)],
            },
            ConfigPart {
                list: "users",
                kind: "user",
                fields: user,
            },
        ]
    }
}

/// Value of a key that has to be base64.
fn base64_value(node: &ConfigNode, key: &'static str) -> Result<Base64Data, String> {
    Base64Data::parse(string_value(node, key)?).ok_or_else(|| format!("{key} is not valid base64"))
}

/// Value of `key` in the entry of a list that has this name.
fn entry_body<'a>(
    root: &'a ConfigNode,
    list: &'static str,
    name: &str,
    key: &'static str,
) -> Result<&'a ConfigNode, String> {
    let entry = find_entry(root, list, name).map_err(|e| e.to_string())?;
    let body = entry
        .map_or(Ok(None), |e| e.get(key))
        .map_err(|e| e.to_string())?;
    body.ok_or_else(|| format!("{key} \"{name}\" not found"))
}

/// Error for an administrator's kubeconfig that cannot be used.
fn unusable_kubeconfig(why: impl fmt::Display) -> Error {
    Error::invalid(format!("invalid admin kubeconfig: {why}"))
}

/// An entry in one of the lists.
pub(super) struct ConfigPart<'a> {
    /// The list's key.
    pub list: &'static str,
    /// The key of what the entry has besides its name.
    pub kind: &'static str,
    /// Fields of the entry.
    pub fields: [(&'static str, &'a str); 2],
}

impl<'a> ConfigPart<'a> {
    /// The whole entry.
    pub fn to_entry(&self, name: &'a str) -> EditValue<'a> {
        let body = EditValue::Mapping(
            self.fields
                .map(|(key, value)| (key, EditValue::Text(value)))
                .into(),
        );
        EditValue::Mapping(vec![(self.kind, body), ("name", EditValue::Text(name))])
    }
}

/// The entry of a name in one of a kubeconfig's lists.
///
/// # Errors
/// When that cannot be told: entries that are not mappings, or two of that name.
pub(super) fn find_entry<'a>(
    root: &'a ConfigNode,
    list: &'static str,
    name: &str,
) -> Result<Option<&'a ConfigNode>, UnreadableText> {
    let no_entries = UnreadableText::Entries { key: list };
    let mut found = None;
    for item in list_entries(root, list)? {
        if !matches!(item.kind, NodeKind::Mapping { .. }) {
            return Err(no_entries);
        }
        if item.get("name")?.and_then(ConfigNode::text) == Some(name)
            && found.replace(item).is_some()
        {
            return Err(no_entries);
        }
    }
    Ok(found)
}

/// The entries of one of a kubeconfig's lists; none when it is left out or null.
pub(super) fn list_entries<'a>(
    root: &'a ConfigNode,
    list: &'static str,
) -> Result<&'a [ConfigNode], UnreadableText> {
    match root.get(list)? {
        None => Ok(&[]),
        Some(node) if node.is_null() => Ok(&[]),
        Some(ConfigNode {
            kind: NodeKind::Sequence { items, .. },
            ..
        }) => Ok(items),
        Some(_) => Err(UnreadableText::Entries { key: list }),
    }
}

fn string_value<'a>(node: &'a ConfigNode, key: &'static str) -> Result<&'a str, String> {
    let value = node.get(key).map_err(|e| e.to_string())?;
    value
        .filter(|v| !v.is_null())
        .and_then(ConfigNode::text)
        .filter(|t| !t.is_empty())
        .ok_or_else(|| format!("{key} is missing"))
}
