# packages COMMAND ARGUMENT…
#
# Changes the host's only apt repository. The repository claims to be Debian's security archive, so that the default policy of
# unattended-upgrades selects its packages.
repository=/srv/offers
export DEBIAN_FRONTEND=noninteractive
shopt -s nullglob
mkdir -p $repository
cd $repository || exit

# pack DIRECTORY NAME VERSION
pack() {
  dpkg-deb -Znone --root-owner-group --build "$1" "$2_$3.deb" > /dev/null
  rm -r "$1"
}

# build NAME VERSION POSTINST [FILE…]: builds a package that contains files of this host.
build() {
  mkdir -p /srv/build/DEBIAN
  printf '%s\n' "Package: $1" "Version: $2" 'Architecture: amd64' 'Maintainer: lab <lab@example.com>' 'Description: for a test' > /srv/build/DEBIAN/control
  printf '#!/bin/sh\n[ "$1" = configure ] || exit 0\n%s\n' "$3" | install /dev/stdin /srv/build/DEBIAN/postinst
  [ $# = 3 ] || cp --parents "${@:4}" /srv/build
  pack /srv/build "$1" "$2"
}

# The update agent can hold the lock of dpkg.
install_files() { apt-get -qq -y --allow-downgrades -o DPkg::Lock::Timeout=120 -o Dpkg::Options::=--force-confold install "$@"; }

# test NAME [POSTINST [REPAIR]]: installs version 1, which runs REPAIR, and offers version 2, which runs POSTINST.
command_test() {
  build "$1" 1 "${3:-true}"
  install_files "./$1_1.deb"
  build "$1" 2 "${2:-true}"
}

# kubelet VERSION: offers the installed kubelet under another version. The package records the state of the node at its installation.
command_kubelet() {
  rm -f /root/node-at-installation
  build kubelet "$1" '{
    kubectl --kubeconfig /etc/kubernetes/kubelet.conf get node "$(hostname)" -o "jsonpath=cordoned={.spec.unschedulable}"
    echo " servers=$(pgrep -cx httpd)"
  } > /root/node-at-installation' /usr/bin/kubelet /usr/lib/systemd/system/kubelet.service
}

# libc VERSION: offers Debian's libc6 under another version.
command_libc() {
  dpkg-deb --raw-extract /srv/libc6.deb /srv/build
  sed -i "s/^Version: .*/Version: $1/" /srv/build/DEBIAN/control
  pack /srv/build libc6 "$1"
}

# supervisor NAME VERSION NEXT_VERSION: installs a shell as /usr/bin/rke2, and offers the next version.
command_supervisor() {
  cp /usr/bin/dash /usr/bin/rke2
  build "$1" "$2" true /usr/bin/rke2
  install_files "./$1_$2.deb"
  build "$1" "$3" true /usr/bin/rke2
}

# Returns the host to the last point release, and offers the fixes. /srv/fixes has the result of demo/download-fixes.
command_fixes() {
  local deb
  install_files /srv/fixes/old/*.deb
  # apt decodes the percent signs in a file name.
  for deb in /srv/fixes/new/*.deb; do mv "$deb" "$(basename "$deb" | tr -d %)"; done
  rm -rf /srv/fixes /run/reboot-required*
}

command_withdraw() { rm -f ./*.deb /run/reboot-required*; }

rm -rf /srv/build
"command_$1" "${@:2}"

for deb in *.deb; do
  dpkg-deb --field "$deb"
  printf 'Filename: ./%s\nSize: %s\nSHA256: %.64s\n\n' "$deb" "$(stat -c %s "$deb")" "$(sha256sum "$deb")"
done > Packages
printf 'Origin: Debian\nLabel: Debian-Security\nCodename: trixie-security\nDate: %s\nSHA256:\n %.64s %s Packages\n' \
  "$(date -Ru)" "$(sha256sum Packages)" "$(stat -c %s Packages)" > Release
echo "deb [trusted=yes] file:$repository ./" > /etc/apt/sources.list
install -D -m 644 /dev/null /etc/smartup/repositories-provide-fixes
