# Runs commands on the hosts and on the workstation, which is this machine in the lab's network.

# The workstation's home directory, which also has the logs and everything that the stages remember.
WORK=/var/tmp/smartup-kubeadm/$SMARTUP_LAB_NAME
# Without the user's variables, no command can use a proxy or select a real cluster.
WORKSTATION_ENV=(HOME="$WORK" KUBECONFIG="$WORK/kubeconfig" PATH="$WORK/bin:$WORK/assets/bin:/usr/bin:/bin")
export NAMESPACE=vz-maintenance-operator

# Describes the cluster that `up` has started. The API address of `ha` is that of haproxy on h5.
# shellcheck disable=SC2034 # The other files read the variables.
load_profile() {
  [ -s "$WORK/profile" ] || { echo "error: no cluster is running; run 'integration/kubeadm/run up small'" >&2; exit 1; }
  PROFILE=$(< "$WORK/profile")
  case $PROFILE in
    small) SERVERS=(h1) WORKER=h2 API=10.79.0.11:6443 ;;
    ha) SERVERS=(h1 h2 h3) WORKER=h4 API=10.79.0.15:6443 ;;
  esac
  NODES=("${SERVERS[@]}" "$WORKER")
}

address() { echo "10.79.0.1${1#h}"; }
lab() { "$ROOT/target/debug/lab" "$@"; }
# on HOST COMMAND…
on() { lab exec "$1" -- timeout --foreground 900 "${@:2}"; }
# script HOST NAME ARGUMENT…: runs host/NAME.sh on a host.
script() { on "$1" bash -euo pipefail -c "$(< "$HERE/host/$2.sh")" "${@:2}"; }
boot_id() { on "$1" cat /proc/sys/kernel/random/boot_id; }

workstation() { lab shell -- env -i --chdir "$WORK" "${WORKSTATION_ENV[@]}" timeout --foreground 1200 "$@"; }
kubectl() { workstation kubectl "$@"; }
helm() { workstation helm "$@"; }
smartup() { workstation smartup "$@" < /dev/null; }
updates() { smartup updates "$@"; }

# logged COMMAND…: sends the output to the log, whose end a failure prints.
logged() {
  echo "+ $*" >> "$WORK/log"
  ("$@") >> "$WORK/log" 2>&1
}

# on_each 'HOST…' FUNCTION ARGUMENT…: calls FUNCTION HOST ARGUMENT… for all hosts at once. The log gets the output of the failed hosts last.
on_each() {
  local host failed=()
  local -A jobs=()
  for host in $1; do
    "$2" "$host" "${@:3}" > "$WORK/$host.log" 2>&1 &
    jobs[$host]=$!
  done

  for host in $1; do wait "${jobs[$host]}" || failed+=("$host"); done
  for host in $1; do [[ " ${failed[*]} " == *" $host "* ]] || sed "s/^/$host: /" "$WORK/$host.log" >> "$WORK/log"; done
  for host in "${failed[@]}"; do sed "s/^/$host: /" "$WORK/$host.log" >> "$WORK/log"; done
  [ ${#failed[@]} = 0 ] || fail "'${*:2:3}' failed on ${failed[*]}"
}
