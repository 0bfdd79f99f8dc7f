//! The serde model of a kubeconfig file.
//!
//! The structs declare only the fields that smartup reads or changes. Each struct keeps all other
//! fields in `other`. As in kubectl, a declared field that is null counts as absent. No type
//! implements `Debug`, because a kubeconfig contains private keys.

use std::fmt;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value};
use system::{Context as _, Error, Result};

use super::syntax::{InvalidYaml, parse_yaml};

/// The fields of a YAML mapping, sorted by key.
type Fields = Map<String, Value>;

#[derive(Clone, Default, PartialEq, Serialize)]
pub struct Kubeconfig {
    #[serde(rename = "apiVersion", skip_serializing_if = "Option::is_none")]
    api_version: Option<String>,
    pub clusters: Vec<Entry<Cluster>>,
    pub contexts: Vec<Entry<Context>>,
    #[serde(rename = "current-context", skip_serializing_if = "Option::is_none")]
    pub current_context: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    pub users: Vec<Entry<User>>,
    #[serde(flatten)]
    other: Fields,
}

/// A named entry in the list `clusters`, `contexts` or `users`.
#[derive(Clone, PartialEq)]
pub struct Entry<T> {
    name: Option<String>,
    /// The settings of the entry, which are stored under the key [`EntryBody::KIND`].
    pub body: Option<T>,
    other: Fields,
}

/// The settings of a cluster, context or user entry.
pub trait EntryBody: Default + Serialize + DeserializeOwned {
    /// The key of the list that contains the entries, for example `clusters`.
    const LIST: &'static str;
    /// The key that contains the settings within an entry, for example `cluster`.
    const KIND: &'static str;
}

/// The settings of a cluster entry in a kubeconfig, including the server URL and the CA
/// certificate.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Cluster {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_authority_data: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    #[serde(flatten)]
    pub other: Fields,
}

impl EntryBody for Cluster {
    const LIST: &'static str = "clusters";
    const KIND: &'static str = "cluster";
}

/// The names of the cluster entry and the user entry that a context combines.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Context {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(flatten)]
    other: Fields,
}

impl EntryBody for Context {
    const LIST: &'static str = "contexts";
    const KIND: &'static str = "context";
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct User {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_certificate_data: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_key_data: Option<String>,
    #[serde(flatten)]
    pub other: Fields,
}

impl EntryBody for User {
    const LIST: &'static str = "users";
    const KIND: &'static str = "user";
}

#[derive(Clone, Copy)]
pub enum Format {
    Yaml,
    Json,
}

impl Format {
    /// Returns `Json` if `text` is valid JSON, and `Yaml` otherwise.
    pub fn of(text: &str) -> Self {
        match serde_json::from_str::<IgnoredAny>(text) {
            Ok(_) => Self::Json,
            Err(_) => Self::Yaml,
        }
    }
}

/// An error from parsing or querying a kubeconfig. The message never quotes the content of the
/// file, which contains private keys.
#[derive(Debug)]
pub enum InvalidKubeconfig {
    /// The text is not valid YAML, or uses a YAML feature that smartup does not support.
    Yaml(InvalidYaml),
    /// The text is valid YAML, but is not a kubeconfig.
    OtherKind,
    /// The value of `key` is not a list of entries with unique names.
    Entries {
        key: &'static str,
    },
    WrongType {
        key: &'static str,
    },
}

impl fmt::Display for InvalidKubeconfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Yaml(e) => write!(f, "{e}"),
            Self::OtherKind => f.write_str("not a kubeconfig file"),
            Self::Entries { key } => {
                write!(f, "\"{key}\" must be a list of entries with unique names")
            }
            Self::WrongType { key } => write!(f, "\"{key}\" contains a value of the wrong type"),
        }
    }
}

impl Kubeconfig {
    /// Returns a kubeconfig that contains only `apiVersion` and `kind`.
    pub fn empty() -> Self {
        Self {
            api_version: Some("v1".to_owned()),
            kind: Some("Config".to_owned()),
            ..Self::default()
        }
    }

    /// Parses a kubeconfig in YAML or JSON. Returns `None` if the text is empty or contains only
    /// comments.
    ///
    /// # Errors
    /// Fails if [`parse_yaml`] fails, if the document is not a kubeconfig, or if a declared field
    /// has the wrong type.
    pub fn parse(text: &str) -> Result<Option<Self>, InvalidKubeconfig> {
        let mut fields = match parse_yaml(text).map_err(InvalidKubeconfig::Yaml)? {
            None => return Ok(None),
            Some(Value::Object(fields)) if is_kubeconfig(&fields) => fields,
            Some(_) => return Err(InvalidKubeconfig::OtherKind),
        };
        Ok(Some(Self {
            api_version: take_field(&mut fields, "apiVersion")?,
            clusters: take_entries(&mut fields)?,
            contexts: take_entries(&mut fields)?,
            current_context: take_field(&mut fields, "current-context")?,
            kind: take_field(&mut fields, "kind")?,
            users: take_entries(&mut fields)?,
            other: fields,
        }))
    }

    /// Returns the name of the current context, or `None` if the name is absent or empty.
    pub fn current_context_name(&self) -> Option<&str> {
        self.current_context
            .as_deref()
            .filter(|name| !name.is_empty())
    }

    /// Serializes the kubeconfig. In YAML, a string is quoted if YAML 1.1 or 1.2 would read the
    /// unquoted text as another type.
    ///
    /// # Errors
    /// Fails if parsing the serialized text does not return the same values.
    pub fn to_text(&self, format: Format) -> Result<String> {
        const FAILURE: &str = "cannot serialize the kubeconfig";
        let text = match format {
            Format::Json => serde_json::to_string_pretty(self).context(FAILURE)? + "\n",
            Format::Yaml => {
                // Certificates stay on a single line, as kubectl writes them.
                let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
                serde_saphyr::to_string_with_options(self, options).context(FAILURE)?
            }
        };
        if Self::parse(&text).is_ok_and(|parsed| parsed.as_ref() == Some(self)) {
            return Ok(text);
        }
        Err(
            Error::failed("cannot write the kubeconfig without changing a value").hint(
                "select another file with `--kubeconfig PATH`, and list both files in $KUBECONFIG",
            ),
        )
    }
}

// The derive macro cannot take the key of `body` from the type parameter.
impl<T: EntryBody> Serialize for Entry<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some(body) = &self.body {
            map.serialize_entry(T::KIND, body)?;
        }
        if let Some(name) = &self.name {
            map.serialize_entry("name", name)?;
        }
        for (key, value) in &self.other {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

/// Returns the entry called `name`, or `None` if there is no such entry.
///
/// # Errors
/// Fails if two entries have that name.
pub fn find_entry<'a, T: EntryBody>(
    entries: &'a [Entry<T>],
    name: &str,
) -> Result<Option<&'a Entry<T>>, InvalidKubeconfig> {
    let mut found = entries.iter().filter(|e| e.name.as_deref() == Some(name));
    match (found.next(), found.next()) {
        (first, None) => Ok(first),
        (_, Some(_)) => Err(InvalidKubeconfig::Entries { key: T::LIST }),
    }
}

/// Calls `update` with the settings of the entry called `name`. Appends the entry if the entry does
/// not exist.
pub fn upsert_entry<T: EntryBody>(
    entries: &mut Vec<Entry<T>>,
    name: &str,
    update: impl FnOnce(&mut T),
) {
    if let Some(entry) = entries.iter_mut().find(|e| e.name.as_deref() == Some(name)) {
        update(entry.body.get_or_insert_default());
    } else {
        let mut body = T::default();
        update(&mut body);
        entries.push(Entry {
            name: Some(name.to_owned()),
            body: Some(body),
            other: Fields::new(),
        });
    }
}

/// Returns true if the top-level fields of a document belong to a kubeconfig. Like kubectl, accepts
/// a document without `kind` and `apiVersion`.
fn is_kubeconfig(fields: &Fields) -> bool {
    const KEYS: [&str; 7] = [
        "apiVersion",
        "kind",
        "clusters",
        "contexts",
        "users",
        "current-context",
        "preferences",
    ];
    let is_absent_or =
        |key: &str, expected: &str| fields.get(key).is_none_or(|v| v.as_str() == Some(expected));
    (fields.is_empty() || KEYS.iter().any(|key| fields.contains_key(*key)))
        && is_absent_or("kind", "Config")
        && is_absent_or("apiVersion", "v1")
}

/// Removes `key` from `fields` and deserializes the value. Returns `None` if the value is absent or
/// null.
fn take_field<T: DeserializeOwned>(
    fields: &mut Fields,
    key: &'static str,
) -> Result<Option<T>, InvalidKubeconfig> {
    // The error of serde is discarded, because the error quotes the value.
    serde_json::from_value(fields.remove(key).unwrap_or_default())
        .map_err(|_| InvalidKubeconfig::WrongType { key })
}

/// Removes a list of entries from the top-level fields. An absent or null list has no entries.
fn take_entries<T: EntryBody>(fields: &mut Fields) -> Result<Vec<Entry<T>>, InvalidKubeconfig> {
    take_field::<Vec<Fields>>(fields, T::LIST)
        .map_err(|_| InvalidKubeconfig::Entries { key: T::LIST })?
        .unwrap_or_default()
        .into_iter()
        .map(|mut other| {
            Ok(Entry {
                name: take_field(&mut other, "name")?,
                body: take_field(&mut other, T::KIND)?,
                other,
            })
        })
        .collect()
}
