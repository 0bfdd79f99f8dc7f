//! Entry points for the fuzz targets.

use config::PortProtocol;

use crate::os::routes::{Family, parse_routes};

/// Parses the text as interfaces, as routes and as a socket table.
pub fn read_network(text: &str) {
    let _ = crate::os::facts::parse_links(text);
    let _ = parse_routes(text, Family::V4);
    let _ = parse_routes(text, Family::V6);
    let _ = crate::network::listeners::parse_listeners(text, PortProtocol::Tcp);
    let _ = crate::network::listeners::parse_listeners(text, PortProtocol::Udp);
}
