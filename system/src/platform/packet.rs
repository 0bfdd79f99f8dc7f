//! The interface of a packet socket (packet(7)), with which smartup probes the layer 2 network.

use std::io;
use std::net::IpAddr;

use tokio::time::Instant;

/// A classic BPF instruction: the opcode, the jump offsets for true and for false, and the operand.
pub type BpfInstruction = (u16, u8, u8, u32);

/// A function that uses a packet socket. The function can block.
pub type PacketWork = Box<dyn FnOnce(&dyn PacketSocket) + Send>;

#[derive(Debug, Clone)]
pub struct PacketFilter {
    /// The Ethernet protocol, for example `ETH_P_ARP`.
    pub protocol: u16,
    /// The BPF filter that a packet must pass. An empty filter accepts all packets.
    pub instructions: Vec<BpfInstruction>,
    /// The multicast group that the interface joins while the socket is open.
    pub group: Option<IpAddr>,
}

#[derive(Debug, Clone)]
pub struct ReceivedPacket {
    pub from: [u8; 6],
    /// The bytes of the packet, starting at the network-layer header.
    pub packet: Vec<u8>,
}

/// A socket that sends and receives packets of one protocol without the link-layer header. The
/// socket receives packets before any firewall filters the traffic.
pub trait PacketSocket {
    /// Returns the MAC address of the network interface to which the socket is bound.
    fn mac(&self) -> [u8; 6];

    /// Sends a packet to a MAC address.
    ///
    /// # Errors
    /// Fails if the interface is down.
    fn send(&self, to: [u8; 6], packet: &[u8]) -> io::Result<()>;

    /// Blocks until a packet from another host arrives. Returns `None` at `deadline`.
    ///
    /// # Errors
    /// Fails if the interface is down.
    fn receive(&self, deadline: Instant) -> io::Result<Option<ReceivedPacket>>;
}
