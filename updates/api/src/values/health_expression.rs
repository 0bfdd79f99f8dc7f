//! CEL expressions that decide whether a Kubernetes object is healthy.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use cel::common::ast::{EntryExpr, Expr, IdedEntryExpr};
use cel::{Context, Env, IdedExpr};
use config::InvalidInput;
use derive_more::Display;
use serde_json::Value;

use crate::values::string_type::text_type;

/// The variable that holds the object, as in a `ValidatingAdmissionPolicy`.
const VARIABLE: &str = "object";
const MAX_LENGTH: usize = 1024;
/// The maximum nesting of brackets. The parser and the interpreter are recursive, and a stack
/// overflow aborts the process. A test shows that this limit and [`MAX_DEPTH`] fit the stack.
const MAX_NESTING: u16 = 6;
/// The maximum depth of the syntax tree, which a chain such as `1+1+1` increases without brackets.
/// A debug build overflows a stack of 2 MiB at a depth of 54.
const MAX_DEPTH: usize = 24;
/// The maximum length of an evaluation error, which can quote the entire object.
const MAX_ERROR_LENGTH: usize = 160;

static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| Arc::new(Env::stdlib()));

/// A syntactically valid CEL expression that refers to the variable `object`.
#[derive(Debug, Clone, Display)]
#[display("{source}")]
pub struct HealthExpression {
    source: String,
    tree: Arc<IdedExpr>,
}

impl HealthExpression {
    /// Returns the result of the expression for `object`.
    ///
    /// # Errors
    /// Returns a description if the expression reads a missing field, calls an unknown function, or
    /// does not return a boolean.
    pub fn evaluate(&self, object: &Value) -> Result<bool, String> {
        let mut context = Context::with_env(Arc::clone(&ENVIRONMENT));
        context.add_variable_from_value(VARIABLE, to_cel(object));

        match context.resolve(&self.tree) {
            Ok(cel::Value::Bool(is_healthy)) => Ok(is_healthy),
            Ok(_) => Err("the result is not a boolean".into()),
            Err(error) => Err(error.to_string().chars().take(MAX_ERROR_LENGTH).collect()),
        }
    }
}

/// Converts JSON like Kubernetes. `cel::to_value` would produce unsigned integers, for which
/// `object.spec.replicas - 1` is a type error.
fn to_cel(value: &Value) -> cel::Value {
    match value {
        Value::Null => cel::Value::Null,
        Value::Bool(value) => cel::Value::Bool(*value),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => cel::Value::Int(integer),
            None => number.as_f64().map_or(cel::Value::Null, cel::Value::Float),
        },
        Value::String(text) => text.clone().into(),
        Value::Array(items) => items.iter().map(to_cel).collect::<Vec<_>>().into(),
        Value::Object(fields) => fields
            .iter()
            .map(|(key, value)| (key.clone(), to_cel(value)))
            .collect::<HashMap<_, _>>()
            .into(),
    }
}

fn depth(tree: &IdedExpr) -> usize {
    let entry_depth = |entry: &IdedEntryExpr| match &entry.expr {
        EntryExpr::StructField(field) => depth(&field.value),
        EntryExpr::MapEntry(entry) => depth(&entry.key).max(depth(&entry.value)),
    };

    let deepest_child = match &tree.expr {
        Expr::Call(call) => call
            .args
            .iter()
            .chain(call.target.as_deref())
            .map(depth)
            .max(),
        Expr::Comprehension(each) => Some(
            depth(&each.iter_range)
                .max(depth(&each.loop_step))
                .max(depth(&each.accu_init))
                .max(depth(&each.result)),
        ),
        Expr::List(list) => list.elements.iter().map(depth).max(),
        Expr::Map(map) => map.entries.iter().map(entry_depth).max(),
        Expr::Struct(value) => value.entries.iter().map(entry_depth).max(),
        Expr::Select(select) => Some(depth(&select.operand)),
        Expr::Ident(_) | Expr::Literal(_) | Expr::Unspecified => None,
    };
    1 + deepest_child.unwrap_or(0)
}

impl std::str::FromStr for HealthExpression {
    type Err = InvalidInput;

    fn from_str(source: &str) -> Result<Self, InvalidInput> {
        let invalid = |reason: String| InvalidInput::new("CEL expression", source, reason);
        if source.chars().count() > MAX_LENGTH {
            return Err(invalid(format!(
                "must have at most {MAX_LENGTH} characters"
            )));
        }

        let parser = ENVIRONMENT.parser().max_recursion_depth(MAX_NESTING);
        let tree = parser.parse(source).map_err(|errors| {
            invalid(match errors.errors.first() {
                Some(e) => format!("line {}, column {}: {}", e.pos.0, e.pos.1, e.msg),
                None => "syntax error".into(),
            })
        })?;
        if depth(&tree) > MAX_DEPTH {
            return Err(invalid(
                "is too complex; split the health check into several checks".into(),
            ));
        }
        if !tree.references().has_variable(VARIABLE) {
            return Err(invalid(format!(
                "must use the variable {VARIABLE}, e.g. {VARIABLE}.status.phase == 'Ready'"
            )));
        }

        Ok(Self {
            source: source.to_owned(),
            tree: Arc::new(tree),
        })
    }
}

impl PartialEq for HealthExpression {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Eq for HealthExpression {}

text_type!(HealthExpression, {
    "type": "string",
    "minLength": 1,
    "maxLength": MAX_LENGTH,
    "description": "CEL expression that returns true for a healthy object.",
});

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn evaluate(source: &str) -> Result<Result<bool, String>, InvalidInput> {
        let object = json!({ "n": 3, "s": "é", "list": [{ "type": "Ready" }], "none": null });
        Ok(source.parse::<HealthExpression>()?.evaluate(&object))
    }

    #[test]
    fn expressions_read_the_object() {
        for source in [
            "object.n - 1 == 2",
            "object.s == 'é'",
            "object.list.exists(c, c.type.matches('^Re'))",
            "object.?missing.orValue(0) == 0 && !has(object.missing)",
        ] {
            assert_eq!(evaluate(source), Ok(Ok(true)), "{source}");
        }
        assert_eq!(evaluate("object.n > 3"), Ok(Ok(false)));
    }

    #[test]
    fn a_mistake_is_an_error_instead_of_false() {
        for source in ["", "object.n ==", "object.n = 3", "status.ready", "true"] {
            assert!(evaluate(source).is_err(), "{source}");
        }
        for source in [
            "object.m == 3",
            "object.n",
            "object.s.begins('a')",
            "object.list.exists(c, c.typo == 'Ready')",
        ] {
            assert!(evaluate(source).unwrap().is_err(), "{source}");
        }
    }

    #[test]
    fn deep_expressions_do_not_overflow_the_stack() {
        let nestings = [
            ("(", ")"),
            ("[", "]"),
            ("{1:", "}"),
            ("[1].all(x,", ")"),
            ("a?b:", ""),
            ("!", ""),
        ];
        let chains = ["+1", ".a", "[0]", ".f()", "||a", " in a", ".all(x,x)"];
        for (prefix, suffix) in nestings.into_iter().chain(chains.map(|link| ("", link))) {
            for count in [MAX_NESTING.into(), MAX_DEPTH - 1, 64, 250, 500] {
                let _ = evaluate(&format!(
                    "{}object{}",
                    prefix.repeat(count),
                    suffix.repeat(count)
                ));
            }
        }
    }

    const TOKENS: &str = r#"object object.n object.s object.list . .? ( ) [ ] { } , : ? ! - + / % == < && || in 0 1u 1.5 9223372036854775807 ' " ''' \ \u b r ` é 😀 x has( size( int( .all( .map(x, null"#;

    proptest! {
        #[test]
        fn no_input_panics(
            tokens in prop::collection::vec(prop::sample::select(TOKENS.split(' ').collect::<Vec<_>>()), 0..9),
        ) {
            let _ = evaluate(&tokens.concat());
        }
    }
}
