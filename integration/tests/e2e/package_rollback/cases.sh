#!/bin/bash
# cases.sh MANAGER
#
# Updates and rolls back test packages on a disposable host with the `manager` binary.
set -eEu
manager=$1
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2' ERR
mkdir -p /srv/repo /etc/rpm /etc/yum.repos.d /etc/zypp/repos.d /etc/dnf/vars
cd /srv
echo '%_dbpath /var/lib/rpm' > /etc/rpm/macros
echo 1 > /etc/dnf/vars/releasever
# The local plugin of dnf 5 would keep offering the packages that the repository drops.
rm -f /etc/apt/sources.list.d/* /etc/dnf/libdnf5-plugins/local.conf
echo 'deb [trusted=yes] http://127.0.0.1:8078 ./' > /etc/apt/sources.list
echo 'Acquire::http::Proxy::127.0.0.1 "DIRECT";' > /etc/apt/apt.conf.d/direct
printf '[lab]\nname=lab\nbaseurl=http://127.0.0.1:8078\ngpgcheck=0\n' | tee /etc/yum.repos.d/lab.repo > /etc/zypp/repos.d/lab.repo
python3 -m http.server -b 127.0.0.1 -d repo 8078 > /dev/null 2>&1 &
server=$!
trap 'kill "$server"' EXIT
until (: < /dev/tcp/127.0.0.1/8078) 2> /dev/null; do sleep 0.1; done

is_apt() { [ "$manager" = apt ]; }

# package NAME VERSION [DEPENDENCY [FILES [FIELD]]] builds a package that needs the same version of
# DEPENDENCY. Each file contains the version. The package scripts run /srv/NAME-VERSION.{pre,post}.
package() {
  rm -rf build
  mkdir -p build/{etc,opt,DEBIAN}
  local files hook="[ ! -e /srv/$1-$2.HOOK ] || . /srv/$1-$2.HOOK"
  read -ra files <<< "/opt/$1 ${4:-}"
  for file in "${files[@]}"; do mkdir -p "build${file%/*}" && echo "$2" > "build$file"; done

  if is_apt; then
    printf '%s\n' "Package: $1" "Version: 1:$2" 'Architecture: all' 'Maintainer: lab' 'Description: lab' \
      ${3:+"Depends: $3 (= 1:$2)"} ${5:+"$5"} > build/DEBIAN/control
    printf '%s\n' "${files[@]}" | sed '/^.etc/!d' > build/DEBIAN/conffiles
    for step in pre post; do printf '#!/bin/sh\n%s\n' "${hook//HOOK/$step}" > build/DEBIAN/${step}inst; done
    chmod +x build/DEBIAN/*inst
    dpkg-deb -b build "repo/$1-$2-1.deb" > /dev/null
  else
    printf '%s\n' "Name: $1" 'Epoch: 1' "Version: $2" 'Release: 1' 'Summary: lab' 'License: MIT' 'BuildArch: noarch' \
      ${3:+"Requires: $3 = 1:$2"} "${5:-}" %description %install 'cp -r /srv/build/etc /srv/build/opt %{buildroot}' \
      %pre "${hook//HOOK/pre}" %post "${hook//HOOK/post}" %files "${files[@]}" | sed 's|^/etc|%config(noreplace) &|' > spec
    rpmbuild --quiet -bb -D '_rpmdir /srv/repo' -D "_build_name_fmt $1-$2-1.noarch.rpm" -D '__os_install_post %nil' spec
  fi
}

publish() (
  cd repo
  is_apt || exec createrepo_c -q .
  rm -f /var/lib/apt/lists/127*
  find . -name '*.deb' | while read -r deb; do
    dpkg-deb -f "$deb"
    printf 'Filename: %s\nSize: %s\nSHA256: %.64s\n\n' "$deb" "$(stat -c %s "$deb")" "$(sha256sum "$deb")"
  done > Packages
)

add() { if is_apt; then dpkg -i "$@"; else rpm -U "$@"; fi > /dev/null; }
remove() { if is_apt; then dpkg -P "$@"; else rpm -e "$@"; fi > /dev/null; }
id=0
run() { printf '"%016d"' $id | manager "$manager" "$1"; }
update() { id=$((id + 1)); publish; run update; }
contains() { [[ $1 == *"$2"* ]] || { echo "expected '$2' in: $1" >&2; false; }; }
refuses() { contains "$(run "$1" 2>&1 || echo " exit $?")" "$2"; }
has() { contains "<$(cat "${@:2}" | xargs)>" "<$1>"; }
state_is() { contains "$(run rollback-records | sed 's/.*"transaction"//')" "\"state\":\"$1\""; }

is_restored() {
  state_is Restored
  has '1 1 1 edited 1' /opt/{app,lib,moved} /etc/{edited,plain}
  for file in /opt/extra /etc/{extra,added}; do [ ! -e "$file" ]; done
  if is_apt; then
    [ -z "$(dpkg --audit; dpkg --verify app lib | sed /edited/d)" ]
    [ "$(apt-mark showauto app lib)" = lib ]
  else
    rpm -V --noconfig app lib retired
    [ "$(rpm -q app lib | wc -l)" = 2 ]
  fi
}

echo '# An update adds a package and a configuration file, moves a file, and replaces a package.'
package app 1 lib '/etc/edited /etc/plain /opt/moved'
package lib 1
is_apt || { package shell 1 '' '' 'Provides: /bin/sh glibc'; package retired 1; }
add repo/*
! is_apt || apt-mark auto lib
echo edited > /etc/edited
package app 2 extra '/etc/edited /etc/plain /etc/added'
package lib 2 '' /opt/moved "$(! is_apt || echo 'Replaces: app')"
package extra 2 lib /etc/extra "$(is_apt || echo 'Obsoletes: retired < 1:2')"
publish
contains "$(run rollback-forecast)" '{}'
update
state_is Available
contains "$(run rollback-plan)" 'remove extra'
has '2 2' /opt/{app,lib}

echo '# A package that needs a new version prevents the rollback, and so does a hold.'
for needed in lib extra; do
  package dependent 2 $needed
  add repo/dependent*
  refuses rollback dependent
  remove dependent
done
if is_apt; then
  apt-mark hold app
  refuses rollback 'apt-mark unhold app'
  apt-mark unhold app
fi

echo '# The rollback needs neither the repository nor the cache of the package manager.'
rm repo/*-1-1.*
mv repo offline
find /var/cache -name smartup -prune -o \( -name '*.deb' -o -name '*.rpm' \) -exec rm {} +
run rollback
run rollback
is_restored
mv offline repo

echo '# A rollback follows an interrupted installation, and resumes after an interruption.'
for hook in app-1.pre lib-1.post app-2.pre extra-2.pre lib-2.post; do
  echo "rm /srv/$hook; kill -KILL \$(cat /srv/pid) \$PPID 0" > $hook
  killed() { printf '"%016d"' $id | sh -c 'echo $$ > pid; exec manager "$@"' sh "$manager" "$1" || :; [ ! -e $hook ]; }
  if [[ $hook == *-1.* ]]; then
    update
    has 'edited 2 2 2' /etc/{edited,plain,added,extra}
    killed rollback
    state_is Running
  else
    id=$((id + 1))
    killed update
  fi
  run rollback
  is_restored
done

echo '# A failed rollback is reported, and can be repeated.'
update
echo 'exit 1' > app-1.pre
refuses rollback 'cannot roll back'
state_is Failed
rm app-1.pre
run rollback
is_restored
rm repo/*-2-1.*

echo '# The repository has dropped the installed versions. dpkg rebuilds them, and rpm rolls back the rest.'
conffiles='/etc/kept /etc/changed /etc/equal /etc/deleted'
for version in 1 2; do
  package dropped $version '' "$conffiles /opt/diverted $([ $version = 2 ] || echo /etc/retired)"
  package sibling $version dropped
  package unrelated $version
  [ $version = 2 ] || add repo/{dropped,sibling,unrelated}-*
done
echo edited > /etc/changed; echo 2 > /etc/equal; rm /etc/{deleted,retired} repo/dropped-1-*
! is_apt || dpkg-divert --quiet --local --rename /opt/diverted
publish
if is_apt; then
  contains "$(run rollback-forecast)" '{}'
  before=$(dpkg --verify dropped)
  update
  run rollback
  has '1 1 1 1 1 edited 2' /opt/{dropped,sibling,unrelated,diverted.distrib} /etc/{kept,changed,equal}
  [ ! -e /etc/deleted ]
  [ ! -e /etc/retired ]
  [ "$(dpkg --verify dropped | grep -v equal)" = "$(grep -v equal <<< "$before")" ]
  [ "$(stat -c %a /var/cache/smartup/rollback/dropped_1%3a1.deb)" = 600 ]
  update
  has '2 2 edited 2' /opt/dropped /etc/{kept,changed,equal}
  [ ! -e /etc/deleted ]
else
  contains "$(run rollback-forecast)" '{"missing":["dropped"]}'
  update
  contains "$(run rollback-plan)" 'no package file for dropped'
  run rollback
  has '2 2 1' /opt/{dropped,sibling,unrelated}
fi
rm repo/{dropped,sibling,unrelated}-*

if is_apt; then
  echo '# A rebuilt package stays installed although the host has none of its files, as after a path-exclude.'
  for version in 1 2; do
    package bare $version '' /opt/bare.d/file
    package later $version bare
    [ $version = 2 ] || add repo/{bare,later}-*
  done
  rm -r /opt/bare /opt/bare.d repo/bare-1-*
  update
  run rollback
  [ "$(dpkg-query -W -f '${db:Status-Status} ${Version}' bare)" = 'installed 1:1' ]
  rm repo/{bare,later}-*
fi

echo '# An automatic rollback leaves a database to the administrator.'
for version in 1 2; do
  package slapd $version
  package client $version
  [ $version = 2 ] || add repo/{slapd,client}-*
done
publish
contains "$(run rollback-forecast)" '{"manual":["slapd"]}'
update
run rollback
has '2 1' /opt/{slapd,client}
run rollback-manually
has '1 1' /opt/{slapd,client}
rm repo/client*
update

echo '# The host has kept the installed version. A database needs an administrator.'
rm repo/slapd*
package slapd 3
update
state_is ManualOnly
refuses rollback 'migrated data'
run rollback-manually
has 2 /opt/slapd
rm repo/slapd*

if ! is_apt; then
  echo '# The repository keeps only the newest build. The first update of a network package has a rollback.'
  package NetworkManager 1 '' /etc/NetworkManager/main.conf
  add repo/NetworkManager-*
  publish
  run rollback-keep
  rm repo/NetworkManager-*
  package NetworkManager 2 '' /etc/NetworkManager/main.conf
  publish
  contains "$(run rollback-forecast)" '{}'
  update
  has 2 /opt/NetworkManager
  run rollback
  has '1 1' /opt/NetworkManager /etc/NetworkManager/main.conf
  rm repo/NetworkManager-*

  echo '# A service of a vendor counts as a data server, unlike a service of the distribution.'
  package glibc 1
  for version in 1 2; do
    package logs $version '' /etc/systemd/system/logs.service 'Vendor: Other'
    package own $version '' /etc/systemd/system/own.service
    [ $version = 2 ] || add repo/{glibc,logs,own}-*
  done
  publish
  contains "$(run rollback-forecast)" '{"manual":["logs"]}'
  update
  run rollback
  has '2 1' /opt/{logs,own}
  exit 0
fi

echo '# A package with a sysctl file needs a drain, and a failed script is recorded by name.'
package handler 1
echo 'interest-noawait /usr/lib/sysctl.d' > build/DEBIAN/triggers
dpkg-deb -b build repo/handler-1-1.deb > /dev/null
add repo/handler*
package tuning 1
mkdir -p build/usr/lib/sysctl.d
echo '# Empty' > build/usr/lib/sysctl.d/50-tuning.conf
dpkg-deb -b build repo/tuning-1-1.deb > /dev/null
add repo/tuning*
package tuning 2
publish
contains "$(run disruptive)" '"tuning=1:1'
echo 'exit 1' > tuning-2.pre
id=$((id + 1))
refuses update 'cannot install packages'
contains "$(run rollback-records)" '"failed":["tuning=1:2"]'
rm repo/tuning*

echo '# A rollback of ca-certificates restores the trusted CAs.'
trusted() { ls /etc/ssl/certs/*.pem; }
before=$(trusted)
rm -rf build
mkdir -p build/DEBIAN
dpkg-query -L ca-certificates | tar -c --no-recursion -T - --ignore-failed-read 2> /dev/null | tar -xC build
for member in config postinst postrm templates triggers; do cp /var/lib/dpkg/info/ca-certificates.$member build/DEBIAN/$member; done
dpkg-query -s ca-certificates | sed '/^Status/d; s/^Version: /&9:/' > build/DEBIAN/control
certificates=(build/usr/share/ca-certificates/mozilla/*)
retired=${certificates[0]##*/}
rm "build/usr/share/ca-certificates/mozilla/$retired"
sed -i "s,mozilla/$retired\, ,," build/DEBIAN/config
dpkg-deb -b build repo/ca-certificates.deb > /dev/null
update
[ "$(trusted)" != "$before" ]
distrusted=${certificates[-1]##*/}
sed -i "s,^mozilla/$distrusted,!&," /etc/ca-certificates.conf
run rollback
[ "$(trusted)" = "$(grep -vF "/${distrusted%.crt}.pem" <<< "$before")" ]
rm repo/ca-certificates.deb

echo '# The running kernel is removed only after another kernel has started.'
running=linux-image-$(uname -r | tr A-Z_ a-z-)
previous=linux-image-$(setarch --uname-2.6 uname -r | tr A-Z_ a-z-)
# The name of a Debian package cannot contain every kernel release.
[ "$running" = "linux-image-$(uname -r)" ] || exit 0
on_previous() { printf '"%016d"' $id | setarch --uname-2.6 manager apt "$1"; }
package "$previous" 1
package linux-image-lab 1 "$previous"
add repo/linux-*
package "$running" 2
package linux-image-lab 2 "$running"
publish
id=$((id + 1))
on_previous update
# Without a boot loader, the host would start the same kernel again.
refuses rollback 'cannot roll back the running kernel'
state_is Unavailable
has '2 2' /opt/{linux-image-lab,"$running"}
mkdir -p /boot/grub
for release in "${running#linux-image-}" "${previous#linux-image-}"; do
  printf '%s\n' "menuentry 'Linux $release' --id gnulinux-$release-advanced {" "linux /boot/vmlinuz-$release" '}'
done > /boot/grub/grub.cfg
printf '%s\n' 'set default="0"' 'source /boot/grub/custom.cfg' >> /boot/grub/grub.cfg
echo BOOT_IMAGE=/boot/vmlinuz > cmdline
mount --bind cmdline /proc/cmdline
run rollback
run rollback-finish
has '1 2' /opt/{linux-image-lab,"$running"}
[ -e /run/reboot-required ]
on_previous rollback-finish
[ ! -e "/opt/$running" ]
