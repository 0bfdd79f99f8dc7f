# add_apt_source DIRECTORY LABEL: offers the .deb files of a directory to apt.
add_apt_source() (
  cd "$1" || exit
  for deb in *.deb; do
    # apt decodes the percent signs in a file name.
    name=$(echo "$deb" | tr -d %)
    [ "$name" = "$deb" ] || mv "$deb" "$name"
    dpkg-deb --field "$name"
    printf 'Filename: ./%s\nSize: %s\nSHA256: %.64s\n\n' "$name" "$(stat -c %s "$name")" "$(sha256sum "$name")"
  done > Packages
  printf 'Label: %s\nDate: %s\nSHA256:\n %.64s %s Packages\n' "$2" "$(date -Ru)" "$(sha256sum Packages)" "$(stat -c %s Packages)" > Release
  echo "deb [trusted=yes] file:$1 ./" > "/etc/apt/sources.list.d/$2.list"
)
