//! Generates the reader and the JSON schema of a YAML mapping from one declaration of its keys.

use serde_json::{Value, json};

use super::table::{ValueReader, YamlTable};
use super::tree::YamlNode;
use super::value::ConfigValue;

/// Declares the keys of a mapping as a struct, and implements [`KeyGroup`] and [`Default`] for the
/// struct.
///
/// Each field has the form `name: Type = entry`. The type implements [`ConfigValue`], and the entry
/// is [`optional`], [`with_default`] or [`required`]. The entry [`Flatten`] instead includes the
/// keys of another [`KeyGroup`].
///
/// The doc comments are the descriptions in the schema and in the reference, so write the comments
/// for users. The hint for an unknown key lists the keys in the order of the fields. The attributes
/// for serde and clap must follow the doc comment, in the order of the pattern below.
macro_rules! config_keys {
    (
        $(#[doc = $doc:literal])*
        $(#[derive($($derive:tt)+)])?
        $(#[serde($($serde:tt)+)])?
        $vis:vis struct $name:ident {
            $(
                $(#[doc = $field_doc:literal])*
                $(#[arg($($arg:tt)+)])?
                $(#[command($($command:tt)+)])?
                $field_vis:vis $field:ident: $ty:ty = $entry:expr
            ),+ $(,)?
        }
    ) => {
        $(#[doc = $doc])*
        $(#[derive($($derive)+)])?
        $(#[serde($($serde)+)])?
        $vis struct $name {
            $(
                $(#[doc = $field_doc])*
                $(#[arg($($arg)+)])?
                $(#[command($($command)+)])?
                $field_vis $field: $ty,
            )+
        }

        impl Default for $name {
            fn default() -> Self {
                use $crate::file::keys::Entry;
                Self {
                    $($field: Entry::<$ty>::default_value($entry),)+
                }
            }
        }

        impl $crate::file::keys::KeyGroup for $name {
            const DOC: &'static [&'static str] = &[$($doc),*];

            fn read_keys(
                reader: &mut $crate::file::table::ValueReader<'_>,
                table: &mut $crate::file::table::YamlTable,
            ) -> Self {
                use $crate::file::keys::Entry;
                Self {
                    $($field: Entry::<$ty>::read_from($entry, reader, table),)+
                }
            }

            fn describe_keys(mapping: &mut serde_json::Value) {
                use $crate::file::keys::Entry;
                $(Entry::<$ty>::describe($entry, &[$($field_doc),*], mapping);)+
            }
        }
    };
}
pub(super) use config_keys;

/// Declares keys like `config_keys!`, and implements [`Merge`] by merging each field.
macro_rules! merged_keys {
    (
        $(#[$($attribute:tt)+])*
        $vis:vis struct $name:ident {
            $($(#[$($field_attribute:tt)+])* pub $field:ident: $ty:ty = $entry:expr),+ $(,)?
        }
    ) => {
        $crate::file::keys::config_keys! {
            $(#[$($attribute)+])*
            $vis struct $name {
                $($(#[$($field_attribute)+])* pub $field: $ty = $entry,)+
            }
        }

        impl $crate::file::keys::Merge for $name {
            fn overridden_by(&self, other: &Self) -> Self {
                Self {
                    $($field: $crate::file::keys::Merge::overridden_by(&self.$field, &other.$field),)+
                }
            }
        }
    };
}
pub(super) use merged_keys;

/// The rule that combines two values of a setting: the top level of cluster.yaml with a host entry,
/// or an earlier run with the flags of this run.
pub trait Merge {
    /// Returns the combination of both values, in which `other` takes precedence.
    #[must_use]
    fn overridden_by(&self, other: &Self) -> Self;
}

/// A single value is replaced.
impl<T: Clone> Merge for Option<T> {
    fn overridden_by(&self, other: &Self) -> Self {
        other.as_ref().or(self.as_ref()).cloned()
    }
}

/// A list is extended by the items that the list lacks.
impl<T: Clone + PartialEq> Merge for Vec<T> {
    fn overridden_by(&self, other: &Self) -> Self {
        let added = other.iter().filter(|item| !self.contains(item));
        self.iter().chain(added).cloned().collect()
    }
}

/// A struct that represents all or some of the keys of a YAML mapping in cluster.yaml.
pub(super) trait KeyGroup: Default {
    /// The lines of the description of the YAML mapping in the JSON schema.
    const DOC: &'static [&'static str] = &[];

    /// Removes the keys from `table`, and reads their values. A missing or invalid value becomes
    /// the default of its key, so that the reader can continue and report all errors.
    fn read_keys(reader: &mut ValueReader<'_>, table: &mut YamlTable) -> Self;

    fn describe_keys(mapping: &mut Value);
}

/// Reads a mapping with the keys `K`, and reports unknown keys. Error messages refer to the mapping
/// as `description`. If `node` is not a mapping, suggests `example` and returns `None`.
pub(super) fn read_mapping<K: KeyGroup>(
    reader: &mut ValueReader<'_>,
    node: YamlNode,
    description: &'static str,
    example: &str,
) -> Option<K> {
    let mut table = YamlTable::new(reader, node, description, example)?;
    let keys = K::read_keys(reader, &mut table);
    table.report_unknown_keys(reader);
    Some(keys)
}

pub(super) fn mapping_schema<K: KeyGroup>() -> Value {
    let mut mapping = json!({ "type": "object", "additionalProperties": false });
    set_description(&mut mapping, K::DOC);
    K::describe_keys(&mut mapping);
    mapping
}

pub(super) fn mark_required(mapping: &mut Value, name: &str) {
    if let Some(Value::Array(names)) = mapping.get_mut("required") {
        names.push(name.into());
    } else {
        mapping["required"] = json!([name]);
    }
}

/// Sets the description of a schema to the lines of a doc comment, if there are any lines.
fn set_description(schema: &mut Value, doc: &[&str]) {
    if !doc.is_empty() {
        let lines: Vec<&str> = doc.iter().copied().map(str::trim).collect();
        schema["description"] = lines.join("\n").into();
    }
}

/// A declaration in `config_keys!` that defines how a field of type `T` is read and described in
/// the JSON schema.
pub(super) trait Entry<T> {
    /// Returns the default value of the field, which applies if the enclosing YAML mapping is
    /// absent.
    fn default_value(self) -> T;

    /// Removes the keys of the field from `table`, and returns the value of the field.
    fn read_from(self, reader: &mut ValueReader<'_>, table: &mut YamlTable) -> T;

    /// Adds the keys of the field to the JSON schema of a mapping. `doc` is the field's doc comment.
    fn describe(self, doc: &[&str], mapping: &mut Value);
}

/// The declaration of a single config key whose value has the type `T`.
pub(super) struct Key<T> {
    name: &'static str,
    default: T,
    /// The hint of the error for a missing key. `None` if the key is optional.
    missing_hint: Option<&'static str>,
}

/// Declares an optional key that defaults to `T::default()`, for example `None` or an empty list.
pub(super) fn optional<T: Default>(name: &'static str) -> Key<T> {
    with_default(name, T::default())
}

pub(super) fn with_default<T>(name: &'static str, default: T) -> Key<T> {
    Key {
        name,
        default,
        missing_hint: None,
    }
}

/// Declares a required key. If the key is missing, the reader reports an error with `hint`, and the
/// field is `None`.
pub(super) fn required<T>(name: &'static str, hint: &'static str) -> Key<Option<T>> {
    Key {
        name,
        default: None,
        missing_hint: Some(hint),
    }
}

impl<T: ConfigValue> Entry<T> for Key<T> {
    fn default_value(self) -> T {
        self.default
    }

    fn read_from(self, reader: &mut ValueReader<'_>, table: &mut YamlTable) -> T {
        if let Some(hint) = self.missing_hint {
            table.require_key(reader, self.name, hint);
        }
        let node = table.take_key(self.name);
        let value = node.and_then(|node| T::read(reader, node, self.name));
        value.unwrap_or(self.default)
    }

    fn describe(self, doc: &[&str], mapping: &mut Value) {
        let mut schema = T::schema();
        set_description(&mut schema, doc);
        mapping["properties"][self.name] = schema;
        if self.missing_hint.is_some() {
            mark_required(mapping, self.name);
        }
    }
}

/// A `config_keys!` entry that includes the keys of another [`KeyGroup`] in the same mapping.
pub(super) struct Flatten;

impl<T: KeyGroup> Entry<T> for Flatten {
    fn default_value(self) -> T {
        T::default()
    }

    fn read_from(self, reader: &mut ValueReader<'_>, table: &mut YamlTable) -> T {
        T::read_keys(reader, table)
    }

    fn describe(self, _: &[&str], mapping: &mut Value) {
        T::describe_keys(mapping);
    }
}
