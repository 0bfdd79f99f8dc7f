//! Loads the join tokens of earlier releases.

use integration_formats::samples;

use crate::JoinCredentials;

#[test]
fn each_stored_join_token_loads_whole() {
    for sample in samples("join-token") {
        let loaded = JoinCredentials::parse(&sample.text()).unwrap();
        assert_eq!(loaded.expose().unwrap(), sample.text().trim(), "{sample:?}");
    }
}
