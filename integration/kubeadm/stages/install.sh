# The life cycle of the operator, with the CLI and with Helm.

stage_enable() {
  enable_all_nodes
  wait_for 300 'all nodes are idle' is_idle
}

# pilot_then_switch COMMAND…: updates the worker, which must be the pilot, and then runs a command that ends the pilot.
pilot_then_switch() {
  local name=lab-fix-$SERIAL
  wait_for 180 'smartup has replaced unattended-upgrades on h2' idle_and updater_is smartup h2
  offer 'h1 h2' test "$name"
  release
  wait_for 300 "h2 has $name=2" idle_and has h2 "$name=2"
  holds_for 5 "h1 keeps $name=1" idle_and has h1 "$name=1"
  expect 'h1 keeps unattended-upgrades' updater_is own h1

  "$@"
  wait_for 300 "h1 has $name=2" idle_and has h1 "$name=2"
  expect 'smartup has replaced unattended-upgrades on both nodes' updater_is smartup h1 h2
}

stage_install() {
  require_profile small
  remove_operator
  logged keep_output plan updates plan

  enable_updates --update-manager update-manager.yaml --pilot h2
  pilot_then_switch enable_updates --all-nodes
  binary_stamp > "$WORK/operator"
}

stage_disable() {
  require_operator small
  wait_for 60 'smartup has replaced unattended-upgrades' updater_is smartup h1 h2
  remove_operator
  expect 'both nodes have unattended-upgrades again' updater_is own h1 h2
  wait_for 60 'the UpdateManager is gone, and no node is cordoned' state '.manager == {} and (.nodes | length > 0 and all(.cordoned | not))'
}

# chart VERB PILOT_NODES
chart() {
  note "helm $1 with the pilot [$2]"
  echo "updateManager: {create: true, spec: {$SETTINGS, maintenanceWindows: [], pilotNodes: [$2]}}" > "$WORK/values.yaml"
  logged helm "$1" smartup-operator ./chart --values values.yaml --wait --timeout 10m
}

# Also removes what Helm keeps.
remove_chart() {
  logged helm uninstall smartup-operator --ignore-not-found --wait
  logged kubectl delete namespace "$NAMESPACE" --ignore-not-found
  logged kubectl delete crd {updatemanagers,nodeupdates}.maintenance.virtuozzo.io --ignore-not-found
}

stage_chart() {
  require_profile small
  remove_operator
  logged kubectl wait --for=delete namespace "$NAMESPACE" --timeout=2m
  undo_later withdraw
  undo_later remove_chart

  # Helm has no SSH, so a build from source needs a registry or this import.
  rm -rf "$WORK/chart"
  logged smartup operator chart chart
  logged smartup operator image operator.tar
  on_each 'h1 h2' import_image "$WORK/operator.tar"

  chart install h2
  pilot_then_switch chart upgrade ''
  logged helm uninstall smartup-operator
  wait_for 120 'both nodes have unattended-upgrades again' updater_is own h1 h2
}

# Reads the last output of each command that the other stages have kept, and of the commands that only report.
stage_messages() {
  local command
  require_operator small
  for command in status plan report history; do logged keep_output "updates-$command" updates "$command"; done
  # A failed check is no failure of this stage.
  logged keep_output doctor smartup doctor || true
  expect 'no message mentions k3s, cluster.yaml or a VIP' has_no_foreign_term
}

has_no_foreign_term() { ! env --chdir "$WORK" sh -c 'grep -E "k3s|cluster\.yaml|VIP" -- *.output'; }
