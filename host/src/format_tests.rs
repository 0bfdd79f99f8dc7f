//! Loads the files and the objects of earlier releases.

use integration_formats::samples;
use kubernetes_fake_api::FakeApi;
use system::Machine;

use crate::Membership;
use crate::availability::settings::AvailabilitySettings;
use crate::snapshot::load_schedule;
use crate::version::VersionRecord;

#[test]
fn each_stored_version_loads_whole() {
    for sample in samples("version") {
        let root = sample.on_host("/var/lib/smartup/version.json");
        VersionRecord::check(&Machine::at(root.path()), true).unwrap();
        sample.assert_whole(&serde_json::from_value::<VersionRecord>(sample.json()).unwrap());
    }
}

#[test]
fn each_stored_membership_loads_whole() {
    for sample in samples("membership") {
        let root = sample.on_host("/var/lib/smartup/membership.json");
        sample.assert_whole(&Membership::load(&Machine::at(root.path())).unwrap());
    }
}

#[test]
fn each_stored_backup_schedule_loads_whole() {
    for sample in samples("backup-schedule") {
        let root = sample.on_host("/etc/smartup/snapshots.json");
        sample.assert_whole(&load_schedule(&Machine::at(root.path())).unwrap());
    }
}

#[tokio::test]
async fn the_stored_availability_settings_load_whole() {
    for sample in samples("availability") {
        let (api, map) = (FakeApi::default(), sample.json());
        let path = "/api/v1/namespaces/kube-system/configmaps/smartup-availability";
        api.put(path, map.clone());

        let expected = AvailabilitySettings {
            scale_dns: map["data"]["scaleDns"] == "true",
            withdraw_dead_nodes: map["data"]["withdrawDeadNodes"] == "true",
        };
        assert_ne!(expected, AvailabilitySettings::default());
        assert_eq!(
            AvailabilitySettings::read(&api.client()).await.unwrap(),
            expected
        );
    }
}
