//! An admin kubeconfig with one cluster, one user and one context.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use config::{ApiHost, ClusterName};
use derive_more::Display;
use system::{Error, Result};

use super::document::{Entry, EntryBody, Format, Kubeconfig, find_entry, upsert_entry};

/// The name of a kubeconfig entry. The name starts with a letter or a digit and contains only
/// letters, digits and `-_./+=:@`, so the name needs no quotes in a shell.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub struct EntryName(String);

impl EntryName {
    /// Returns the default name for kubeconfig entries: `smartup-` followed by the host of the API
    /// address.
    pub fn of_host(host: &ApiHost) -> Self {
        Self(format!("smartup-{host}"))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&ClusterName> for EntryName {
    /// Uses the cluster name as the name of a kubeconfig entry. Every DNS label is a valid entry
    /// name.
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

fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_./+=:@".contains(c)
}

/// The admin credentials for a cluster. In a kubeconfig, the credentials form one cluster, one user
/// and one context with the same name.
///
/// The type does not implement `Debug`, because the type contains a private key.
#[derive(Clone, PartialEq, Eq)]
pub struct AdminAccess {
    /// The name of the cluster, user and context entries.
    pub name: EntryName,
    pub url: String,
    pub(super) ca: Base64Data,
    pub(super) certificate: Base64Data,
    pub(super) key: Base64Data,
}

/// A base64-encoded certificate or key in a kubeconfig. The encoding is validated, because kubectl
/// rejects the whole file if any entry contains invalid base64.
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
    /// Parses the credentials of a kubeconfig's current context, and replaces the server URL and
    /// the entry name with `url` and `name`. The kubeconfig that k3s writes has only one context.
    ///
    /// # Errors
    /// Fails with an `Invalid` error if `text` is not a kubeconfig with an embedded CA certificate,
    /// client certificate and client key.
    pub fn parse(text: &str, url: String, name: EntryName) -> Result<Self> {
        let config = Kubeconfig::parse(text)
            .map_err(unusable_kubeconfig)?
            .ok_or_else(|| unusable_kubeconfig("the file is empty"))?;

        let current = required(config.current_context.as_deref(), "current-context")?;
        let context = entry_body(&config.contexts, current)?;
        let cluster_name = required(context.cluster.as_deref(), "cluster")?;
        let cluster = entry_body(&config.clusters, cluster_name)?;
        let user = entry_body(&config.users, required(context.user.as_deref(), "user")?)?;
        required(cluster.server.as_deref(), "server")?;

        Ok(Self {
            name,
            url,
            ca: required_base64(
                cluster.certificate_authority_data.as_deref(),
                "certificate-authority-data",
            )?,
            certificate: required_base64(
                user.client_certificate_data.as_deref(),
                "client-certificate-data",
            )?,
            key: required_base64(user.client_key_data.as_deref(), "client-key-data")?,
        })
    }

    /// Returns a standalone kubeconfig for the credentials. The text contains the private key and
    /// must be kept secret.
    ///
    /// # Errors
    /// Fails if the kubeconfig cannot be serialized.
    pub fn expose(&self) -> Result<String> {
        let mut config = Kubeconfig::empty();
        self.write_entries(&mut config);
        config.current_context = Some(self.name.to_string());
        config.to_text(Format::Yaml)
    }

    /// Adds the cluster, context and user entries to a kubeconfig. If an entry with the same name
    /// exists, overwrites only the fields that smartup manages.
    pub(super) fn write_entries(&self, config: &mut Kubeconfig) {
        let name = self.name.as_str();
        upsert_entry(&mut config.clusters, name, |cluster| {
            cluster.certificate_authority_data = Some(self.ca.as_str().to_owned());
            cluster.server = Some(self.url.clone());
        });
        upsert_entry(&mut config.contexts, name, |context| {
            context.cluster = Some(name.to_owned());
            context.user = Some(name.to_owned());
        });
        upsert_entry(&mut config.users, name, |user| {
            user.client_certificate_data = Some(self.certificate.as_str().to_owned());
            user.client_key_data = Some(self.key.as_str().to_owned());
        });
    }
}

/// Returns the value of the field `key`. Fails if the value is absent or empty.
fn required<'a>(value: Option<&'a str>, key: &str) -> Result<&'a str> {
    value
        .filter(|text| !text.is_empty())
        .ok_or_else(|| unusable_kubeconfig(format!("{key} is missing")))
}

/// Returns the value of the field `key`. Fails if the value is absent or is not valid base64.
fn required_base64(value: Option<&str>, key: &str) -> Result<Base64Data> {
    Base64Data::parse(required(value, key)?)
        .ok_or_else(|| unusable_kubeconfig(format!("{key} is not valid base64")))
}

/// Returns the settings of the entry called `name`. Fails unless exactly one entry has that name.
fn entry_body<'a, T: EntryBody>(entries: &'a [Entry<T>], name: &str) -> Result<&'a T> {
    find_entry(entries, name)
        .map_err(unusable_kubeconfig)?
        .and_then(|entry| entry.body.as_ref())
        .ok_or_else(|| unusable_kubeconfig(format!("{} \"{name}\" not found", T::KIND)))
}

fn unusable_kubeconfig(reason: impl fmt::Display) -> Error {
    Error::invalid(format!("invalid admin kubeconfig: {reason}"))
}
