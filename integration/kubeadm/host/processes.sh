# Prints the name and the start time of the kubelet and of etcd, in one line. The time counts the clock ticks since the machine's boot.
for name in kubelet etcd; do
  # The oldest process is the service, and not a `kubelet --version`.
  if id=$(pgrep --oldest --exact $name); then
    printf '%s@%s ' $name "$(cut -d ' ' -f 22 "/proc/$id/stat")"
  fi
done
