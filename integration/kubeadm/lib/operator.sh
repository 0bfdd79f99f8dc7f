# Installs and removes the operator.

# The shortened waits. All other settings have their defaults.
export SETTINGS='stageDelays: {fast: 0, slow: 0, stable: 0}, healthChecks: {watchTime: 0m}'

binary_stamp() { stat -c '%n %s %Y' "$SMARTUP"; }

# enable_updates FLAG…: installs or upgrades the operator over SSH, which must import the image by itself.
enable_updates() {
  note "smartup enable-updates $*"
  printf '%s\n' 'apiVersion: maintenance.virtuozzo.io/v1' 'kind: UpdateManager' "metadata: {name: default, namespace: $NAMESPACE}" \
    "spec: {$SETTINGS}" > "$WORK/update-manager.yaml"
  logged keep_output enable-updates smartup enable-updates --server "root@$(address h1)" --yes --timeout 10m "$@"
}

# keep_output NAME COMMAND…: also stores the output for the stage `messages`.
keep_output() { "${@:2}" 2>&1 | tee "$WORK/$1.output"; }

enable_all_nodes() {
  enable_updates --update-manager update-manager.yaml --all-nodes
  binary_stamp > "$WORK/operator"
}

# require_operator PROFILE: installs the operator if it is missing, and upgrades the operator after a new build.
require_operator() {
  require_profile "$1"
  [ "$(cat "$WORK/operator" 2> /dev/null)" = "$(binary_stamp)" ] || enable_all_nodes
  poll 300 'all nodes are idle' is_idle
}

has_operator() { state '.manager.kind'; }

remove_operator() {
  poll 300 'the API responds' state '.nodes | length > 0'
  rm -f "$WORK/operator"
  has_operator || return 0
  note 'smartup disable'
  logged keep_output disable smartup disable --yes
}

# patch_spec JSON
patch_spec() { logged kubectl -n "$NAMESPACE" patch updatemanager default --type=merge -p "{\"spec\": $1}"; }
# set_timeouts JSON
set_timeouts() { patch_spec "{\"timeouts\": $1}"; }

# updater_is own|smartup HOST…: succeeds if systemd would run unattended-upgrades on all hosts, or on none of them.
updater_is() {
  local host unit actual
  for host in "${@:2}"; do
    unit=$(on "$host" systemctl show -p LoadState,DropInPaths apt-daily-upgrade.service) || return
    echo "$host: $unit"
    if [[ $unit == *LoadState=loaded* && $unit != *smartup* ]]; then actual=own; else actual=smartup; fi
    [ $actual = "$1" ] || return
  done
}

# Prints `STATE VERSION` for each banned or suspect version.
withheld() { updates status --bans -o json | jq -r '.[] | "\(.state) \(.item)"'; }

# withheld_is TEXT
withheld_is() {
  local actual
  actual=$(withheld) && echo "$actual" && [ "$actual" = "$1" ]
}
