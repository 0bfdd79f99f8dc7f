//! Loads the cluster configs of earlier releases.

use config::ClusterSpec;
use integration_formats::samples;
use updates_installer::manager_spec::updates_rules;

/// The parser refuses a key that it does not know, so a config that parses has lost nothing.
#[test]
fn each_stored_cluster_config_loads_whole() {
    for sample in samples("cluster-config") {
        let parsed = ClusterSpec::parse_with_updates(&sample.text(), |_| None, updates_rules());
        let name = sample.path.display().to_string();
        let cluster = parsed.unwrap_or_else(|problems| panic!("{}", problems.to_text(&name)));

        assert!(
            sample.format == 1 || cluster.removed_keys.is_empty(),
            "{name}"
        );
    }
}
