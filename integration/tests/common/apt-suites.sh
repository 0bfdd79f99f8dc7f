# Shell functions for a host with the apt repositories main, security and vendor. The first two are labeled like Debian's.
set -e
mkdir -p /srv/suites/installed /srv/suites/main /srv/suites/security /srv/suites/vendor
cd /srv/suites

# package REPOSITORY NAME VERSION [FIELD...] builds an empty package for the architecture $ARCH. $CHANGE is the text of its changelog.
package() {
  rm -rf build
  mkdir -p build/DEBIAN
  if [ -n "${CHANGE:-}" ]; then
    mkdir -p "build/usr/share/doc/$2"
    printf '%s (%s) lab; urgency=high\n\n  * %b\n' "$2" "$3" "$CHANGE" | gzip > "build/usr/share/doc/$2/changelog.Debian.gz"
  fi
  file=$1/$2_$3_${ARCH:-all}.deb
  printf 'Package: %s\nVersion: %s\nArchitecture: %s\nMaintainer: lab\n' "$2" "$3" "${ARCH:-all}" > build/DEBIAN/control
  shift 3
  printf '%s\n' "$@" 'Description: lab' >> build/DEBIAN/control
  dpkg-deb -Znone -b build "$file" > /dev/null
}

# index REPOSITORY ORIGIN LABEL
index() (
  cd "$1"
  find . -name '*.deb' | while read -r deb; do
    dpkg-deb -f "$deb"
    printf 'Filename: %s\nSize: %s\nSHA256: %.64s\n\n' "$deb" "$(stat -c %s "$deb")" "$(sha256sum "$deb")"
  done > Packages
  printf 'Origin: %s\nLabel: %s\nSuite: %s\nDate: %s\nSHA256:\n %.64s %s Packages\n' \
    "$2" "$3" "$1" "$(date -Ru)" "$(sha256sum Packages)" "$(stat -c %s Packages)" > Release
)

# publish installs the packages in the directory `installed`, and writes the indexes of the repositories.
publish() {
  dpkg -i installed/*.deb > /dev/null
  index main Debian Debian
  index security Debian Debian-Security
  index vendor Vendor Vendor
  printf 'deb [trusted=yes] copy:/srv/suites/%s ./\n' main security vendor > /etc/apt/sources.list
}
