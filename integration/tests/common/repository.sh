#!/bin/sh
# repository.sh apt|dnf|zypper|pacman < PACKAGES
#
# Builds packages for one package manager. Each input line defines a package:
# name|[epoch:]version|relations|[WHEN:]script.
# By default, the script runs after an upgrade to the package. WHEN selects another time:
#   before          before the upgrade to the package
#   removal         before the package is removed
#   removed         after the package is removed (dpkg, rpm)
#   last            at the end of the transaction, as a trigger, %posttrans script or hook
# Relations are separated by spaces:
#   NAME[:VERSION]  The package depends on NAME, in at least VERSION.
#   with=NAME       The package depends on NAME, in exactly the package's own version.
#   replaces=NAME   The package replaces NAME.
#   machine         The package is built for this machine's CPU architecture (rpm).
#   arch=ARCH       The package is built for the CPU architecture ARCH (rpm).
#   size=BYTES      The package contains a file named `large` of this size.
#   fixes=CVE       The package is a security fix for CVE.
#   reboot          The advisory for the fix suggests a reboot (rpm).
# Version 1 is installed. All other versions are added to the repository /srv/repo, which is served on
# port 8079. Run repository.sh again to add more packages.
set -eu
manager=$1
root=/srv
mkdir -p /etc/rpm
# By default, Debian's rpm stores its database in the home directory, where zypper does not find the database.
echo '%_dbpath /var/lib/rpm' > /etc/rpm/macros
mkdir -p $root/first $root/repo $root/build
cd $root/build

# deb, rpm and pkg each build a package. The arguments are the name, version, dependency, script and output
# directory. The functions also read $epoch, $hook, $replaces, $exact_dependency, $machine, $arch and $size.
deb() {
  mkdir -p "$1/DEBIAN" "$1/usr/share/$1" "$1/etc"
  echo "$2" > "$1/usr/share/$1/version"
  [ -z "$size" ] || truncate -s "$size" "$1/usr/share/$1/large"
  echo "setting=$2" > "$1/etc/$1.conf"
  echo "/etc/$1.conf" > "$1/DEBIAN/conffiles"
  mkdir -p "$1/usr/share/doc/$1"
  touch $root/fixes
  tac $root/fixes | awk -v name="$1" '$1 == name { print name " (" $2 "-1) lab; urgency=high\n\n  * Fix " $3 ".\n" }' |
    gzip -n > "$1/usr/share/doc/$1/changelog.Debian.gz"
  { printf 'Package: %s\nVersion: %s%s-1\nArchitecture: all\nMaintainer: the lab <lab@lab>\nDescription: of the lab\n' "$1" "${epoch:+$epoch:}" "$2"
    [ -z "$replaces" ] || printf 'Replaces: %s\nConflicts: %s\n' "$replaces" "$replaces"
    [ -z "$exact_dependency" ] || echo "Depends: $exact_dependency (= $2-1)"
    case $3 in '') ;; *:*) echo "Depends: ${3%:*} (>= ${3#*:})" ;; *) echo "Depends: $3" ;; esac; } > "$1/DEBIAN/control"
  case $hook in removal) file=prerm ;; removed) file=postrm ;; pre) file=preinst ;; *) file=postinst ;; esac
  if [ "$hook" = last ]; then
    echo "interest-noawait $1" > "$1/DEBIAN/triggers"
    set -- "$1" "$2" "$3" "[ \$1 = triggered ] || exec dpkg-trigger --no-await $1; $4" "$5"
  fi
  [ -z "$4" ] || { printf '#!/bin/sh\n%s\n' "$4" > "$1/DEBIAN/$file"; chmod 755 "$1/DEBIAN/$file"; }
  dpkg-deb ${size:+-Zgzip} -b "$1" "$5" > /dev/null
}
rpm() {
  { printf 'Name: %s\nVersion: %s\nRelease: 1\nSummary: of the lab\nLicense: none\nAutoReqProv: no\n' "$1" "$2"
    [ -n "$machine" ] || echo 'BuildArch: noarch'
    [ -z "$replaces" ] || printf 'Obsoletes: %s\nProvides: %s\n' "$replaces" "$replaces"
    [ -z "$epoch" ] || echo "Epoch: $epoch"
    [ "$1" != lab-shell ] || printf 'Provides: /bin/sh\nProvides: glibc\n'
    [ -z "$exact_dependency" ] || echo "Requires: $exact_dependency = $2-1"
    case $3 in '') ;; *:*) echo "Requires: ${3%:*} >= ${3#*:}" ;; *) echo "Requires: $3" ;; esac
    printf '%%description\nOf the lab.\n%%install\nmkdir -p %%{buildroot}/usr/share/%s %%{buildroot}/etc\necho %s > %%{buildroot}/usr/share/%s/version\necho setting=%s > %%{buildroot}/etc/%s.conf\n' "$1" "$2" "$1" "$2" "$1"
    [ -z "$size" ] || echo "truncate -s $size %{buildroot}/usr/share/$1/large"
    case $hook in removal) section=preun ;; removed) section=postun ;; last) section=posttrans ;; *) section=$hook ;; esac
    [ -z "$4" ] || printf '%%%s\n%s\n' "$section" "$4"
    printf '%%files\n/usr/share/%s\n%%config(noreplace) /etc/%s.conf\n' "$1" "$1"
  } > "$1.spec"
  rpmbuild --quiet -bb ${arch:+--target $arch} --define "_topdir $root/build/rpm" --define "_rpmdir $5" --define '_build_name_fmt %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm' "$1.spec"
}
pkg() {
  if [ "$hook" = last ]; then
    mkdir -p /etc/pacman.d/hooks
    printf '[Trigger]\nOperation = Upgrade\nType = Package\nTarget = %s\n[Action]\nWhen = PostTransaction\nExec = /bin/sh -c "%s"\n' "$1" "$4" > "/etc/pacman.d/hooks/$1.hook"
    set -- "$1" "$2" "$3" '' "$5"
  fi
  { printf 'pkgname=%s\npkgver=%s\npkgrel=1\narch=(any)\npkgdesc="of the lab"\nbackup=(etc/%s.conf)\noptions=(!strip !debug)\n' "$1" "$2" "$1"
    [ -z "$epoch" ] || echo "epoch=$epoch"
    [ -z "$replaces" ] || printf 'replaces=(%s)\nconflicts=(%s)\n' "$replaces" "$replaces"
    [ -z "$exact_dependency" ] || echo "depends=($exact_dependency=$2-1)"
    case $3 in '') ;; *:*) echo "depends=('${3%:*}>=${3#*:}')" ;; *) echo "depends=($3)" ;; esac
    case $hook in removal) function=pre_remove ;; *) function=${hook}_upgrade ;; esac
    [ -z "$4" ] || { printf 'install=%s.install\n' "$1"; printf '%s() {\n%s\n}\n' "$function" "$4" > "$1.install"; }
    printf 'package() {\n mkdir -p $pkgdir/usr/share/$pkgname $pkgdir/etc\n echo $pkgver > $pkgdir/usr/share/$pkgname/version\n echo setting=$pkgver > $pkgdir/etc/$pkgname.conf\n'
    [ -z "$size" ] || echo " head -c $size /dev/zero > \$pkgdir/usr/share/$1/large"
    echo '}'
  } > PKGBUILD
  chown -R nobody . "$5"
  runuser -u nobody -- env HOME=$root/build PKGDEST="$5" PKGEXT=.pkg.tar.gz makepkg -f --nodeps 2> log || { cat log; exit 1; }
}
while IFS='|' read -r name version relations script; do
  rm -rf $root/build/one; mkdir $root/build/one; cd $root/build/one
  epoch='' hook=post needs='' replaces='' exact_dependency='' machine='' arch='' size='' fixes='' reboot=''
  for relation in $relations; do
    case $relation in
      replaces=*) replaces=${relation#*=} ;;
      with=*) exact_dependency=${relation#*=} ;;
      machine) machine=yes ;;
      arch=*) machine=yes arch=${relation#*=} ;;
      size=*) size=${relation#*=} ;;
      fixes=*) fixes=${relation#*=} ;;
      reboot) reboot=yes ;;
      *) needs=$relation ;;
    esac
  done
  case $version in *:*) epoch=${version%%:*} version=${version#*:} ;; esac
  case $script in before:*) hook=pre script=${script#before:} ;; removal:* | removed:* | last:*) hook=${script%%:*} script=${script#*:} ;; esac
  case $version in 1) to=$root/first ;; *) to=$root/repo ;; esac
  [ -z "$fixes" ] || echo "$name" "$version" "$fixes" $reboot >> $root/fixes
  case $manager in
    apt) deb "$name" "$version" "$needs" "$script" $to ;;
    dnf | zypper) rpm "$name" "$version" "$needs" "$script" $to ;;
    pacman) pkg "$name" "$version" "$needs" "$script" $to ;;
  esac < /dev/null
done
cd /
rm -rf $root/build
touch $root/fixes
# Generates the rpm repository metadata, including the security advisories (updateinfo).
index_rpms() {
  rm -rf $root/repo/repodata
  createrepo_c -q $root/repo
  { echo '<updates>'
    while read -r name version fixes reboot; do
      printf '<update type="security"><id>LAB-%s</id><title>%s</title><issued date="2026-12-01 10:00:00"/><severity>Important</severity>' "$fixes" "$name"
      printf '<references><reference href="https://lab/%s" id="%s" title="%s" type="cve"/></references>' "$fixes" "$fixes" "$fixes"
      printf '<pkglist><collection><package name="%s" version="%s" release="1" epoch="0" arch="noarch">' "$name" "$version"
      [ -z "$reboot" ] || printf '<reboot_suggested>True</reboot_suggested>'
      printf '</package></collection></pkglist></update>'
    done < $root/fixes
    echo '</updates>'; } > $root/updateinfo.xml
  modifyrepo_c --mdtype=updateinfo $root/updateinfo.xml $root/repo/repodata > /dev/null
}
install -D -m 644 /dev/null /etc/smartup/repositories-provide-fixes
url=http://127.0.0.1:8079
cat > /etc/systemd/system/repository.service <<END
[Service]
ExecStart=/usr/bin/python3 -m http.server --bind 127.0.0.1 --directory $root/repo 8079
StandardOutput=null
StandardError=null
[Install]
WantedBy=sysinit.target
END
systemctl -q enable --now repository.service
case $manager in
  apt)
    # The Debian 13 hosts do not have apt-ftparchive.
    cd $root/repo
    for deb in *.deb; do
      [ -e "$deb" ] || continue
      dpkg-deb -f "$deb"
      printf 'Filename: ./%s\nSize: %s\nSHA256: %.64s\n\n' "$deb" "$(stat -c %s "$deb")" "$(sha256sum "$deb")"
    done > /tmp/Packages
    mv /tmp/Packages .
    # An apt archive contains either only security fixes or no security fixes.
    label=lab; [ ! -s $root/fixes ] || label=Debian-Security
    printf 'Label: %s\nDate: %s\nSHA256:\n %.64s %s Packages\n' $label "$(date -Ru)" "$(sha256sum Packages)" "$(stat -c %s Packages)" > /tmp/Release
    mv /tmp/Release .
    echo "deb [trusted=yes] $url ./" > /etc/apt/sources.list ;;
  dnf)
    index_rpms
    mkdir -p /etc/yum.repos.d
    printf '[lab]\nname=lab\nbaseurl=%s\ngpgcheck=0\n' $url > /etc/yum.repos.d/lab.repo ;;
  zypper)
    index_rpms
    mkdir -p /etc/zypp/repos.d
    printf '[lab]\nname=lab\nbaseurl=%s\ngpgcheck=0\nenabled=1\ntype=rpm-md\n' $url > /etc/zypp/repos.d/lab.repo ;;
  pacman)
    cd $root/repo
    if [ -e lab.db ] || ls ./*.pkg.tar.gz > /dev/null 2>&1; then repo-add -q lab.db.tar.gz ./*.pkg.tar.gz
    else tar czf lab.db.tar.gz -T /dev/null; ln -s lab.db.tar.gz lab.db; fi
    printf '[options]\nArchitecture = auto\nSigLevel = Never\nLocalFileSigLevel = Never\nHoldPkg = pacman\n[lab]\nServer = %s\n' $url > /etc/pacman.conf ;;
esac
until curl -sf $url > /dev/null; do sleep 0.1; done
set -- $root/first/*
[ -e "$1" ] || exit 0
case $manager in
  apt) dpkg -i "$@" > /dev/null ;;
  dnf | zypper) command rpm -i "$@" ;;
  pacman) pacman --noconfirm -U "$@" > /dev/null ;;
esac
rm -r $root/first
