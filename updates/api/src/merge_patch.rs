//! Computes JSON merge patches (RFC 7396).

use serde_json::{Map, Value};

/// Returns the merge patch that turns `before` into `after`. The patch sets removed keys to null.
/// Returns `None` if there is no difference.
pub fn diff_patch(before: &Value, after: &Value) -> Option<Value> {
    let (Value::Object(old), Value::Object(new)) = (before, after) else {
        return (before != after).then(|| after.clone());
    };
    let removed = old
        .keys()
        .filter(|key| !new.contains_key(*key))
        .map(|key| (key.clone(), Value::Null));
    let changed = new.iter().filter_map(|(key, value)| {
        Some((
            key.clone(),
            diff_patch(old.get(key).unwrap_or(&Value::Null), value)?,
        ))
    });
    let patch: Map<_, _> = removed.chain(changed).collect();
    (!patch.is_empty()).then_some(Value::Object(patch))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nulls_removed_keys_and_omits_unchanged_keys() {
        let before = json!({ "a": 1, "b": { "c": [1], "d": 2 }, "e": null, "f": [1, 2] });
        let after = json!({ "a": 1, "b": { "c": [2] }, "f": [1], "g": { "h": 1 } });
        let patch = json!({ "b": { "c": [2], "d": null }, "e": null, "f": [1], "g": { "h": 1 } });
        assert_eq!(diff_patch(&before, &after), Some(patch));
        assert_eq!(
            diff_patch(&Value::Null, &json!({ "a": 1 })),
            Some(json!({ "a": 1 }))
        );
        assert_eq!(diff_patch(&after, &after), None);
    }
}
