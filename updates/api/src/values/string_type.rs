//! A macro for validated string types in the API.

/// Implements `Serialize`, `Deserialize` and `JsonSchema` for a type that implements `FromStr` and
/// `Display`.
///
/// The type is serialized as a string. The schema requires the string to match `pattern`, which
/// must use the regular expression syntax common to Go and Rust. The pattern must accept every
/// valid value. The parser may still reject a matching string, such as a schedule for 30 February.
macro_rules! text_type {
    ($t:ident, pattern: $pattern:expr, max: $max:expr, $description:expr) => {
        crate::values::string_type::text_type!($t, {
            "type": "string",
            "pattern": $pattern,
            "maxLength": $max,
            "description": $description,
        });
    };
    ($t:ident, { $($schema:tt)* }) => {
        impl serde::Serialize for $t {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
        impl<'de> serde::Deserialize<'de> for $t {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                <String as serde::Deserialize>::deserialize(deserializer)?
                    .parse()
                    .map_err(serde::de::Error::custom)
            }
        }
        impl schemars::JsonSchema for $t {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($t).into()
            }
            fn inline_schema() -> bool {
                true
            }
            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({ $($schema)* })
            }
        }
    };
}
pub(crate) use text_type;
