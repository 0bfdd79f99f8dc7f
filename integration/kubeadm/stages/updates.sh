# Good and bad updates of ordinary packages.

# reboot_both NAME=VERSION…: adds a package that needs a reboot to the offers, and releases them while the application gets requests.
# Both nodes lose the API when h1 reboots, because the API address is h1's own.
reboot_both() {
  local name=lab-reboot-$SERIAL
  offer 'h1 h2' test "$name" "$REQUEST_REBOOT"
  remember_boots
  start_requests
  release

  wait_for 1500 'both nodes have rebooted' idle_and rebooted h1 h2
  wait_for 600 "both nodes have $name=2 and $# other packages" idle_and has 'h1 h2' "$name=2" "$@"
  expect 'no version is banned or suspect' withheld_is ''
  expect_no_failed_request
}

stage_reboot() {
  require_operator small
  reboot_both
}

# Finds the fixes for the packages of the hosts. A typical server also has the two added packages, which have no dependencies.
download_fixes() {
  local partial=$WORK/fixes.partial
  rm -rf "$partial"
  mkdir "$partial"
  # Debian's kubectl is not that of the hosts.
  { on h1 dpkg-query -W -f '${Package}\n' && printf '%s\n' krb5-locales libc-l10n; } | grep -vE '^(kube|lab-)' | sort -u > "$partial/installed"
  timeout --foreground 600 "$ROOT/integration/demo/download-fixes" "$partial"
  mv "$partial" "$WORK/fixes"
}

copy_fixes() { tar -C "$WORK" -c fixes | on "$1" tar -xC /srv; }

stage_fixes() {
  local fixes=()
  require_operator small
  [ -e "$WORK/fixes" ] || { note "downloading Debian's security fixes" && logged download_fixes; }
  mapfile -t fixes < <(find "$WORK/fixes/new" -name '*.deb' -exec dpkg-deb --show --showformat '${Package}=${Version}\n' {} \;)
  [ ${#fixes[@]} != 0 ] || fail 'Debian has no security fix for the hosts since the last point release'

  note "removing ${#fixes[@]} security fixes from the hosts"
  on_each 'h1 h2' copy_fixes
  offer 'h1 h2' fixes
  reboot_both "${fixes[@]}"
}

# libc_fix HOST: prints a version of libc6 that is newer than that of the host.
libc_fix() {
  local installed
  installed=$(version "$1" libc6)
  echo "${installed%+lab*}+lab$SERIAL"
}

# runs_current_libc HOST…: succeeds if the kubelet of each host maps libc, and neither the kubelet nor etcd maps a replaced file.
runs_current_libc() {
  local host
  for host; do
    on "$host" sh -ec 'grep -q /libc.so /proc/$(pgrep -ox kubelet)/maps
      for id in $(pgrep -x "kubelet|etcd"); do if grep "/usr/.*(deleted)" /proc/$id/maps; then exit 1; fi; done' || return
  done
}

# Here, etcd is a static pod with its own libc. The stage `etcd-repaired` covers etcd as a unit.
stage_libc() {
  local fix
  require_operator small
  expect "the kubelets map the hosts' libc" runs_current_libc h1 h2
  fix=$(libc_fix h1)
  offer 'h1 h2' libc "$fix"
  forbid_restarts_without_drain h1 h2
  start_requests
  release

  wait_for 1500 "both nodes run libc6=$fix" idle_and runs_libc 'h1 h2' "$fix"
  expect 'no version is banned or suspect' withheld_is ''
  expect_no_failed_request
}

# runs_libc 'HOST…' VERSION
runs_libc() {
  local host
  has "$1" "libc6=$2" || return
  for host in $1; do runs_current_libc "$host" || return; done
}

# drop_packets EXPRESSION: prints a command that drops the matching packets from pods and from other hosts. The rule applies before
# Service addresses are translated.
drop_packets() {
  echo "nft 'add table inet lab; add chain inet lab early { type filter hook prerouting priority raw; }; add rule inet lab early $1 drop'"
}
ALLOW_PACKETS="nft 'add table inet lab; delete table inet lab'"

# offer_fault 'HOST…' NAME EXPRESSION: offers a package that drops packets until its rollback.
offer_fault() {
  allow_failures
  offer "$1" test "$2" "$(drop_packets "$3")" "$ALLOW_PACKETS"
  undo_later on_each "$1" on sh -c "$ALLOW_PACKETS"
}

# is_rolled_back 'HOST…' NAME
is_rolled_back() {
  local host tables
  has "$1" "$2=1" || return
  for host in $1; do tables=$(on "$host" nft list tables) && ! grep -x 'table inet lab' <<< "$tables" || return; done
}

# ever_had HOST NAME: succeeds if the host has installed version 2, even if it has rolled back since.
ever_had() { on "$1" grep -q " upgrade $2:amd64 1 2$" /var/log/dpkg.log; }

reached_one_node() {
  local host reached=()
  for host in "${NODES[@]}"; do if ever_had "$host" "$1"; then reached+=("$host"); fi; done
  echo "reached: ${reached[*]}"
  [ ${#reached[@]} = 1 ]
}

stage_bad_update() {
  local name=lab-bad-$SERIAL
  require_operator small
  # The node stays Ready, but its pods get no packets from the pods of the other node.
  offer_fault 'h1 h2' "$name" 'iifname eth0 ip saddr 10.244.0.0/16'
  release

  wait_for 900 "$name=2 is banned" idle_and withheld_is "banned $name=2"
  holds_for 10 "both nodes have $name=1, without the fault" idle_and is_rolled_back 'h1 h2' "$name"
  expect "$name=2 has reached exactly one node" reached_one_node "$name"
}
