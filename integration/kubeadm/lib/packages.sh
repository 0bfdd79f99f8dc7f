# Offers packages to the hosts, and withdraws them.

# A package script that requests a reboot.
export REQUEST_REBOOT='touch /run/reboot-required'

# offer 'HOST…' ARGUMENT…: publishes packages with host/packages.sh. Updates are suspended until `release`, so that the controller
# chooses the first node.
offer() {
  undo_later withdraw
  logged updates suspend
  on_each "$1" script packages "${@:2}"
}

release() {
  check_for_updates
  logged updates resume
}

check_for_updates() {
  local before
  poll 180 'each node has a NodeUpdate' state '.nodes | length > 0 and all(.spec.check)'
  before=$(jq -c '[.nodes[].spec.check]' "$WORK/state.json")
  logged updates check
  wait_for 180 'all nodes have checked for updates' state --argjson before "$before" \
    '.nodes | length > 0 and all(.status.check == .spec.check and (.spec.check | IN($before[]) | not) and .status.packages.error == null)'
}

# Empties the repositories, and makes the operator forget the failures of the stage.
withdraw() {
  poll 300 'the API responds' state '.nodes | length > 0'
  if ! has_operator; then
    on_each "${NODES[*]}" script packages withdraw
    return
  fi

  logged updates suspend
  poll 600 'all nodes are idle' is_idle
  on_each "${NODES[*]}" script packages withdraw
  check_for_updates
  logged forget_failures
  logged updates resume
}

forget_failures() {
  local node versions=()
  mapfile -t versions < <(withheld | cut -d ' ' -f 2)
  [ ${#versions[@]} = 0 ] || updates unban "${versions[@]}"
  while read -r node; do
    kubectl -n "$NAMESPACE" patch nodeupdate "$node" --type=merge -p '{"spec": {"retry": null}}' < /dev/null
  done < <(jq -r '.nodes | map_values(select(.spec.retry)) | keys[]' "$WORK/state.json")
}
