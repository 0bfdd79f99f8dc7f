//! Replaces the packet socket in the macOS client, because only Linux has packet sockets.

use std::convert::Infallible;
use std::io;
use std::time::Instant;

use super::{BpfInstruction, MacAddress, ReceivedPacket};

/// A packet socket that cannot be opened. No value of this type exists.
pub(super) struct PacketSocket(Infallible);

impl PacketSocket {
    /// Always fails with [`io::ErrorKind::Unsupported`].
    pub fn open(_interface: &str, _protocol: u16, _filter: &[BpfInstruction]) -> io::Result<Self> {
        Err(engine::platform::unsupported("opening a packet socket"))
    }

    pub fn index(&self) -> u32 {
        match self.0 {}
    }

    pub fn mac(&self) -> MacAddress {
        match self.0 {}
    }

    pub fn send(&self, _to: MacAddress, _packet: &[u8]) -> io::Result<()> {
        match self.0 {}
    }

    pub fn receive(&self, _deadline: Instant) -> io::Result<Option<ReceivedPacket>> {
        match self.0 {}
    }
}
