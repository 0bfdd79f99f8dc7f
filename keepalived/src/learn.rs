//! Reads the VRRP settings of an existing cluster from its advertisements.

use std::net::IpAddr;
use std::time::Duration;

use config::{AdvertInterval, InterfaceName, RouterId};
use system::Machine;

use crate::wire::{self, VrrpAdvertisement};

/// The maximum time to wait for a VRRP advertisement: three times the default advertisement
/// interval of keepalived.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the router ID and the interval with which another host advertises `vip`. Listens for at
/// most 3 s.
///
/// Returns `None` if no advertisement arrives, or if the interface cannot be used. The preflight
/// checks report both conditions. The password is never taken from the network.
pub async fn learn_vrrp(
    machine: &Machine,
    interface: &InterfaceName,
    vip: IpAddr,
) -> Option<(RouterId, AdvertInterval)> {
    let routers = wire::listen_for_advertisements(
        machine,
        interface,
        vip.is_ipv6(),
        LISTEN_TIMEOUT,
        move |router| settings_for(&router.advertisement, vip).is_some(),
    );
    let routers = routers.await.ok()?;
    routers
        .iter()
        .find_map(|router| settings_for(&router.advertisement, vip))
}

fn settings_for(
    advertisement: &VrrpAdvertisement,
    vip: IpAddr,
) -> Option<(RouterId, AdvertInterval)> {
    let router_id = RouterId::try_from(advertisement.router_id).ok()?;
    let interval = AdvertInterval::try_from(advertisement.interval).ok()?;
    advertisement
        .addresses
        .contains(&vip)
        .then_some((router_id, interval))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_advertisement_of_the_vip_counts() {
        let vip = IpAddr::from([10, 0, 0, 10]);
        let mut advertisement = VrrpAdvertisement {
            source: IpAddr::from([10, 0, 0, 11]),
            version: 2,
            router_id: 51,
            priority: 100,
            interval: 100,
            addresses: vec![vip],
            password: None,
        };
        let (router_id, interval) = settings_for(&advertisement, vip).unwrap();
        assert_eq!((router_id.get(), interval), (51, AdvertInterval::SECOND));
        assert!(settings_for(&advertisement, IpAddr::from([10, 0, 0, 9])).is_none());
        advertisement.interval = 0;
        assert!(settings_for(&advertisement, vip).is_none());
    }
}
