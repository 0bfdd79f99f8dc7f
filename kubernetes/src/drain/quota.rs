//! Parses the error of the `ResourceQuota` admission plugin, which has no structured cause.

/// The suffixes of a Kubernetes quantity, with their factors.
const SUFFIXES: [(&str, f64); 11] = [
    ("Ki", 1_024.0),
    ("Mi", 1_048_576.0),
    ("Gi", 1_073_741_824.0),
    ("Ti", 1_099_511_627_776.0),
    ("n", 1e-9),
    ("u", 1e-6),
    ("m", 1e-3),
    ("k", 1e3),
    ("M", 1e6),
    ("G", 1e9),
    ("T", 1e12),
];

/// Returns true if `error` reports a full quota that is not overdrawn. The eviction of a pod then
/// frees the share that its replacement needs. Returns false for any other error.
pub(super) fn is_freed_by_eviction(error: &str) -> bool {
    let usage = || {
        let (_, rest) = error.split_once("exceeded quota: ")?;
        let (used, limited) = rest.split_once(", used: ")?.1.split_once(", limited: ")?;
        Some((amounts(used)?, amounts(limited)?))
    };
    usage().is_some_and(|(used, limits)| used.iter().zip(limits).all(|(n, limit)| *n <= limit))
}

/// Parses a list such as `limits.cpu=500m,pods=2`.
fn amounts(list: &str) -> Option<Vec<f64>> {
    list.split(',')
        .map(|entry| parse_quantity(entry.split_once('=')?.1))
        .collect()
}

/// Parses a Kubernetes quantity such as `500m` or `2Gi`, in its base unit.
pub fn parse_quantity(text: &str) -> Option<f64> {
    let (number, factor) = SUFFIXES
        .into_iter()
        .find_map(|(suffix, factor)| Some((text.strip_suffix(suffix)?, factor)))
        .unwrap_or((text, 1.0));
    Some(number.parse::<f64>().ok()? * factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_eviction_frees_a_full_quota_but_not_a_lowered_quota() {
        for (used, limited, is_freed) in [
            ("pods=2", "pods=2", true),
            ("pods=3", "pods=2", false),
            ("cpu=900m,memory=1024Mi", "cpu=1,memory=1Gi", true),
            ("cpu=900m,memory=1025Mi", "cpu=1,memory=1Gi", false),
        ] {
            let error = format!(
                "pods \"a\" is forbidden: exceeded quota: q, requested: pods=1, used: {used}, \
                 limited: {limited}"
            );
            assert_eq!(is_freed_by_eviction(&error), is_freed, "{error}");
        }
        assert!(!is_freed_by_eviction(
            "failed quota: q: must specify cpu for: a"
        ));
    }
}
