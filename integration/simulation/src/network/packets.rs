//! The ARP replies and the VRRP advertisements of the server that holds the VIP.

use std::cell::Cell;
use std::io;
use std::net::IpAddr;

use system::platform::{PacketFilter, PacketSocket, PacketWork, ReceivedPacket};
use tokio::time::Instant;

use crate::{HostId, Layer, SimHost, VIP, World};

const ARP: u16 = 0x0806;

/// A socket that receives at most one packet, and never blocks.
struct FakeSocket {
    mac: [u8; 6],
    packet: Cell<Option<ReceivedPacket>>,
}

impl PacketSocket for FakeSocket {
    fn mac(&self) -> [u8; 6] {
        self.mac
    }

    fn send(&self, _to: [u8; 6], _packet: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn receive(&self, _deadline: Instant) -> io::Result<Option<ReceivedPacket>> {
        Ok(self.packet.take())
    }
}

impl World {
    pub(crate) fn with_packet_socket(
        &self,
        host: HostId,
        filter: &PacketFilter,
        work: PacketWork,
    ) -> io::Result<()> {
        let is_arp = filter.protocol == ARP;
        self.query(
            host,
            Layer::Os,
            if is_arp {
                "probe with ARP"
            } else {
                "listen for VRRP"
            },
        )?;

        let state = self.state();
        let holder = state.vip_holder().filter(|holder| *holder != host);
        let packet = holder.and_then(|holder| {
            let packet = if is_arp {
                arp_reply(holder)
            } else {
                advertisement(&state.hosts[holder])?
            };
            Some(ReceivedPacket {
                from: mac(holder),
                packet,
            })
        });

        work(&FakeSocket {
            mac: mac(host),
            packet: packet.into(),
        });
        Ok(())
    }
}

fn octets(address: IpAddr) -> [u8; 4] {
    match address {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(_) => panic!("the simulated network has only IPv4"),
    }
}

fn mac(host: HostId) -> [u8; 6] {
    [2, 0, 0, 0, 0, host.try_into().unwrap()]
}

fn arp_reply(holder: HostId) -> Vec<u8> {
    [
        &[0, 1, 8, 0, 6, 4, 0, 2][..],
        &mac(holder),
        &octets(VIP),
        &[0; 10],
    ]
    .concat()
}

/// Returns an advertisement with the settings in `keepalived.conf` (RFC 9568, 5.1).
fn advertisement(holder: &SimHost) -> Option<Vec<u8>> {
    let config = holder.disk.read("/etc/keepalived/keepalived.conf")?;
    let setting = |key| {
        config
            .lines()
            .find_map(|line| line.trim().strip_prefix(key))
    };
    let router_id = setting("virtual_router_id ")?.parse().unwrap();
    let seconds: f64 = setting("advert_int ")?.parse().unwrap();
    let centiseconds = format!("{:.0}", seconds * 100.0).parse().unwrap();

    let mut message = [
        &[0x31, router_id, 100, 1, 0, centiseconds, 0, 0][..],
        &octets(VIP),
    ]
    .concat();
    let sum = message.as_chunks().0.iter().fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    message[6..8].copy_from_slice(&(!sum).to_be_bytes());

    let header = [0x45, 0, 0, 32, 0, 0, 0, 0, 255, 112, 0, 0];
    Some(
        [
            &header[..],
            &octets(holder.address),
            &[224, 0, 0, 18],
            &message,
        ]
        .concat(),
    )
}
