# Polls the cluster, prints what each node does, and checks the stage's invariants after each poll.

# The last activity and the failure of each node, and the nodes that the stage has seen with a cordon.
declare -A ACTIVITY=() FAILURE=() DRAINED=()
INVARIANTS=() OBSERVED_SINCE=9999

start_observing() {
  DRAINED=() INVARIANTS=(one_node_at_a_time no_failure) OBSERVED_SINCE=$(date -u +%FT%TZ)
  : > "$WORK/probe"
}

# require_throughout FUNCTION: adds an invariant, which is called for each poll that reaches the API.
require_throughout() { INVARIANTS+=("$1"); }
is_required() { [[ " ${INVARIANTS[*]} " == *" $1 "* ]]; }
allow_failures() { INVARIANTS=(one_node_at_a_time); }
require_nothing() { INVARIANTS=(); }

one_node_at_a_time() {
  local node cordoned=()
  for node in "${NODES[@]}"; do [[ ${ACTIVITY[$node]:-} != cordoned* ]] || cordoned+=("$node"); done
  ((${#cordoned[@]} <= 1)) || fail "several nodes are cordoned at once: ${cordoned[*]}"
}

no_failure() {
  local node
  for node in "${NODES[@]}"; do [ -z "${FAILURE[$node]:-}" ] || fail "the update of $node has failed: ${FAILURE[$node]}"; done
}

was_drained() { [ -n "${DRAINED[$1]:-}" ]; }

# curl takes much less CPU time than kubectl.
observe() {
  local resources=https://$API/apis/maintenance.virtuozzo.io/v1/namespaces/$NAMESPACE lines node activity failure invariant
  workstation curl -s --fail-early --max-time 5 --cacert certificate-authority.pem --cert client-certificate.pem --key client-key.pem \
    -o nodes.json "https://$API/api/v1/nodes" -o updates.json "$resources/nodeupdates" -o manager.json "$resources/updatemanagers/default" ||
    truncate -s 0 "$WORK"/{nodes,updates,manager}.json
  jq -nf "$HERE/lib/state.jq" --rawfile nodes "$WORK/nodes.json" --rawfile updates "$WORK/updates.json" --rawfile manager "$WORK/manager.json" \
    > "$WORK/state.json"
  lines=$(jq -rf "$HERE/lib/activity.jq" --arg since "$OBSERVED_SINCE" "$WORK/state.json")

  if [ -z "$lines" ]; then
    [ -n "${API_IS_DOWN:-}" ] || note 'the API is unavailable'
    API_IS_DOWN=yes
    return
  fi

  API_IS_DOWN=
  while IFS=$'\t' read -r node activity failure; do
    [ "$activity" = "${ACTIVITY[$node]:-idle}" ] || note "$node: $activity"
    [[ -z $failure || $failure == "${FAILURE[$node]:-}" ]] || note "$node: ${failure:0:200}"
    ACTIVITY[$node]=$activity FAILURE[$node]=$failure
    [[ $activity != cordoned* ]] || DRAINED[$node]=yes
  done <<< "$lines"
  for invariant in "${INVARIANTS[@]}"; do "$invariant"; done
}

# state FILTER [FLAG…]: succeeds if a jq filter is true for the last poll.
state() { jq -e "$@" "$WORK/state.json" > /dev/null; }

# Succeeds if every node has an update agent, is schedulable and runs no update.
is_idle() { state '.nodes | length > 0 and all(.ready and (.cordoned | not) and .status != null and .spec.transaction == null)'; }
idle_and() { is_idle && "$@"; }

# poll SECONDS DESCRIPTION COMMAND…: observes the cluster until a command succeeds. The command runs in a subshell, without `set -e`.
poll() {
  local start=$SECONDS
  while :; do
    observe
    if ("${@:3}") > "$WORK/probe" 2>&1; then break; fi
    ((SECONDS - start < $1)) || fail "waited $1 s until $2"
    sleep $((SECONDS - start < 10 ? 1 : 2))
  done
  : > "$WORK/probe"
}

# wait_for SECONDS DESCRIPTION COMMAND…: like `poll`, and prints the result.
wait_for() {
  poll "$@"
  note "ok: $2"
}

# holds_for SECONDS DESCRIPTION COMMAND…: requires that a command keeps succeeding.
holds_for() {
  local start=$SECONDS
  while :; do
    observe
    ("${@:3}") > "$WORK/probe" 2>&1 || fail "expected for $1 s that $2, but that ended after $((SECONDS - start)) s"
    ((SECONDS - start < $1)) || break
    sleep 2
  done
  note "ok: $2 for $1 s"
}

# Waits for a line of `updates status` that matches a regular expression, and prints the line.
wait_for_verdict() {
  wait_for 120 "the verdict has a line that matches '$1'" verdict_has "$1"
  fold --spaces --width 140 < "$WORK/verdict" | sed 's/^/         /'
}
verdict_has() { grep -E "$1" <<< "$(updates status)" > "$WORK/verdict"; }
