# Runs after apt-source.sh. Installs version 1 of the package lab-netfilter, and offers the versions 1 and 2 to apt or dnf. Version 2 drops the
# packets of pods to the cluster DNS, also after a reboot. Unlike a fault between nodes, this fault also shows on a single node.
name=lab-netfilter
repository=/srv/$name
activate="systemctl daemon-reload; systemctl start $name"
work=$(mktemp -d)
mkdir -p $repository

# write_files VERSION NFT_COMMANDS. Like many firewall packages, the package has a sysctl file, so smartup suspects the package first.
write_files() {
  mkdir -p "$work/$1"/usr/lib/{sysctl.d,systemd/system}
  echo '-net.netfilter.nf_conntrack_log_invalid = 0' > "$work/$1/usr/lib/sysctl.d/60-$name.conf"
  printf '%s\n' '[Unit]' 'After=firewalld.service nftables.service' '[Service]' 'Type=oneshot' "ExecStart=nft \"add table inet lab; $2\"" \
    '[Install]' 'WantedBy=multi-user.target' > "$work/$1/usr/lib/systemd/system/$name.service"
}
write_files 1 'delete table inet lab'
write_files 2 'add chain inet lab early { type filter hook prerouting priority raw; }; add rule inet lab early ip daddr 10.43.0.10 drop'

if command -v apt-get > /dev/null; then
  for version in 1 2; do
    mkdir "$work/$version/DEBIAN"
    printf '%s\n' "Package: $name" "Version: $version" 'Architecture: all' 'Maintainer: lab <lab@example.com>' 'Description: for a test' \
      > "$work/$version/DEBIAN/control"
    printf '#!/bin/sh\n%s\n' "$activate" > "$work/$version/DEBIAN/postinst"
    chmod 755 "$work/$version/DEBIAN/postinst"
    dpkg-deb --root-owner-group --build "$work/$version" $repository
  done
  add_apt_source $repository $name
  apt-get -qq update
  DEBIAN_FRONTEND=noninteractive apt-get -qq -y --no-upgrade -o DPkg::Lock::Timeout=300 install nftables $name=1
else
  dnf -qy install createrepo_c nftables rpm-build
  for version in 1 2; do
    printf '%s\n' "Name: $name" "Version: $version" 'Release: 1' 'Summary: For a test' 'License: none' 'BuildArch: noarch' \
      '%description' 'For a test.' '%install' "cp -r $work/$version/usr %{buildroot}/" '%post' "$activate" \
      '%files' '/usr/lib/sysctl.d/*' '/usr/lib/systemd/system/*' > "$work/$name.spec"
    rpmbuild --quiet -bb --define "_topdir $work/build" --define "_rpmdir $repository" "$work/$name.spec"
  done
  createrepo_c -q $repository

  # Like the distribution's repositories, this repository uses HTTP, because dnf does not download the files of a local repository.
  printf '%s\n' '[Service]' "ExecStart=/usr/bin/python3 -m http.server --bind 127.0.0.1 --directory $repository 8079" \
    '[Install]' 'WantedBy=multi-user.target' > /etc/systemd/system/lab-repository.service
  systemctl -q enable --now lab-repository
  curl -fsS --retry 10 --retry-connrefused -o /dev/null http://127.0.0.1:8079/
  printf '%s\n' "[$name]" "name=$name" 'baseurl=http://127.0.0.1:8079' 'gpgcheck=0' > /etc/yum.repos.d/$name.repo
  dnf -qy install $name-1
fi
systemctl -q enable $name
rm -r "$work"
