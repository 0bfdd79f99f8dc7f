# Starts and removes the cluster.

# The lab's kernel has no /boot/config, and the hosts share its CPU cores.
IGNORED_CHECKS=--ignore-preflight-errors=SystemVerification,NumCPU

up() {
  down
  install -d -m 700 "$WORK"
  echo "$1" > "$WORK/profile"
  load_profile
  link_assets

  note 'starting the hosts'
  if [ "$PROFILE" = ha ]; then
    logged lab up 5 --bare
    logged start_balancer h5
  else
    logged lab up 2 --bare
  fi
  on_each "${NODES[*]}" prepare_node
  logged prepare_workstation

  create_cluster
  if [ "$PROFILE" = small ]; then
    logged kubectl apply -f "$HERE/web.yaml"
    logged kubectl rollout status deployment web --timeout=5m
  fi
  logged kubectl -n kube-system rollout status deployment coredns --timeout=5m
  wait_for 300 'all nodes are Ready' state '.nodes | length > 0 and all(.ready)'
}

remove_lab() { lab down > /dev/null 2>&1 || true; }

down() {
  remove_lab
  rm -rf --one-file-system "$WORK"
}

# Builds the assets unless the lab's cache has them.
link_assets() {
  local cache=${SMARTUP_LAB_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/smartup-lab} assets
  assets=$(realpath -m "$cache/kubeadm-$(sha256sum < "$HERE/build-assets" | cut -c 1-16)")
  mkdir -p "$cache"
  (
    flock 9
    if [ ! -e "$assets" ]; then
      rm -rf "$assets.partial"
      mkdir "$assets.partial"
      "$ROOT/integration/scripts/progress" 'Downloading Kubernetes' "$HERE/build-assets" "$assets.partial"
      mv "$assets.partial" "$assets"
    fi
  ) 9> "$cache/kubeadm.lock"
  ln -s "$assets" "$WORK/assets"
}

start_balancer() {
  tar -C "$WORK/assets" -c --exclude 'kube*' packages | script "$1" prepare balancer ${#SERVERS[@]}
}

prepare_node() {
  local pause
  pause=$(tar -xOf "$WORK/assets/node.tar" manifest.json | jq -r '.[].RepoTags[] | select(contains("/pause:"))')
  tar -C "$WORK/assets" -c packages | script "$1" prepare node ${#NODES[@]} "$pause"
  # Creates the empty repository.
  script "$1" packages withdraw

  import_image "$1" "$WORK/assets/node.tar"
  [ "$1" = "$WORKER" ] || import_image "$1" "$WORK/assets/control-plane.tar"
}

# import_image HOST ARCHIVE
import_image() { on "$1" ctr -n k8s.io images import - < "$2"; }

prepare_workstation() {
  local host ssh=$WORK/.ssh
  mkdir -m 700 "$ssh" "$WORK/bin"
  ssh-keygen -q -t ed25519 -N '' -f "$ssh/id_ed25519"
  printf 'IdentityFile "%s"\nUserKnownHostsFile "%s"\n' "$ssh/id_ed25519" "$ssh/known_hosts" > "$ssh/config"
  for host in "${NODES[@]}"; do
    on "$host" sh -c 'cat >> /root/.ssh/authorized_keys' < "$ssh/id_ed25519.pub"
    echo "$(address "$host") $(on "$host" cat /etc/ssh/ssh_host_ed25519_key.pub)" >> "$ssh/known_hosts"
    printf 'Host %s\n  HostName %s\n' "$host" "$(address "$host")" >> "$ssh/config"
  done

  # ssh ignores $HOME, so a wrapper selects the files.
  printf '#!/bin/sh\nexec "%s" -F "%s" "$@"\n' "$(command -v ssh)" "$ssh/config" | install /dev/stdin "$WORK/bin/ssh"
  ln -s "$SMARTUP" "$WORK/bin/smartup"
}

create_cluster() {
  local key host join
  note 'running kubeadm init on h1'
  key=$(on h1 kubeadm certs certificate-key)
  sed -f "$WORK/assets/versions.sed" -e "s/@address@/$API/; s/@key@/$key/" "$HERE/kubeadm.yaml" | on h1 sh -c 'cat > /root/kubeadm.yaml'
  logged on h1 kubeadm init --config /root/kubeadm.yaml --upload-certs $IGNORED_CHECKS
  save_credentials
  logged adapt_coredns

  join=$(on h1 kubeadm token create --print-join-command)
  for host in "${SERVERS[@]:1}"; do
    note "joining $host to the control plane"
    logged on "$host" sh -c "$join --control-plane --certificate-key $key $IGNORED_CHECKS"
  done
  note "joining $WORKER"
  logged on "$WORKER" sh -c "$join $IGNORED_CHECKS"
}

save_credentials() {
  local name
  on h1 cat /etc/kubernetes/admin.conf | install -m 600 /dev/stdin "$WORK/kubeconfig"
  for name in certificate-authority client-certificate client-key; do
    awk -v key="$name-data:" '$1 == key { print $2 }' "$WORK/kubeconfig" | base64 -d > "$WORK/$name.pem"
  done
}

# CoreDNS 1.8 does not know the option `disable` of the plugin `cache`.
adapt_coredns() {
  kubectl -n kube-system get configmap coredns -o yaml | sed -E '/^ *disable (success|denial) /d' | kubectl replace -f -
  kubectl -n kube-system delete pods -l k8s-app=kube-dns --wait=false
}
