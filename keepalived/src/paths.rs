//! Paths of keepalived's files.

pub const CONFIG: &str = "/etc/keepalived/keepalived.conf";
/// The script with which keepalived checks the health of the API server. The SELinux policy of
/// Fedora and RHEL runs the scripts in this directory unconfined. In any other directory, the
/// script could neither read the certificates of k3s nor connect to the API port.
pub const CHECK: &str = "/usr/libexec/keepalived/check_apiserver.sh";
/// The copy of the cluster's server CA outside the data directory of k3s. If this file exists, the
/// health checks fail on a server with an unrelated CA.
pub const CLUSTER_CA: &str = "/var/lib/smartup/server-ca.crt";
/// The iproute2 file that registers the protocol number with which keepalived labels the VIP.
pub const ADDRESS_PROTOCOL: &str = "/etc/iproute2/rt_addrprotos.d/keepalived.conf";
pub const UNIT: &str = "keepalived.service";
pub const DROP_IN: &str = "/etc/systemd/system/keepalived.service.d/10-smartup.conf";
/// The runtime directory that contains keepalived's state file, track files and heartbeat file. The
/// SELinux policy assigns a directory with this name to keepalived.
pub const STATE_DIRECTORY: &str = "/run/keepalived-smartup";
/// The state file, which contains 0 while k3s is running and ready, and 1 otherwise. The file
/// is on a tmpfs, so the file is absent after a boot.
pub const STATE: &str = "/run/keepalived-smartup/api-down";
/// The track file that contains 1 while the API server is not ready. See
/// [`TrackFiles`](crate::TrackFiles).
pub const UNREADY: &str = "/run/keepalived-smartup/api-unready";
/// The track file that contains 1 while the server must not hold the VIP. The node
/// daemon writes this file. Without a [`HEARTBEAT`], [`CHECK`] writes the file instead.
pub const UNHEALTHY: &str = "/run/keepalived-smartup/api-unhealthy";
/// The heartbeat file. The node daemon writes to this file every second, and [`CHECK`]
/// empties the file every 5 s.
pub const HEARTBEAT: &str = "/run/keepalived-smartup/heartbeat";
/// The file that is not empty while no other server can take over the VIP. The node daemon
/// writes this file, and [`CHECK`] then reports no failure.
pub const ONLY_SERVER: &str = "/run/keepalived-smartup/only-server";
