#!/bin/sh
# Installs smartup @VERSION@ in /usr/local/bin, or in the directory INSTALL_DIR. Uses sudo if that directory is not writable.
#
#   curl -fsSL @URL@/install.sh | sh
#
# The script contains the checksums of its release, and changes nothing unless the download matches.
set -eu

fail() {
  echo "error: $1" >&2
  echo "hint: $2" >&2
  exit 1
}

# Prints the checksum of the binary for the CPU architecture $1, or nothing if the release has no such binary.
checksum() {
  case $1 in
    x86_64) echo "@SHA256_x86_64@" ;;
    aarch64) echo "@SHA256_aarch64@" ;;
  esac
}

# The shell runs nothing from a truncated script, because the only call is in the last line.
main() {
  directory=${INSTALL_DIR:-/usr/local/bin}
  system=$(uname -s)
  arch=$(uname -m)
  expected=$(checksum "$arch")
  if [ "$system" != Linux ] || [ -z "$expected" ]; then
    fail "smartup @VERSION@ has no binary for $system on $arch" "build smartup from source"
  fi

  download=$(mktemp)
  trap 'rm -f "$download"' EXIT
  url=@URL@/smartup-$arch
  curl -fsSL --retry 3 -o "$download" "$url" || fail "cannot download $url" "check that curl is installed and can reach that address"

  actual=$(sha256sum < "$download")
  if [ "${actual%% *}" != "$expected" ]; then
    fail "the checksum of $url is ${actual%% *} instead of $expected" "nothing was installed; run the script again"
  fi

  parent=$directory
  while [ ! -e "$parent" ]; do parent=$(dirname "$parent"); done
  if [ -w "$parent" ]; then set -- env; else set -- sudo; fi

  # The rename replaces an earlier version in one step, even while that version runs.
  staged=$directory/.smartup.new
  if ! { "$@" install -D -m 755 "$download" "$staged" && "$@" mv -fT "$staged" "$directory/smartup"; }; then
    [ ! -e "$staged" ] || "$@" rm -f "$staged"
    fail "cannot write $directory/smartup" "run the script as root, or set INSTALL_DIR to a writable directory"
  fi

  echo "Installed smartup @VERSION@ in $directory."
  if [ "$(command -v smartup || true)" != "$directory/smartup" ]; then
    echo "warning: the command smartup does not start this binary; put $directory first in PATH" >&2
  fi
}

main
