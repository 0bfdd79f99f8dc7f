# Compares the duration of a rollout with that of unattended-upgrades and kured.

install_kured() {
  local host
  for host in "${NODES[@]}"; do on "$host" install /dev/stdin /usr/local/bin/kured < "$KURED"; done
  sed 's/HOSTS/h1, h2/; s/PERIOD/10s/' "$ROOT/integration/fixtures/kured.yaml" > "$WORK/kured.yaml"
  logged kubectl apply -f kured.yaml
  logged kubectl -n kube-system rollout status daemonset kured --timeout=3m
}

remove_kured() { logged kubectl delete --ignore-not-found -f kured.yaml; }

is_schedulable() { state '.nodes | length > 0 and all(.ready and (.cordoned | not))'; }
kured_has_finished() { is_schedulable && rebooted h1 h2; }

# Sets KURED_SECONDS.
time_kured() {
  local name=lab-kured-$SERIAL start
  remove_operator
  undo_later withdraw
  undo_later remove_kured
  install_kured
  holds_for 90 'kured has its random wait after the start' is_schedulable
  on_each 'h1 h2' script packages test "$name" "$REQUEST_REBOOT"
  on_each 'h1 h2' on apt-get -qq update
  remember_boots
  start_requests

  start=$SECONDS
  on_each 'h1 h2' on unattended-upgrade
  wait_for 1500 'kured has rebooted both nodes' kured_has_finished
  KURED_SECONDS=$((SECONDS - start))

  stop_requests
  note "$(check_requests | tail -n 1)"
  expect "both nodes have $name=2" has 'h1 h2' "$name=2"
  remove_kured
}

# Sets SMARTUP_SECONDS. The watch has its default length, and the maintenance window is closed.
time_smartup() {
  local name=lab-smartup-$SERIAL start
  require_operator small
  undo_later patch_spec '{"maintenanceWindows": null, "healthChecks": {"watchTime": "0m"}}'
  patch_spec "{\"maintenanceWindows\": [{\"schedule\": \"0 $(date -u -d '12 hours' +%-H) * * *\", \"duration\": \"4h\"}], \"healthChecks\": null}"
  offer 'h1 h2' test "$name" "$REQUEST_REBOOT"
  release
  remember_boots
  start_requests

  start=$SECONDS
  logged updates run --all --yes
  wait_for 1500 'smartup has rebooted both nodes' idle_and rebooted h1 h2
  SMARTUP_SECONDS=$((SECONDS - start))

  expect_no_failed_request
  expect "both nodes have $name=2" has 'h1 h2' "$name=2"
}

stage_speed() {
  require_profile small
  [ -x "${KURED:-}" ] || fail 'KURED must name a static binary of kured'
  time_kured
  time_smartup
  note "smartup updates run --all: $SMARTUP_SECONDS s, unattended-upgrades with kured: $KURED_SECONDS s"
}
