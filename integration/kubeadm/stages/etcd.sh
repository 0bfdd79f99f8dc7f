# The quorum of three members. The member on h3 fails, and h3 gets no update meanwhile, because h3 itself may reboot.
#
# Only `etcd-repaired` reboots hosts. The other stages withdraw their update before the repair.

# use_etcd pod|unit: converts the members one at a time.
use_etcd() {
  local host mode urls=()
  for host in "${SERVERS[@]}"; do urls+=("https://$(address "$host"):2379"); done
  for host in "${SERVERS[@]}"; do
    mode=$(script "$host" etcd mode)
    [ "$mode" = "$1" ] || logged script "$host" etcd "$1" "$(IFS=,; echo "${urls[*]}")" < "$WORK/assets/bin/etcd"
    wait_for 600 "$host runs a healthy member as a $1" script "$host" etcd ready
  done
  wait_for 120 'the update agent of h3 has inspected its member' knows_member "$1"
}

# The update agent inspects its node once a minute, and cannot identify a member that has already stopped.
knows_member() {
  local name=h3
  [ "$1" = pod ] || name=etcd3
  on h3 jq -e ".datastore.etcd.local.name == \"$name\"" /var/lib/smartup/updates/node-runtime.json
}

repair_member() {
  logged script h3 etcd repair
  wait_for 600 'the member on h3 is healthy again' script h3 etcd ready
}

# break_member stop|remove
break_member() {
  undo_later repair_member
  logged script h3 etcd "$1"
  wait_for 300 'h1 and h2 report an unhealthy member' \
    state '[.nodes.h1, .nodes.h2] | all(.status.etcd.members // [] | any(.healthy | not))'
}

members_stay() {
  local host
  for host in h1 h2; do ! was_drained $host || fail "$host was drained while the member on h3 was down"; done
}

# Succeeds if h3 is Ready without its member, and the other members have not rebooted.
is_degraded() { state '.nodes.h3.ready != false' && ! script h3 etcd healthy && not_rebooted h1 h2; }

# holds_members stop|remove
holds_members() {
  local name=lab-reboot-$SERIAL
  break_member "$1"
  remember_boots
  require_throughout members_stay
  offer 'h1 h2' test "$name" "$REQUEST_REBOOT"
  # The same version needs no reboot on the worker, which saves a minute.
  offer h4 test "$name"
  release

  wait_for 600 "the worker has $name=2" idle_and has h4 "$name=2"
  wait_for_verdict 'quorum.*\b(h3|etcd3)\b'
  holds_for 30 'h3 is Ready without its member, and no other member reboots' is_degraded
}

stage_etcd_stopped() {
  require_operator ha
  use_etcd pod
  holds_members stop
}

stage_etcd_removed() {
  require_operator ha
  use_etcd pod
  holds_members remove
}

stage_etcd_unit() {
  require_operator ha
  use_etcd unit
  holds_members stop
}

one_member_at_a_time() {
  local host down=()
  for host in "${SERVERS[@]}"; do [[ $(processes "$host" 2>&1) == *etcd@* ]] || down+=("$host"); done
  ((${#down[@]} <= 1)) || fail "several members are down at once: ${down[*]}"
}

# The update is a fix of libc, which a member maps if it runs as a unit.
stage_etcd_repaired() {
  local fix
  require_operator ha
  fix=$(libc_fix h1)
  break_member stop
  remember_boots
  offer 'h1 h2' libc "$fix"
  forbid_restarts_without_drain h1 h2
  release
  wait_for_verdict 'quorum.*\b(h3|etcd3)\b'
  expect 'h3 is Ready without its member, and no other member has rebooted' is_degraded

  # The updates must continue by themselves, so nothing suspends and resumes them.
  require_throughout one_member_at_a_time
  repair_member
  forbid_restarts_without_drain h3
  logged script h3 packages libc "$fix"
  logged updates check

  wait_for 2400 'all members have rebooted' idle_and rebooted h1 h2 h3
  expect "all members run libc6=$fix" runs_libc 'h1 h2 h3' "$fix"
  expect 'no version is banned or suspect' withheld_is ''
}
