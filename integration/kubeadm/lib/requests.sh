# Counts the failed requests to the application of web.yaml.
#
# Each request goes to all nodes at once, and fails if no node responds. A load balancer would likewise avoid the node that reboots.

start_requests() {
  local node urls=()
  for node in "${NODES[@]}"; do urls+=(-o /dev/null "http://$(address "$node"):30080/"); done
  local request=(curl --silent --no-progress-meter --parallel --parallel-immediate --max-time 2 --write-out ' %{http_code}' "${urls[@]}")

  wait_for 120 'the application responds' responds "${request[@]}"
  touch "$WORK/measuring"
  lab shell -- env -i --chdir "$WORK" "${WORKSTATION_ENV[@]}" \
    bash -c 'while [ -e measuring ]; do printf "%(%T)T"; "$@"; echo; sleep 0.2; done' bash "${request[@]}" > "$WORK/requests" &
  CLIENT=$!
}

responds() { [[ $(workstation "$@") == *200* ]]; }

stop_requests() {
  rm "$WORK/measuring"
  wait "$CLIENT"
}

# Prints the failed requests, and then their number. Fails if there is such a request, or no request at all.
check_requests() {
  awk '!/ 200/ { print; failed++ } END { print failed + 0, "of", NR, "requests have failed"; exit failed || NR == 0 }' "$WORK/requests"
}

expect_no_failed_request() {
  stop_requests
  expect "none of $(wc -l < "$WORK/requests") requests has failed" check_requests
}
