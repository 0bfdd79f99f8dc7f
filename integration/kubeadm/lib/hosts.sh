# Reads the packages, the boots and the processes of the hosts, without smartup.

# has 'HOST…' NAME=VERSION…: succeeds if dpkg has completely installed these versions on all hosts.
has() {
  local host installed
  for host in $1; do
    installed=$(on "$host" dpkg-query -W -f '${db:Status-Status} ${Package}=${Version}\n') || return
    ! printf 'installed %s\n' "${@:2}" | grep -vxFf <(echo "$installed") | sed "s/^installed/$host lacks/" | grep . || return
  done
}

# version HOST NAME
version() { on "$1" dpkg-query -W -f '${Version}' "$2"; }

declare -A BOOT_ID=()

remember_boots() {
  local host
  for host in "${NODES[@]}"; do BOOT_ID[$host]=$(boot_id "$host"); done
}

# rebooted HOST…: succeeds if all hosts have booted since `remember_boots`.
rebooted() {
  local host id
  for host; do
    id=$(boot_id "$host") || return
    [ "$id" != "${BOOT_ID[$host]}" ] || { echo "$host has not rebooted"; return 1; }
  done
}

# not_rebooted HOST…
not_rebooted() {
  local host
  for host; do [ "$(boot_id "$host")" = "${BOOT_ID[$host]}" ] || { echo "$host has rebooted, or is down"; return 1; }; done
}

declare -A PROCESSES=()

# Prints the name and the start time of the kubelet and of etcd on a host.
processes() { script "$1" processes; }

# forbid_restarts_without_drain HOST…: adds the invariant that the kubelet and etcd keep running until their node is drained.
forbid_restarts_without_drain() {
  local host
  if ! is_required no_restart_without_drain; then
    PROCESSES=()
    require_throughout no_restart_without_drain
  fi
  for host; do PROCESSES[$host]=$(processes "$host"); done
}

no_restart_without_drain() {
  local host now
  for host in "${!PROCESSES[@]}"; do
    was_drained "$host" && continue
    now=$(processes "$host" 2>&1) || true
    [ "$now" = "${PROCESSES[$host]}" ] || fail "$host has not been drained, but '${PROCESSES[$host]}' has become '$now'"
  done
}
