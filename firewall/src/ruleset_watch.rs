//! Detects changes of the kernel's nftables ruleset without running a binary.
//!
//! The kernel increments the *generation* of the ruleset with each transaction, including those of
//! iptables-nft. The constants are from `linux/netfilter/nf_tables.h` and netlink(7).

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::time::Duration;

use system::platform::open_netfilter_socket;
use tokio::time::Instant;

/// The maximum interval between two checks of the firewall rules while the nftables generation is
/// unchanged. iptables-legacy does not change the generation.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The netlink message type that requests the generation of the nftables ruleset: `NFT_MSG_GETGEN`
/// in the subsystem `NFNL_SUBSYS_NFTABLES`.
const GET_GENERATION: u16 = 0x0a10;
/// The netlink message type of the reply with the generation of the nftables ruleset:
/// `NFT_MSG_NEWGEN` in the subsystem `NFNL_SUBSYS_NFTABLES`.
const NEW_GENERATION: u16 = 0x0a0f;
/// The netlink flag `NLM_F_REQUEST`, which marks a message as a request.
const REQUEST_FLAG: u16 = 1;
/// The netlink attribute type `NFTA_GEN_ID`, which holds the generation of the nftables ruleset.
const GENERATION_ATTRIBUTE: u16 = 1;
/// The combined size of the netlink headers `nlmsghdr` and `nfgenmsg`, in bytes.
const HEADER_SIZE: u8 = 20;

/// A watch on the generation of the nftables ruleset, which determines when a loop must compare its
/// firewall rules with the kernel. To force the next check, for example after an error, replace the
/// watch with a new watch.
#[derive(Debug, Default)]
pub struct RulesetWatch {
    socket: Option<File>,
    /// The generation of the nftables ruleset at the last check, and the time of that check. `None`
    /// before the first check, or if the generation was unknown.
    last_check: Option<(u32, Instant)>,
}

impl RulesetWatch {
    /// Returns true if the caller must check its firewall rules: at the first call, after a change
    /// of the nftables ruleset, and 60 s after the last check. Always returns true if the
    /// generation is unknown, for example without root privileges.
    ///
    /// Call this function before listing the rules, so that a change during the listing causes
    /// another check. This function does not block.
    pub fn needs_check(&mut self) -> bool {
        let generation = self.read_generation();
        self.observe(generation, Instant::now())
    }

    fn observe(&mut self, generation: Option<u32>, now: Instant) -> bool {
        let is_unchanged = self.last_check.is_some_and(|(checked, at)| {
            generation == Some(checked) && now.saturating_duration_since(at) < MAX_CHECK_INTERVAL
        });
        if !is_unchanged {
            self.last_check = generation.map(|generation| (generation, now));
        }
        !is_unchanged
    }

    /// Reads the generation of the nftables ruleset over netlink, or returns `None` after a
    /// failure. Keeps the socket only after a valid reply, so that no later request reads a stale
    /// reply.
    fn read_generation(&mut self) -> Option<u32> {
        let mut socket = self
            .socket
            .take()
            .or_else(|| open_netfilter_socket().ok())?;
        socket.write_all(&request()).ok()?;
        // The kernel queues the reply before the write returns.
        let mut reply = [0; 256];
        let length = socket.read(&mut reply).ok()?;
        let generation = parse_reply(reply.get(..length)?)?;
        self.socket = Some(socket);
        Some(generation)
    }
}

/// Returns the netlink request for the generation of the nftables ruleset. The sequence number, the
/// port ID and all of `nfgenmsg` are zero.
fn request() -> Vec<u8> {
    let mut request = Vec::new();
    request.extend(u32::from(HEADER_SIZE).to_ne_bytes());
    request.extend(GET_GENERATION.to_ne_bytes());
    request.extend(REQUEST_FLAG.to_ne_bytes());
    request.resize(usize::from(HEADER_SIZE), 0);
    request
}

/// Parses the generation of the nftables ruleset from the first attribute of a netlink reply.
/// Returns `None` for an error message or a truncated reply.
fn parse_reply(reply: &[u8]) -> Option<u32> {
    let message_type = u16::from_ne_bytes(*reply.get(4..)?.first_chunk()?);
    let attribute = reply.get(usize::from(HEADER_SIZE)..)?;
    let attribute_type = u16::from_ne_bytes(*attribute.get(2..)?.first_chunk()?);
    let value = u32::from_be_bytes(*attribute.get(4..)?.first_chunk()?);
    (message_type == NEW_GENERATION && attribute_type == GENERATION_ATTRIBUTE).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(message_type: u16, attribute_type: u16) -> Vec<u8> {
        let mut reply = request();
        reply[4..6].copy_from_slice(&message_type.to_ne_bytes());
        reply.extend(8_u16.to_ne_bytes());
        reply.extend(attribute_type.to_ne_bytes());
        reply.extend([0, 1, 2, 3]);
        reply
    }

    #[test]
    fn only_a_complete_reply_has_a_generation() {
        let valid = reply(0x0a0f, 1);
        assert_eq!(parse_reply(&valid), Some(0x0001_0203));
        for length in 0..valid.len() {
            assert_eq!(parse_reply(&valid[..length]), None, "{length}");
        }
        let error_message = reply(2, 1);
        assert_eq!(parse_reply(&error_message), None);
        assert_eq!(parse_reply(&reply(0x0a0f, 2)), None);
    }

    #[test]
    fn a_check_follows_a_change_an_unknown_generation_and_the_interval() {
        let (mut watch, start) = (RulesetWatch::default(), Instant::now());
        for (second, generation, expected) in [
            (0, Some(7), true),
            (2, Some(7), false),
            (4, Some(8), true),
            (63, Some(8), false),
            (64, Some(8), true),
            (66, None, true),
            (68, None, true),
            (70, Some(8), true),
            (72, Some(8), false),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(watch.observe(generation, now), expected, "{second}");
        }
    }
}
