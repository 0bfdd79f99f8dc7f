//! Validated scalar types of the API, and the macros that define such types.

pub(crate) mod health_expression;
pub(crate) mod hook_key;
pub(crate) mod int_or_percent;
pub(crate) mod k3s_release;
pub(crate) mod notify_template;
pub(crate) mod patch_name;
pub(crate) mod pattern_types;
pub(crate) mod string_enum;
pub(crate) mod string_type;
pub(crate) mod wildcard;
