# The kubelet's package, its unit, and other ways to start the kubelet.

# kubelet_version MINORS_AHEAD: prints a new package version, relative to the minor version of the cluster.
kubelet_version() {
  local minor
  minor=$(version h1 kubeadm | cut -d . -f 2)
  echo "1.$((minor + $1)).$((100 + SERIAL))-1.1"
}

# The ordinary package shows that each node has had its automatic update.
stage_kubelet_newer() {
  local name=lab-fix-$SERIAL newer old_h1 old_h2
  require_operator small
  newer=$(kubelet_version 0) old_h1=$(version h1 kubelet) old_h2=$(version h2 kubelet)
  offer 'h1 h2' kubelet "$newer"
  offer 'h1 h2' test "$name"
  forbid_restarts_without_drain h1 h2
  release

  wait_for 600 "both nodes have $name=2" idle_and has 'h1 h2' "$name=2"
  wait_for_verdict "upgrades Kubernetes.*kubelet=$newer"
  holds_for 5 'no update starts' is_idle
  expect "h1 keeps kubelet=$old_h1" has h1 "kubelet=$old_h1"
  expect "h2 keeps kubelet=$old_h2" has h2 "kubelet=$old_h2"
}

stage_kubelet_named() {
  local newer
  require_operator small
  newer=$(kubelet_version 0)
  offer h2 kubelet "$newer"
  release
  start_requests

  updates run h2 --package kubelet --yes
  wait_for 300 "h2 has kubelet=$newer" idle_and has h2 "kubelet=$newer"
  expect 'h2 was cordoned, and without the application, at the installation' \
    on h2 sh -c 'cat /root/node-at-installation; grep -qx "cordoned=true servers=0" /root/node-at-installation'
  expect 'h2 runs the new kubelet' on h2 sh -c 'readlink /proc/$(pgrep -ox kubelet)/exe | grep -x /usr/bin/kubelet'
  expect_no_failed_request
}

stage_kubelet_skew() {
  local old newer
  require_operator small
  old=$(version h2 kubelet) newer=$(kubelet_version 1)
  offer h2 kubelet "$newer"
  release

  expect "the request for kubelet=$newer fails because of the API server's version" is_refused_for_skew
  holds_for 5 "h2 keeps kubelet=$old" idle_and has h2 "kubelet=$old"
}

is_refused_for_skew() {
  local output code=0
  output=$(updates run h2 --package kubelet --yes 2>&1) || code=$?
  echo "$output"
  [[ $code != 0 && $output == *'too new for the API server'* ]]
}

stage_kubelet_disabled() {
  require_operator small
  # The blocked reboot can end an update early.
  allow_failures
  undo_later logged on h2 systemctl enable kubelet
  logged on h2 systemctl disable kubelet
  remember_boots
  offer h2 test "lab-reboot-$SERIAL" "$REQUEST_REBOOT"
  release

  wait_for 300 'h2 needs a reboot' on h2 test -e /run/reboot-required
  wait_for_verdict 'RebootBlocked.*h2.*kubelet'
  wait_for 300 'h2 is in service' is_idle
  holds_for 10 'h2 does not reboot' idle_and not_rebooted h2
}

stage_kubelet_unknown() {
  local name=lab-fix-$SERIAL
  require_operator small
  undo_later logged script h2 kubelet restore
  logged script h2 kubelet wrapper
  # The update agent inspects its node once a minute.
  wait_for 120 'h2 has unattended-upgrades' updater_is own h2
  wait_for_verdict 'h2.*kubeletUnit.*/etc/smartup/node.yaml'

  offer h2 test "$name"
  release
  holds_for 15 "smartup leaves $name to unattended-upgrades" idle_and has h2 "$name=1"

  logged on h2 sh -c 'echo "kubeletUnit: kubelet.service" > /etc/smartup/node.yaml'
  wait_for 120 'smartup has replaced unattended-upgrades on h2' updater_is smartup h2
  wait_for 300 "h2 has $name=2" idle_and has h2 "$name=2"
}

# The name of the supervisor's package is in no list, so smartup must find the package by its binary.
stage_rke2() {
  local name=lab-reboot-$SERIAL supervisor=lab-supervisor old newer
  require_operator small
  newer=$(kubelet_version 0) old=${newer%.*.*}.0-1
  undo_later logged on h2 dpkg --purge $supervisor
  undo_later logged script h2 kubelet restore
  offer h2 supervisor $supervisor "$old" "$newer"
  logged script h2 kubelet rke2

  offer h2 test "$name" "$REQUEST_REBOOT"
  remember_boots
  release
  wait_for 600 'h2 has rebooted' idle_and rebooted h2
  expect 'rke2 has started the kubelet again' on h2 sh -c 'pgrep -x kubelet -P "$(pgrep -ox rke2)"'
  expect "h2 has $name=2, and keeps $supervisor=$old" has h2 "$name=2" "$supervisor=$old"
  expect 'smartup has replaced unattended-upgrades on h2' updater_is smartup h2
  wait_for_verdict "upgrades Kubernetes.*$supervisor=$newer"

  obeys_emergency_stop
}
