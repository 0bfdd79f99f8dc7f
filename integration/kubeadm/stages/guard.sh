# The guard on a host that has lost the API.

# Shortens the time after which a host rolls back by itself to one minute.
shorten_guard() {
  undo_later set_timeouts null
  set_timeouts '{"verify": "1m"}'
}

# Only the host can end this fault, because the fault also blocks the kubelet and the update agent.
stage_lost_api() {
  local name=lab-lost-api-$SERIAL
  require_operator small
  shorten_guard
  offer_fault h2 "$name" 'tcp sport 6443'
  release

  wait_for 300 "h2 has installed $name=2" ever_had h2 "$name"
  wait_for 180 'h2 has rolled back by itself' is_rolled_back h2 "$name"
  wait_for 600 'h2 is back in service, and the version is suspect' idle_and withheld_is "suspect $name=2"
}

# A host that cannot reach the API at all protects itself even during the stop. This fault therefore blocks only the update agent, and the
# guard must read the stop with the kubelet's credential.
obeys_emergency_stop() {
  local name=lab-stop-$SERIAL
  shorten_guard
  offer_fault h2 "$name" 'ip daddr 10.96.0.1'
  release
  wait_for 300 "h2 has $name=2" has h2 "$name=2"

  undo_later logged updates resume
  logged updates suspend --abort
  holds_for 75 "h2 keeps $name=2 during the emergency stop" has h2 "$name=2"

  logged updates resume
  wait_for 120 'h2 has rolled back by itself after the stop' is_rolled_back h2 "$name"
  wait_for 600 'h2 is back in service, and the version is suspect' idle_and withheld_is "suspect $name=2"
}

stage_emergency_stop() {
  require_operator small
  obeys_emergency_stop
}
