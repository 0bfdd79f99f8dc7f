//! Parsers of what `ip` prints, for the fuzz targets.

/// Reads interfaces and routes.
pub fn read_network(json: &str) {
    let _ = crate::facts::parse_links(json);
    let _ = crate::facts::parse_route(json);
}
