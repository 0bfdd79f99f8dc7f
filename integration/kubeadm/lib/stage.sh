# Runs stages, reverts their changes, and explains their failures.

STAGE='' STAGE_START=0 REASON=''

note() { printf '%3d:%02d %s\n' $(((SECONDS - STAGE_START) / 60)) $(((SECONDS - STAGE_START) % 60)) "$*"; }

# fail REASON: must not be called in a subshell.
fail() {
  REASON=$*
  exit 1
}

# expect DESCRIPTION COMMAND…
expect() {
  ("${@:2}") > "$WORK/probe" 2>&1 || fail "expected that $1"
  note "ok: $1"
}

# timed NAME COMMAND…
timed() {
  STAGE=$1 STAGE_START=$SECONDS
  echo "== $1"
  "${@:2}"
  echo "== $1 took $((SECONDS - STAGE_START)) s"
}

run_stages() {
  local name
  ln -sf "$SMARTUP" "$WORK/bin/smartup"
  for name; do timed "$name" run_stage "$name"; done
}

run_stage() {
  : > "$WORK/log"
  undo
  echo "$1" >> "$WORK/stages"
  # This number makes the names and versions of the stage's packages unique.
  SERIAL=$(wc -l < "$WORK/stages")
  export SERIAL
  start_observing
  "stage_${1//-/_}"
  undo
}

require_profile() { [ "$PROFILE" = "$1" ] || fail "the stage needs the cluster of 'up $1'"; }

# undo_later COMMAND…: runs a command after the stage, before the commands that were registered earlier. After a failure, the cluster
# stays as it is for an inspection, and the next stage runs the command first.
undo_later() {
  local line
  printf -v line '%q ' "$@"
  grep -qsxF -- "$line" "$WORK/undo" || echo "$line" >> "$WORK/undo"
}

undo() {
  require_nothing
  while [ -s "$WORK/undo" ]; do
    eval "$(tail -n 1 "$WORK/undo")"
    sed -i '$d' "$WORK/undo"
  done
}

# report_failures CLEANUP: explains each later failure of the script, and then runs a command.
report_failures() {
  CLEANUP=$1
  trap blame_caller ERR
  trap finish EXIT
  trap 'exit 130' INT TERM
}

blame_caller() {
  local frame callers=()
  for ((frame = 1; frame < ${#FUNCNAME[@]} && frame < 6; frame++)); do
    callers+=("${FUNCNAME[frame]} (${BASH_SOURCE[frame]##*/}:${BASH_LINENO[frame - 1]})")
  done
  REASON=${REASON:-a command failed in ${callers[*]}}
}

finish() {
  local code=$?
  set +e
  trap - ERR
  rm -f "$WORK/measuring"
  ((code != 0)) || return 0

  # A code above 128 means a signal, such as Ctrl-C.
  ((code > 128)) || diagnose >&2
  $CLEANUP
  echo "error: $STAGE failed after $((SECONDS - STAGE_START)) s: ${REASON:-interrupted}" >&2
  exit "$code"
}

# excerpt TITLE LINES: prints the last lines of the input, if there are any.
excerpt() { tail -n "$2" | cut -c 1-300 | sed "1i -- $1"; }

diagnose() {
  local host
  if [ -s "$WORK/kubeconfig" ]; then
    kubectl --request-timeout=10s get nodes,pods,events -A -o wide > "$WORK/cluster.log" 2>&1
    kubectl --request-timeout=10s -n "$NAMESPACE" get updatemanagers,nodeupdates -o yaml > "$WORK/updates.yaml" 2>&1
    kubectl --request-timeout=10s -n "$NAMESPACE" logs -l app.kubernetes.io/name=smartup-operator --tail 2000 --prefix > "$WORK/operator.log" 2>&1
    grep -E '"(WARN|ERROR)"' "$WORK/operator.log" | excerpt 'Warnings of the operator' 8
    grep -E ' pod/[^ ]+ +0/' "$WORK/cluster.log" | grep -v Completed | tr -s ' ' | excerpt 'Pods that are not ready' 8
  fi
  for host in "${NODES[@]}"; do
    on "$host" journalctl --no-pager --lines 20000 > "$WORK/$host-journal.log" 2>&1
    on "$host" journalctl --no-pager --quiet --since "-$((SECONDS - STAGE_START + 1))s" --unit 'smartup*' 2>&1 | excerpt "smartup's units on $host" 6
  done

  [ ! -s "$WORK/kubeconfig" ] || workstation timeout 20 smartup updates status 2>&1 | excerpt 'smartup updates status' 30
  [ ! -e "$WORK/log" ] || excerpt 'The last commands' 15 < "$WORK/log"
  [ ! -e "$WORK/probe" ] || excerpt 'The last check' 8 < "$WORK/probe"
  echo "The logs are in $WORK."
}
