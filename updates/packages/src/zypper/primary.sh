# Usage: primary.sh NAMES DIRECTORY...
# Prints the builds that provide any of the space-separated NAMES, in the format of `parse_builds`.
# zypper does not report the dependencies, time or size of a specific build, so this script reads the
# cached metadata in the DIRECTORY of each repository. Unreadable metadata is skipped, because zypper
# still reports the newest build of each package.
set -eo pipefail
names=$1
shift
for directory; do
  for file in "$directory"/repodata/*primary.xml*; do
    case $file in
      *.gz) zcat "$file" ;;
      *.zst) zstdcat "$file" ;;
      *.zck) unzck --stdout "$file" ;;
      *.xz) xzcat "$file" ;;
      *.bz2) bzcat "$file" ;;
      *.xml) cat "$file" ;;
    esac || true
  done | awk -v names="$names" -v repository="${directory##*/}" '
    function unescape(s) { gsub(/&lt;/, "<", s); gsub(/&gt;/, ">", s); gsub(/&amp;/, "\\&", s); return s }
    function value(key,  i) { for (i = 1; i < NF; i += 2) if (index($i, " " key "=")) return $(i + 1) }
    function text() { return unescape(substr($0, index($0, ">") + 1)) }
    function version() { return (value("epoch") + 0 ? value("epoch") ":" : "") value("ver") (value("rel") == "" ? "" : "-" value("rel")) }
    BEGIN {
      RS = "<"; FS = "\""; OFS = "\t"
      for (i = split(names, list, " "); i > 0; i--) wanted[list[i]] = 1
      operator["EQ"] = "="; operator["LT"] = "<"; operator["LE"] = "<="; operator["GT"] = ">"; operator["GE"] = ">="
    }
    /^rpm:entry / {
      if (section == "@provides" && (value("name") in wanted)) found = 1
      if (section != "") entries[++count] = $0
      next
    }
    /^package / { found = count = 0; vendor = "" }
    /^name>/ { name = text() }
    /^arch>/ { arch = text() }
    /^version / { edition = version() }
    /^time / { built = value("build") }
    /^size / { size = value("package") }
    /^rpm:vendor>/ { vendor = text() }
    /^rpm:(provides|requires|conflicts)>/ { entries[++count] = section = "@" substr($0, 5, index($0, ">") - 5) }
    /^\/rpm:(provides|requires|conflicts)>/ { section = "" }
    /^\/package>/ && found {
      print "@", name, edition, arch, built, size, repository, vendor
      for (i = 1; i <= count; i++) {
        $0 = entries[i]
        if (NF == 1) print
        else print unescape(value("name")) (value("flags") == "" ? "" : " " operator[value("flags")] " " version())
      }
    }'
done
